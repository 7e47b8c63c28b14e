//! Checks that the search for a missed first TTL transfers only records that have a TTL (rule R16).

use std::collections::BTreeSet;

use quorate_causal::Record;
use quorate_protocol::{Message, ReplicaReply, ReplicaRequest, RequestId};

use crate::world::World;
use crate::world::actors::{Checker, Observation};

/// Pairs searches with their replies. The run must not duplicate messages.
#[derive(Default)]
pub(crate) struct TtlSearchChecker {
    /// The coordinator, replica and id of each search that awaits its reply.
    pending: BTreeSet<(usize, usize, RequestId)>,
}

impl Checker for TtlSearchChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        let Observation::Sent { from, to, message } = observation else {
            return;
        };
        match message {
            Message::Replica(id, _, ReplicaRequest::Read(read)) if read.record_if_ttl.is_some() => {
                self.pending.insert((from, to, *id));
            }
            Message::Reply(id, reply) if self.pending.remove(&(to, from, *id)) => {
                let ReplicaReply::Record(bytes) = reply else {
                    return world.count("no first TTL found");
                };
                world.count("first TTL found");
                let record = Record::decode(bytes).unwrap_or_default();
                if !record.live().iter().any(|item| item.expiry.ever_had_ttl()) {
                    world.violations.push(format!(
                        "node {from} answered a search for a TTL with a record that has none"
                    ));
                }
            }
            _ => {}
        }
    }
}
