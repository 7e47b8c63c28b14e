//! The network model: latency, loss, duplication and delivery of messages.

use super::*;

/// Maximum additional time until a replica's records arrive, if disks lose data in every seed. It
/// is shorter than the timeout of the node that asked for them.
const REPAIR_US_MAX: u64 = 2_000_000;

impl World {
    /// The time until a message arrives, in microseconds.
    pub(super) fn delay(&mut self) -> u64 {
        if self.rng.random_bool(self.faults.straggler) {
            self.rng.random_range(0..2_000_000)
        } else {
            self.rng.random_range(100..=self.faults.delay_us_max)
        }
    }

    /// The additional time until a message with a replica's records arrives. If disks lose data in
    /// every seed, this is mostly long enough for a client to write to a corrupt key before it is
    /// repaired.
    fn delay_of_records(&mut self, from: usize, to: usize, message: &Message) -> u64 {
        let has_records = matches!(
            message,
            Message::Reply(_, ReplicaReply::Maintenance(reply))
                if matches!(**reply, MaintenanceReply::Records(_) | MaintenanceReply::Stream(_))
        );
        if !has_records {
            return 0;
        }
        if self.profile.losses && !self.healing {
            return self.rng.random_range(0..REPAIR_US_MAX);
        }
        if self.is_far(from, to) && self.faults.slow_link_delay_us > 0 {
            self.count("slow records");
            self.faults.slow_link_delay_us
        } else {
            0
        }
    }

    /// The additional latency of a merge, in microseconds. `None` if it is lost.
    fn delay_of_merge(&mut self, message: &Message) -> Option<u64> {
        let Message::Replica(_, header, ReplicaRequest::Merge(merge)) = message else {
            return Some(0);
        };
        let mut happens = |chance: f64| chance > 0.0 && self.rng.random_bool(chance);
        let is_handoff = merge.durable && header.timeout_ms == 0;
        if (is_handoff && self.faults.blocks_handoff) || happens(self.faults.merge_loss) {
            return None;
        }
        Some(if happens(self.faults.late_merges) {
            self.rng.random_range(0..LATE_MERGE_US_MAX)
        } else {
            0
        })
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        self.messages += 1;
        if let Message::Request(id, ..) | Message::Replica(id, ..) = &message {
            self.network.on_request(self.now, from, to, *id);
        }
        self.check_dots(&message);
        for workload in &mut self.workloads {
            workload.on_message(self.now, &message);
        }
        match &message {
            Message::Request(id, _, Request::Write(_)) => {
                self.forwarded_writes.insert((from, *id), self.now);
            }
            Message::Answer(id, answer) => {
                let since = self.forwarded_writes.remove(&(to, *id));
                self.check_expiries(from, answer, self.age_ms(since));
            }
            _ => {}
        }
        self.check_timestamps(from, &message);
        self.check_residency(to, &message);
        self.check_erasure_report(from, &message);
        let Some(epoch) = self.running_epoch(to) else {
            return;
        };
        if !self.may_send(from, to, &message) {
            return;
        }
        // A forwarded request is never duplicated. Each copy would take effect, and real nodes send
        // it on a stream, which delivers it only once.
        let is_forwarded = matches!(message, Message::Request(..));
        let copies =
            1 + usize::from(!is_forwarded && self.rng.random_bool(self.faults.duplication));
        for _ in 0..copies {
            if self.rng.random_bool(self.faults.loss) {
                continue;
            }
            let is_about_layouts = matches!(
                &message,
                Message::Replica(_, _, ReplicaRequest::Layout(_))
                    | Message::Reply(_, ReplicaReply::Layout(_))
            );
            if is_about_layouts && self.rng.random_bool(self.faults.layouts_loss) {
                continue;
            }
            if is_about_layouts && self.faults.has_zombies && self.unaware_dead.contains(&to) {
                continue;
            }
            if is_about_layouts
                && self
                    .replaced
                    .is_some_and(|one| one.misses_layouts(to, self.now))
            {
                continue;
            }
            let Some(merge_delay) = self.delay_of_merge(&message) else {
                continue;
            };
            let link = self.capacities.get_mut(from);
            let delay = link.map_or(0, |link| link.transmit(self.now, &message))
                + self.delay().max(self.faults.delay_us_min(to))
                + merge_delay
                + self.distance_us(from, to)
                + self.queueing_us(from, to, &message)
                + self.delay_of_records(from, to, &message);
            let message = message.clone();
            self.schedule(
                delay,
                Event::Deliver {
                    from,
                    to,
                    epoch,
                    message,
                },
            );
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, epoch: u64, message: Message) {
        if self.running_epoch(to) != Some(epoch) || !self.network.carries(from, to) {
            return;
        }
        if let Message::Answer(id, _) | Message::Reply(id, _) = &message {
            self.network.on_answer(to, from, *id);
        }
        // Encode and decode the message, as real connections do.
        let bytes = message.encode();
        self.bytes += bytes.len() as u64;
        self.note(b"deliver", to, from as u64);
        self.trace.update(&bytes);
        let mut message = match Message::decode(&bytes) {
            Ok(message) => message,
            Err(error) => {
                self.violations
                    .push(format!("a node sent an invalid message: {error}"));
                return;
            }
        };
        self.with_workload(workloads::linearizable::CALLERS, |workload, world| {
            workload.on_delivery(world, from, to, &mut message);
        });
        let stored = self.values_to_repair(to);
        if let Some(message) = self.mutate_message(from, to, message) {
            self.input(to, Input::Message(NodeId(from as u64), message));
            self.check_repairs(to, &stored);
        }
    }

    /// Lets each node's transport check its connections, and tells the node about changes.
    pub(super) fn check_connections(&mut self) {
        self.schedule(CONNECTION_CHECK_US, Event::CheckConnections);
        if self.profile.changes || self.profile.updates {
            self.check_layouts();
        }
        if self.profile.updates {
            self.check_versions();
        }
        (0..self.hosts.len()).for_each(|i| self.answer_notify_requests(i));
        let epochs: Vec<Option<u64>> = (0..self.hosts.len())
            .map(|i| self.running_epoch(i).filter(|_| !self.hosts[i].paused))
            .collect();
        let noticed = self.network.check_connections(
            self.now,
            &mut self.rng,
            |i| epochs[i],
            |a, b| self.hosts[a].monitors(b),
        );
        for (a, b, what) in noticed {
            let peer = NodeId(b as u64);
            self.note(b"look", a, b as u64);
            match what {
                ConnectionChange::Up => self.input(a, Input::Up(peer)),
                ConnectionChange::Down => self.input(a, Input::Down(peer)),
            }
        }
    }
}
