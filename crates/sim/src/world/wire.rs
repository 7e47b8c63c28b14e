//! The network model: latency, loss, duplication and delivery of messages.

use quorate_node::Input;
use quorate_protocol::{MaintenanceReply, Message, ReplicaReply, ReplicaRequest};
use quorate_ring::NodeId;
use rand::RngExt;

use super::actors::{ActorRegistry, Observation};
use super::events::Event;
use super::{CONNECTION_CHECK_US, World};
use crate::fault_model::LATE_MERGE_US_MAX;
use crate::network::ConnectionChange;

/// The maximum additional latency of a replica's records in profiles that always lose data. It is
/// shorter than the requesting node's timeout.
const REPAIR_US_MAX: u64 = 2_000_000;

impl World {
    /// Draws the latency of a message, in microseconds.
    pub(crate) fn draw_latency_us(&mut self) -> u64 {
        if self.rng.random_bool(self.faults.straggler) {
            self.rng.random_range(0..2_000_000)
        } else {
            self.rng.random_range(100..=self.faults.delay_us_max)
        }
    }

    /// The additional latency of a message if the nodes are in different regions.
    pub(crate) fn region_latency_us(&self, from: usize, to: usize) -> u64 {
        if self.cluster.is_cross_region(from, to) {
            self.faults.region_delay_us
        } else {
            0
        }
    }

    /// Draws how long a message is queued for a cross-region link. Only merges that no client waits
    /// for are queued, because they have a lower priority.
    fn draw_queueing_delay_us(&mut self, from: usize, to: usize, message: &Message) -> u64 {
        let is_background = matches!(
            message,
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) if merge.route.quiet
        );
        let delay_us_max = self.faults.copy_queue_us_max;
        if delay_us_max > 0 && is_background && self.cluster.is_cross_region(from, to) {
            self.rng.random_range(0..delay_us_max)
        } else {
            0
        }
    }

    /// Returns the additional latency of a message that carries records. In profiles that always
    /// lose data, it is usually long enough for a client to write to a corrupt key before its
    /// repair.
    fn record_transfer_delay_us(&mut self, from: usize, to: usize, message: &Message) -> u64 {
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
        if self.cluster.is_cross_region(from, to) && self.faults.slow_link_delay_us > 0 {
            self.count("slow records");
            self.faults.slow_link_delay_us
        } else {
            0
        }
    }

    /// The additional latency of a merge, in microseconds. `None` if it is lost.
    fn draw_merge_delay_us(&mut self, message: &Message) -> Option<u64> {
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
        self.stats.messages += 1;
        if let Message::Request(id, ..) | Message::Replica(id, ..) = &message {
            self.network.on_request(self.now, from, to, *id);
        }
        if self.reverted.is_severed(from, to) {
            return;
        }
        self.sent_values.record(&message, &mut self.violations);
        self.publish(Observation::Sent {
            from,
            to,
            message: &message,
        });
        let Some(epoch) = self.cluster.running_epoch(to) else {
            return;
        };
        if !self.cluster.may_send(from, to, &message) {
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
            if is_about_layouts
                && self.faults.has_zombies
                && self.fault_log.unaware_dead.contains(&to)
            {
                continue;
            }
            if is_about_layouts
                && self
                    .fault_log
                    .replaced
                    .is_some_and(|replaced| replaced.misses_layouts(to, self.now))
            {
                continue;
            }
            let Some(merge_delay) = self.draw_merge_delay_us(&message) else {
                continue;
            };
            let link = self.cluster.capacities.get_mut(from);
            let delay = link.map_or(0, |link| link.transmit(self.now, &message))
                + self.draw_latency_us().max(self.faults.delay_us_min(to))
                + merge_delay
                + self.region_latency_us(from, to)
                + self.draw_queueing_delay_us(from, to, &message)
                + self.record_transfer_delay_us(from, to, &message);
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
        if self.cluster.running_epoch(to) != Some(epoch) || !self.network.is_link_up(from, to) {
            return;
        }
        if let Message::Response(id, _) | Message::Reply(id, _) = &message {
            self.network.on_response(to, from, *id);
        }
        // Encode and decode the message, as real connections do.
        let bytes = message.encode();
        self.record_trace_event(b"deliver", to, from as u64);
        self.record_trace_bytes(&bytes);
        let mut message = match Message::decode(&bytes) {
            Ok(message) => message,
            Err(error) => {
                self.violations
                    .push(format!("a node sent an invalid message: {error}"));
                return;
            }
        };
        ActorRegistry::each_workload(self, |workload, world| {
            workload.on_delivery(world, from, to, &mut message);
        });
        self.publish(Observation::BeforeDelivery(to));
        if let Some(reply) = self.mutator.mutate_message(self, from, to, &mut message) {
            return self.send(to, from, reply);
        }
        self.handle_input(to, Input::Message(NodeId(from as u64), message));
        self.publish(Observation::AfterDelivery(to));
    }

    /// Lets each node's transport check its connections, and notifies the node of changes.
    pub(super) fn check_connections(&mut self) {
        self.schedule(CONNECTION_CHECK_US, Event::CheckConnections);
        self.publish(Observation::Tick);
        (0..self.cluster.hosts.len()).for_each(|i| self.respond_to_notify_requests(i));
        let epochs: Vec<Option<u64>> = (0..self.cluster.hosts.len())
            .map(|i| {
                if self.cluster.hosts[i].paused {
                    None
                } else {
                    self.cluster.running_epoch(i)
                }
            })
            .collect();
        let noticed = self.network.check_connections(
            self.now,
            &mut self.rng,
            |i| epochs[i],
            |a, b| self.cluster.hosts[a].monitors(b),
        );
        for (a, b, change) in noticed {
            let peer = NodeId(b as u64);
            self.record_trace_event(b"look", a, b as u64);
            match change {
                ConnectionChange::Up if self.exchange_hellos(a, b) => {
                    self.handle_input(a, Input::Up(peer));
                }
                ConnectionChange::Up => {
                    self.network.reset(a, b);
                }
                ConnectionChange::Down => self.handle_input(a, Input::Down(peer)),
            }
        }
    }
}
