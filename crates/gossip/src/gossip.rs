//! The state machine: foca and its timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use foca::{AccumulatingRuntime, Codec as _, Foca, Message, OwnedNotification, Timer};
use quorate_ring::NodeId;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::broadcasts::{BroadcastHandle, LayoutAnnouncement};
use crate::config::{PROBE_INTERVAL, PROBE_TIMEOUT, config};
use crate::member::{Identity, Member, State};
use crate::wire::{Codec, StaleGenerationNotice};

/// An input to the state machine.
#[derive(Debug)]
pub enum Input<'a> {
    /// A packet from the given node. The transport has authenticated the sender.
    Packet(NodeId, &'a [u8]),
    /// The complete set of nodes to which packets can be sent. This node keeps announcing itself to
    /// each of them until that node is a member.
    Contacts(BTreeSet<NodeId>),
    /// The version of the latest layout that this node knows.
    Layout(u64),
    /// The new QUIC address of this node.
    Moved(String),
    /// The deadline returned by [`Gossip::wake_at`] has been reached.
    Wake,
    /// This node is about to stop. It notifies the other members, so that they need not wait for
    /// failure detection.
    Leave,
}

/// An action for the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send the packet to the given node, if connected. Delivery is not guaranteed.
    Send(NodeId, Bytes),
    /// The result of [`Gossip::members`] has changed.
    Changed,
    /// The given node is newly suspected or declared down. Probe the connections to it.
    Suspected(NodeId),
    /// A newer layout exists. Request it from the given node.
    RequestLayout(NodeId),
}

/// Event counters, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GossipStats {
    /// Packets sent.
    pub packets_sent: u64,
    /// Bytes in the packets sent.
    pub bytes_sent: u64,
    /// Packets received.
    pub packets_received: u64,
    /// Bytes in the packets received.
    pub bytes_received: u64,
    /// Packets that were malformed or had a forged source.
    pub rejected: u64,
    /// Probes by this node that got neither a direct nor an indirect acknowledgement.
    pub suspicions: u64,
    /// How many times this node rejoined after learning that it had been declared down.
    pub rejoins: u64,
    /// How many times this process was paused long enough for the node to extend all its timeouts.
    pub stalls: u64,
}

/// The gossip state machine of one member. Times are monotonic durations since an origin chosen by
/// the driver.
pub struct Gossip {
    foca: Foca<Identity, Codec, SmallRng, BroadcastHandle>,
    /// foca's outputs that are not handled yet.
    runtime: AccumulatingRuntime<Identity>,
    broadcasts: BroadcastHandle,
    /// foca's timers, by time and by the order in which they were set.
    timers: BTreeMap<(Duration, u64), Timer<Identity>>,
    timer_count: u64,
    contacts: BTreeSet<NodeId>,
    /// The suspected and down members. The flag is `true` if the member is down.
    suspected: BTreeSet<(NodeId, bool)>,
    /// When this node next announces itself to contacts that are not members.
    announce_at: Option<Duration>,
    announcements: usize,
    /// The version of the latest layout that this node knows.
    layout: u64,
    /// When this node last started a new generation.
    rejoined_at: Option<Duration>,
    counts: GossipStats,
}

impl Gossip {
    /// Creates a member that knows no other members. Identity fields that are too long to send are
    /// cleared.
    #[must_use]
    pub fn new(identity: Identity, seed: u64) -> Gossip {
        let broadcasts = BroadcastHandle::default();
        let foca = Foca::with_custom_broadcast(
            identity.bounded(),
            config(),
            SmallRng::seed_from_u64(seed),
            Codec,
            broadcasts.clone(),
        );
        Gossip {
            foca,
            runtime: AccumulatingRuntime::new(),
            broadcasts,
            timers: BTreeMap::new(),
            timer_count: 0,
            contacts: BTreeSet::new(),
            suspected: BTreeSet::new(),
            announce_at: None,
            announcements: 0,
            layout: 0,
            rejoined_at: None,
            counts: GossipStats::default(),
        }
    }

    /// Handles an input and appends the resulting actions to `out`.
    ///
    /// A call much later than [`Gossip::wake_at`] means that this process was paused or starved.
    /// Responses may be waiting to be read, so all running timeouts are extended by the length of
    /// the pause, plus one response time.
    pub fn handle(&mut self, now: Duration, input: Input<'_>, out: &mut Vec<Output>) {
        self.extend_timeouts(now);
        match input {
            Input::Packet(from, packet) => {
                self.counts.packets_received += 1;
                self.counts.bytes_received += packet.len() as u64;
                if self.handle_packet(now, from, packet, out).is_none() {
                    self.counts.rejected += 1;
                }
            }
            Input::Contacts(contacts) => {
                for node in &contacts - &self.contacts {
                    self.announce_at.get_or_insert(now + PROBE_INTERVAL);
                    if !self
                        .foca
                        .iter_members()
                        .any(|member| member.id().node == node)
                    {
                        self.announce(node);
                    }
                }
                self.contacts = contacts;
            }
            Input::Layout(version) => {
                self.layout = version;
                let node = self.foca.identity().node;
                let known = LayoutAnnouncement { version, node };
                // This cannot fail, because the broadcast is short and was encoded here.
                let _ = self.foca.add_broadcast(&known.encode());
            }
            Input::Moved(quic) => {
                let me = self.foca.identity().clone();
                let next = Identity { quic, ..me.clone() }.bounded();
                if next.quic != me.quic {
                    self.begin_generation(now, next);
                }
            }
            Input::Wake => self.report_suspects(out),
            Input::Leave => {
                let _ = self.foca.leave_cluster(&mut self.runtime);
            }
        }
        self.process_foca_outputs(now, out);
        self.fire_timers(now, out);
    }

    /// Reports newly suspected members. foca has no notification for this, so its state is polled
    /// five times a second.
    fn report_suspects(&mut self, out: &mut Vec<Output>) {
        let suspected: BTreeSet<_> = self
            .states()
            .filter(|(_, state)| *state != State::Alive)
            .map(|(node, state)| (node, state == State::Down))
            .collect();
        let new = suspected.difference(&self.suspected);
        out.extend(new.map(|(node, _)| Output::Suspected(*node)));
        self.suspected = suspected;
    }

    /// The latest time at which the driver must send [`Input::Wake`].
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        let timer = self.timers.keys().next().map(|(at, _)| *at);
        [timer, self.announce_at].into_iter().flatten().min()
    }

    /// This node's identity in its current generation.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// All other members that this node remembers, including members that are down.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.other_members().map(|(identity, state)| Member {
            identity: identity.clone(),
            state,
        })
    }

    /// Like [`Gossip::members`], without names and addresses.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, State)> {
        self.other_members()
            .map(|(identity, state)| (identity.node, state))
    }

    fn other_members(&self) -> impl Iterator<Item = (&Identity, State)> {
        let me = self.foca.identity().node;
        self.foca
            .iter_membership_state()
            .filter(move |member| member.id().node != me)
            .map(|member| {
                let state = match member.state() {
                    foca::State::Alive => State::Alive,
                    foca::State::Suspect => State::Suspect,
                    foca::State::Down => State::Down,
                };
                (member.id(), state)
            })
    }

    /// The event counters.
    #[must_use]
    pub fn counts(&self) -> GossipStats {
        self.counts
    }

    // ---- Packets ----

    /// Handles a packet. Returns `None` if the packet is invalid.
    fn handle_packet(
        &mut self,
        now: Duration,
        from: NodeId,
        packet: &[u8],
        out: &mut Vec<Output>,
    ) -> Option<()> {
        if let Some(StaleGenerationNotice { generation }) =
            StaleGenerationNotice::decode(packet).ok()?
        {
            let me = self.foca.identity().clone();
            if me.generation <= generation && self.try_record_rejoin(now) {
                self.begin_generation(now, Identity { generation, ..me });
            }
            return Some(());
        }
        let header = Codec.decode_header(packet).ok()?;
        if header.src.node != from {
            return None;
        }
        if let Some(known) = self.find_member(from)
            && known.id().generation > header.src.generation
        {
            let generation = known.id().generation;
            self.send(
                from,
                StaleGenerationNotice { generation }.encode().into(),
                out,
            );
            return Some(());
        }
        // Rate-limit rejoins. Otherwise two processes with the same node id would force each other
        // to rejoin continuously.
        if header.message == Message::TurnUndead && header.dst == *self.foca.identity() {
            if !self.try_record_rejoin(now) {
                return Some(());
            }
            self.announce_at = Some(now);
        }
        self.foca.handle_data(packet, &mut self.runtime).ok()
    }

    /// Switches this node to a new identity, one generation after `last`.
    fn begin_generation(&mut self, now: Duration, last: Identity) {
        let generation = last.generation.saturating_add(1);
        let next = Identity { generation, ..last };
        let _ = self.foca.change_identity(next, &mut self.runtime);
        self.announce_at = Some(now);
    }

    /// Returns whether the rate limit allows a rejoin now, and records the rejoin if so.
    fn try_record_rejoin(&mut self, now: Duration) -> bool {
        let is_allowed = self.rejoined_at.is_none_or(|at| now >= at + PROBE_INTERVAL);
        if is_allowed {
            self.rejoined_at = Some(now);
        }
        is_allowed
    }

    fn find_member(&self, node: NodeId) -> Option<&foca::Member<Identity>> {
        self.foca
            .iter_membership_state()
            .find(|member| member.id().node == node)
    }

    fn send(&mut self, to: NodeId, packet: Bytes, out: &mut Vec<Output>) {
        self.counts.packets_sent += 1;
        self.counts.bytes_sent += packet.len() as u64;
        out.push(Output::Send(to, packet));
    }

    // ---- Time ----

    /// Extends all timeouts after a pause of the process. See [`Gossip::handle`].
    fn extend_timeouts(&mut self, now: Duration) {
        let Some(late) = self.wake_at().and_then(|at| now.checked_sub(at)) else {
            return;
        };
        if late < PROBE_TIMEOUT {
            return;
        }
        self.counts.stalls += 1;
        let extension = late + PROBE_TIMEOUT;
        self.timers = std::mem::take(&mut self.timers)
            .into_iter()
            .map(|((at, number), timer)| ((at + extension, number), timer))
            .collect();
    }

    /// Handles all timers that are due.
    fn fire_timers(&mut self, now: Duration, out: &mut Vec<Output>) {
        while let Some(first) = self.timers.first_entry()
            && first.key().0 <= now
        {
            let timer = first.remove();
            // Ignore errors. They only mean that the timer fired at the wrong time, and foca
            // recovers from that.
            let _ = self.foca.handle_timer(timer, &mut self.runtime);
            self.process_foca_outputs(now, out);
        }
        if self.announce_at.is_some_and(|at| at <= now) {
            self.announce_to_contacts(now, out);
        }
    }

    /// Announces this node to contacts that are not members, and requests a newer layout if one has
    /// been announced.
    fn announce_to_contacts(&mut self, now: Duration, out: &mut Vec<Output>) {
        let has_contacts = !self.contacts.is_empty();
        self.announce_at = has_contacts.then(|| now + PROBE_INTERVAL);
        let active: BTreeSet<NodeId> = self.foca.iter_members().map(|m| m.id().node).collect();
        for node in self.contacts.clone() {
            if !active.contains(&node) {
                self.announce(node);
            }
        }
        self.process_foca_outputs(now, out);
        let layout = self.broadcasts.get().layout;
        if let Some(LayoutAnnouncement { version, node }) = layout
            && version > self.layout
            && has_contacts
        {
            // Alternate between the announcing node and the other contacts, because the announcing
            // node may be unreachable or unresponsive.
            self.announcements += 1;
            let other = self
                .contacts
                .iter()
                .copied()
                .cycle()
                .nth(self.announcements % self.contacts.len());
            let first =
                (self.announcements % 2 == 1 && self.contacts.contains(&node)).then_some(node);
            out.extend(first.or(other).map(Output::RequestLayout));
        }
    }

    // ---- foca's outputs ----

    fn process_foca_outputs(&mut self, now: Duration, out: &mut Vec<Output>) {
        let mut has_changed = false;
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(_)
                | OwnedNotification::MemberDown(_)
                | OwnedNotification::Rename(..) => has_changed = true,
                OwnedNotification::Rejoin(_) => self.counts.rejoins += 1,
                _ => {}
            }
        }
        while let Some((to, packet)) = self.runtime.to_send() {
            self.send(to.node, packet, out);
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            if matches!(timer, Timer::ChangeSuspectToDown { .. }) {
                self.counts.suspicions += 1;
            }
            self.timer_count += 1;
            self.timers.insert((now + after, self.timer_count), timer);
        }
        if has_changed {
            let known = self
                .foca
                .iter_membership_state()
                .map(|member| member.id().node)
                .collect();
            self.broadcasts.get().retain_members(&known);
            out.push(Output::Changed);
        }
    }

    /// Sends a node an announce message. The node responds with the members it knows.
    fn announce(&mut self, node: NodeId) {
        let known = self.find_member(node).map(|member| member.id().clone());
        let to = known.unwrap_or_else(|| Identity::unknown(node));
        let _ = self.foca.announce(to, &mut self.runtime);
    }
}
