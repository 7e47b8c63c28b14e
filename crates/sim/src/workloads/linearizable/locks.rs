//! Clients that compete for one lock. They use blocking and non-blocking acquisition, renew and
//! release the lock, and sometimes crash.
//!
//! - No client is granted the lock while another one may still rely on its lease.
//! - Fencing tokens increase from one holder to the next.
//! - After convergence, dead holders and waiters delay a try-lock by at most one lease.
//!
//! A forced layout change voids the first two rules.

use quorate_node::Event as NodeEvent;
use quorate_protocol::{Action, KeyWrite, LockClient, LockOperation, LockOutcome, Write};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::*;
use crate::profile::Mutant;
use crate::random::stream;

/// The first caller id of this workload.
const CALLERS: u64 = 15 << CALLER_BITS;
const KEY: &str = "lock";
const LEASE_MS: u32 = 1_000;
const LEASE_US: u64 = LEASE_MS as u64 * 1_000;

#[derive(Default)]
struct Client {
    /// The number of earlier acquisition attempts. It makes each client id unique.
    turn: u32,
    /// The end of the client's lease, if it has acquired the lock.
    holds_until: Option<u64>,
    /// The caller id and send time of the in-flight request.
    pending: Option<(u64, u64)>,
}

pub(crate) struct LockWorkload {
    rng: ChaCha12Rng,
    clients: [Client; 3],
    next_caller: u64,
    last_token: u64,
}

fn build_lock_request(operation: LockOperation) -> Request {
    let bucket = bucket_name(BucketKind::MultiValue);
    Request::Write(Write::one(KeyWrite::new(
        bucket,
        KEY,
        Action::Lock(operation),
    )))
}

fn build_acquire_operation(id: String, waits: bool) -> LockOperation {
    let client = LockClient {
        name: id.clone(),
        id,
        lease_ms: LEASE_MS,
    };
    LockOperation::Acquire { client, waits }
}

impl LockWorkload {
    /// Creates the workload, and registers the lock's bucket with `others`, which creates it.
    pub(crate) fn with_shared_setup(seed: u64, others: &mut LinearizableWorkload) -> Self {
        others
            .missing
            .insert(bucket_name(BucketKind::MultiValue), None);
        LockWorkload {
            rng: stream(seed, 54),
            clients: Default::default(),
            next_caller: CALLERS,
            last_token: 0,
        }
    }

    /// Draws a client's next operation. Returns `None` if the client crashes or has lost its lease.
    fn draw_operation(&mut self, now: u64, number: usize) -> Option<LockOperation> {
        let client = &mut self.clients[number];
        let id = format!("{number}-{}", client.turn);
        let last = match client.holds_until {
            _ if self.rng.random_bool(0.05) => None,
            None => return Some(build_acquire_operation(id, number > 0)),
            Some(until) if until <= now => None,
            Some(_) if self.rng.random_bool(0.8) => return Some(LockOperation::Renew(id)),
            Some(_) => Some(LockOperation::Release(id)),
        };
        client.turn += 1;
        client.holds_until = None;
        last
    }

    /// Records the outcome of a request whose lease would end at `until`. Returns false if the
    /// outcome violates an invariant.
    fn record_and_validate_outcome(
        &mut self,
        now: u64,
        number: usize,
        until: u64,
        outcome: &LockOutcome,
    ) -> bool {
        let holds = |client: &Client| client.holds_until > Some(now);
        match *outcome {
            LockOutcome::Acquired { token } if until > now => {
                let is_free = !self.clients.iter().any(holds);
                self.clients[number].holds_until = Some(until);
                std::mem::replace(&mut self.last_token, token) < token && is_free
            }
            LockOutcome::Done if holds(&self.clients[number]) => {
                self.clients[number].holds_until = Some(until);
                true
            }
            LockOutcome::NotHeld => !holds(&self.clients[number]),
            _ => true,
        }
    }
}

impl Workload for LockWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        for number in 0..self.clients.len() {
            world.schedule(CREATE_US, Event::Begin(CALLERS, number));
        }
    }

    fn begin(&mut self, world: &mut World, number: usize) {
        if world.healing {
            return;
        }
        let mut operation = match self.draw_operation(world.now, number) {
            Some(operation) if !world.actors.needs(ActorRequirement::TimeToCreate) => operation,
            _ => return world.schedule(CREATE_US, Event::Begin(CALLERS, number)),
        };
        if let LockOperation::Acquire { client, .. } = &mut operation
            && world.profile.mutant == Some(Mutant::ProlongLeases)
        {
            client.lease_ms = 3_600_000;
        }
        self.next_caller += 1;
        self.clients[number].pending = Some((self.next_caller, world.now));
        let node = *world.client_nodes().choose(&mut self.rng).expect("a node");
        let caller = self.next_caller;
        let header = header_with_timeout(LEASE_MS);
        world.call(
            node,
            LEASE_US,
            caller,
            header,
            build_lock_request(operation),
        );
    }

    fn on_response(
        &mut self,
        world: &mut World,
        NodeResponse {
            caller, response, ..
        }: NodeResponse,
    ) {
        self.on_return(world, caller, Some(response));
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        for number in 0..self.clients.len() {
            let Some((_, sent_at)) = self.clients[number]
                .pending
                .take_if(|pending| pending.0 == caller)
            else {
                continue;
            };
            if let Some(Response::Lock(outcome)) = &response {
                if matches!(outcome, LockOutcome::Acquired { .. }) {
                    world.count("lock acquired");
                }
                // Simulate the `ShortenLeases` mutant by making clients rely on the lease for
                // longer, because nodes would reject a shorter lease.
                let lease_us = match world.profile.mutant {
                    Some(Mutant::ShortenLeases) => 2 * LEASE_US,
                    _ => LEASE_US,
                };
                if !self.record_and_validate_outcome(world.now, number, sent_at + lease_us, outcome)
                    && world.fault_log.disaster.is_none()
                {
                    let leases = self.clients.each_ref().map(|client| client.holds_until);
                    world.violations.push(format!(
                        "lock: client {number} gets {outcome:?} at {}; leases end at {leases:?}",
                        world.now
                    ));
                }
            }
            let pause_us = self.rng.random_range(0..LEASE_US / 2);
            world.schedule(pause_us, Event::Begin(CALLERS, number));
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        vec![(bucket_name(BucketKind::MultiValue), KEY.to_owned())]
    }

    fn check(&mut self, world: &mut World) {
        // Retry if a new Paxos term has begun, because that restarts all leases. The first lock
        // attempt may itself start a term.
        let terms = |world: &World| world.stats.events.get(&NodeEvent::BallotPrepared).copied();
        for _ in 0..5 {
            let before = terms(world);
            world.run_for(LEASE_US);
            match world.submit_and_wait(build_lock_request(build_acquire_operation(
                "last".to_owned(),
                false,
            ))) {
                Some(Response::Lock(LockOutcome::Acquired { .. })) => return,
                Some(Response::Lock(_)) if terms(world) == before => break,
                _ => {}
            }
        }
        world
            .violations
            .push("lock: at rest, a try-lock fails after all leases".to_owned());
    }
}
