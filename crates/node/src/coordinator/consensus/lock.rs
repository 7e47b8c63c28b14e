//! The state machine of a lock: a holder with a lease, and a FIFO queue. As in etcd, renewals
//! change only the owner's memory, and a new owner restarts all leases.
//! `docs/design/linearizable.md` has the rules.

use std::time::Duration;

use quorate_causal::Record;
use quorate_crdt::VisibleValue;
use quorate_protocol::{
    Action, ExpirySpec, LOCK_WAITERS_MAX, LockClient, LockContention, LockOperation, LockOutcome,
    LockRecord, NewValue, Rejection, Value, decode_value,
};

use crate::cluster::target::KeyTarget;
use crate::coordinator::consensus::leases::{LeaseId, LeaseTable};
use crate::replica::rows::corrupt;
use crate::time::Time;

/// The maximum lease of a queued client, so that a dead client with a long lease does not block the
/// lock's queue.
const WAITER_LEASE_MAX: Duration = Duration::from_secs(15);
/// The number of times that a waiter polls per lease period.
const HEARTBEATS_PER_LEASE: u32 = 3;

/// A distributed lock, while the write owner executes an operation on it.
pub(super) struct Lock<'a> {
    pub(super) target: &'a KeyTarget,
    pub(super) record: LockRecord,
    pub(super) leases: &'a mut LeaseTable,
    /// When this node's Paxos term began. The previous owner may have renewed any lease until then.
    pub(super) term_began: Time,
    pub(super) now: Time,
}

fn holder_lease(client: &LockClient) -> Duration {
    Duration::from_millis(client.lease_ms.into())
}

fn waiter_lease(client: &LockClient) -> Duration {
    holder_lease(client).min(WAITER_LEASE_MAX)
}

/// Decodes the lock from a key's record `view`, which must not contain expired values.
pub(super) fn decode_lock(target: &KeyTarget, view: &Record) -> Result<LockRecord, Rejection> {
    if target.policy.values.has_items {
        return Err(target.policy.locks_unsupported(&target.bucket));
    }
    let visible = target.policy.rules().show(view, 0).map_err(corrupt)?;
    let Some(VisibleValue::Whole(values)) = visible.map(|visible| visible.content) else {
        return Ok(LockRecord::default());
    };
    let record = decode_value(&values[0].payload)
        .ok()
        .filter(|value| value.data.len() <= LockRecord::BYTES_MAX)
        .and_then(|value| serde_json::from_slice(&value.data).ok());
    record.ok_or_else(|| {
        Rejection::Conflict(format!(
            "key '{}' is not a lock; use another key",
            target.key
        ))
    })
}

impl Lock<'_> {
    /// Executes an operation. Returns its outcome, and the write that persists the lock if one is
    /// needed. `token` is the fencing token that this write will receive.
    pub(super) fn execute(
        mut self,
        operation: &LockOperation,
        token: u64,
    ) -> Result<(LockOutcome, Option<Action>), Rejection> {
        let before = self.record.clone();
        let outcome = match operation {
            LockOperation::Acquire { client, waits } => self.acquire(client, *waits, token)?,
            LockOperation::Renew(id) => self.renew(id),
            LockOperation::Release(id) => self.release(id),
        };
        let needs_write = self.record != before || matches!(outcome, LockOutcome::Acquired { .. });
        Ok((outcome, needs_write.then(|| self.persist_action())))
    }

    fn acquire(
        &mut self,
        client: &LockClient,
        waits: bool,
        token: u64,
    ) -> Result<LockOutcome, Rejection> {
        if self
            .record
            .clients()
            .any(|other| other.id == client.id && other != client)
        {
            let reason =
                "lock client id already in use with a different name or lease; use a new id";
            return Err(Rejection::Conflict(reason.to_owned()));
        }
        self.restart_lease(client);
        self.remove_expired_waiters();
        if let Some(mut busy) = self.contention_ahead_of(client) {
            let waiters = &mut self.record.waiters;
            if !waiters.contains(client) {
                if waits && waiters.len() < LOCK_WAITERS_MAX {
                    waiters.push(client.clone());
                } else {
                    busy.predecessor = None;
                    self.forget_lease(&client.id);
                }
            }
            return Ok(LockOutcome::Busy(busy));
        }
        self.record.waiters.retain(|waiter| waiter != client);
        if let Some(expired) = self.record.holder.take_if(|holder| holder != client) {
            self.forget_lease(&expired.id);
        }
        self.record.holder = Some(client.clone());
        Ok(LockOutcome::Acquired { token })
    }

    /// Describes the live clients queued ahead of `client`, or returns `None` if it may take the
    /// lock.
    fn contention_ahead_of(&mut self, client: &LockClient) -> Option<LockContention> {
        let live_holder = self
            .record
            .holder
            .clone()
            .filter(|holder| !self.remaining_lease(holder, holder_lease(holder)).is_zero());
        let waiters = self
            .record
            .waiters
            .iter()
            .map(|waiter| (waiter, waiter_lease(waiter)));
        let mut ahead = live_holder
            .iter()
            .map(|holder| (holder, holder_lease(holder)))
            .chain(waiters)
            .take_while(|(other, _)| *other != client);
        let first = ahead.next()?;
        let (predecessor, lease) = ahead.last().unwrap_or(first);
        let holder = first.0.name.clone();
        let predecessor = predecessor.clone();
        let heartbeat = waiter_lease(client) / HEARTBEATS_PER_LEASE;
        let retry_after = self.remaining_lease(&predecessor, lease).min(heartbeat);
        Some(LockContention {
            holder,
            predecessor: Some(predecessor.id),
            retry_after_ms: retry_after.as_micros().div_ceil(1_000) as u32,
        })
    }

    fn renew(&mut self, id: &str) -> LockOutcome {
        let Some(holder) = self.record.holder.clone().filter(|holder| holder.id == id) else {
            return LockOutcome::NotHeld;
        };
        self.restart_lease(&holder);
        LockOutcome::Done
    }

    fn release(&mut self, id: &str) -> LockOutcome {
        if self.record.clients().all(|client| client.id != id) {
            return LockOutcome::NotHeld;
        }
        self.record.holder.take_if(|holder| holder.id == id);
        self.record.waiters.retain(|waiter| waiter.id != id);
        self.remove_expired_waiters();
        LockOutcome::Done
    }

    fn remove_expired_waiters(&mut self) {
        for waiter in std::mem::take(&mut self.record.waiters) {
            if self
                .remaining_lease(&waiter, waiter_lease(&waiter))
                .is_zero()
            {
                self.forget_lease(&waiter.id);
            } else {
                self.record.waiters.push(waiter);
            }
        }
    }

    /// Returns an upper bound on how long a client may still rely on its lease.
    fn remaining_lease(&mut self, client: &LockClient, lease: Duration) -> Duration {
        let id = LeaseId::new(self.target, &client.id);
        let renewed = self.leases.look_up(id, holder_lease(client), self.now);
        lease.saturating_sub(self.now.since(renewed.max(self.term_began)))
    }

    fn restart_lease(&mut self, client: &LockClient) {
        let id = LeaseId::new(self.target, &client.id);
        self.leases.renew(id, holder_lease(client), self.now);
    }

    fn forget_lease(&mut self, id: &str) {
        self.leases.remove(LeaseId::new(self.target, id));
    }

    /// The write that stores the lock. It has no TTL, because leases must not depend on wall
    /// clocks.
    fn persist_action(&self) -> Action {
        if self.record.clients().next().is_none() {
            return Action::Delete;
        }
        let json = serde_json::to_vec(&self.record).expect("a lock record is serializable");
        let value = Value {
            content_type: Some("application/json".to_owned()),
            ..Value::new(json)
        };
        let expiry = Some(ExpirySpec::Unlimited);
        Action::Put(vec![NewValue {
            value,
            lifetime: expiry,
        }])
    }
}
