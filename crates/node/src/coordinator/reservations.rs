//! Reservations: short advisory locks that keep optimistic transactions on a hot key from starving.
//!
//! A script or `update_json` reads a key, then writes on condition that it is unchanged. Under
//! sustained contention the condition never holds, so the retry takes a
//! [*reservation*](quorate_protocol::Options::reservation). Between its read and its write, the
//! coordinator blocks all other exclusive requests for the key's group.
//!
//! *Invariant:* reservations are advisory, and the write's condition is always checked. A blocked
//! request has not started, and is indistinguishable from one delayed by the network.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{BucketId, Request, RequestId};

use crate::cluster::target::KeyTarget;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::ownership::required_ownership;
use crate::coordinator::waiting::Stage;
use crate::coordinator::{Coordinator, Timer};
use crate::time::Time;

/// The reservation timeout within a region. It covers a read, a 50 ms script and the return trip,
/// and bounds how long a failed client can block the key.
const RESERVATION_MAX: Duration = Duration::from_millis(250);

/// The cap on the round-trip time added to a reservation's timeout. Congested links report much
/// higher times.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);

/// The maximum number of reservations, and of waiters per reservation. Further requests proceed
/// without reserving or waiting.
const RESERVATIONS_MAX: usize = 256;
const WAITING_MAX: usize = 512;
/// The waiter limit for non-Redis buckets. There, the write that releases a reservation is subject
/// to admission control, so the number of waiters must be well below the lowest concurrency limit.
const WAITING_BEFORE_ADMISSION_MAX: usize = 16;

/// A bucket, and a group of its keys.
type GroupKey = (BucketId, Vec<u8>);

/// The reservations that this node has granted.
pub(crate) type Reservations = BTreeMap<GroupKey, Reservation>;

pub(crate) struct Reservation {
    /// The client-chosen reservation number.
    number: u32,
    /// The reservation's deadline and timer id.
    timer: (Time, RequestId),
    /// The blocked requests, in the order of arrival. Some may have ended since.
    waiting: Vec<RequestId>,
}

/// Whether an exclusive request may start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReservationDecision {
    Granted,
    /// The request may start, and then releases the key reservation with this timer id.
    Releases(RequestId),
    /// Another client has reserved the key's group.
    Blocked,
}

fn group_key(target: &KeyTarget) -> GroupKey {
    let group = target.policy.grouping.group_of(&target.key);
    (target.id, group.into_owned())
}

/// The reservation timeout. If the owner serves all regions, the read quorum and the client may
/// each add a cross-region round trip.
fn reservation_timeout(cx: &NodeContext, target: &KeyTarget) -> Duration {
    if cx.has_local_conditions(&target.policy) {
        return RESERVATION_MAX;
    }
    let remote_links = cx
        .host_stats
        .links
        .iter()
        .filter(|(node, _)| !cx.is_in_own_region(**node));
    let round_trip = remote_links.map(|(_, link)| link.round_trip).max();
    RESERVATION_MAX + 2 * round_trip.unwrap_or_default().min(ROUND_TRIP_MAX)
}

impl Coordinator {
    /// Decides whether an exclusive request may start, and reserves its key group if requested.
    pub(crate) fn check_or_reserve_group(
        &mut self,
        cx: &mut NodeContext,
        target: &KeyTarget,
        request: &Request,
        deadline: Time,
    ) -> ReservationDecision {
        let options = request.options().copied().unwrap_or_default();
        let number = options.reservation;
        let only_reads = !request.is_write() && !options.before_write;
        if only_reads || (number.is_none() && self.reservations.is_empty()) {
            return ReservationDecision::Granted;
        }
        let group = group_key(target);
        if let Some(held) = self.reservations.get(&group) {
            let has_time = deadline > held.timer.0.after(RESERVATION_MAX);
            let waiting_max = if target.policy.values.serializes_all_writes {
                WAITING_MAX
            } else {
                WAITING_BEFORE_ADMISSION_MAX
            };
            // Limit the blocked requests, so that they leave memory for requests to other key
            // groups.
            let has_capacity = held.waiting.len() < waiting_max
                && self.bytes_in_flight + request.bytes()
                    <= cx.config.limits.requests_bytes_max / 4;
            let is_holder = number == Some(held.number);
            return if is_holder && request.is_write() {
                ReservationDecision::Releases(held.timer.1)
            } else if !is_holder && has_time && has_capacity {
                ReservationDecision::Blocked
            } else {
                ReservationDecision::Granted
            };
        }
        // Do not reserve while writes are waiting for ownership. An earlier reservation may have
        // delayed those writes, and a new one would delay them again.
        if let Some(number) = number
            && !request.is_write()
            // A draining node would reject the write that ends the reservation.
            && !self.is_draining()
            && self.reservations.len() < RESERVATIONS_MAX
            && !self.ownerships.is_awaited(required_ownership(cx, target))
        {
            let timer = (cx.now.after(reservation_timeout(cx, target)), cx.fresh_id());
            self.timers.insert((timer.0, timer.1, Timer::Reservation));
            let reservation = Reservation {
                number,
                timer,
                waiting: Vec::new(),
            };
            self.reservations.insert(group, reservation);
        }
        ReservationDecision::Granted
    }

    /// Queues a request that is [`ReservationDecision::Blocked`].
    pub(crate) fn wait_for_reservation(&mut self, cx: &mut NodeContext, req: Box<KeyRequest>) {
        let stage = Stage::Reservation;
        let id = self.wait_in_stage(cx, req.request_cx, req.header, req.request, stage);
        let held = self.reservations.get_mut(&group_key(&req.target));
        held.expect("the request is blocked").waiting.push(id);
    }

    /// Releases the reservation with this timer id. Blocked writes start before the next
    /// reservation is granted, so no write waits for more than one reservation.
    pub(crate) fn end_reservation(&mut self, cx: &mut NodeContext, id: RequestId) {
        let group = self
            .reservations
            .iter()
            .find_map(|(group, held)| (held.timer.1 == id).then(|| group.clone()));
        let Some(mut ended) = group.and_then(|group| self.reservations.remove(&group)) else {
            return;
        };
        self.timers.remove(&(ended.timer.0, id, Timer::Reservation));
        // Writes resume before reads.
        ended.waiting.sort_by_key(|id| {
            self.waiting(*id)
                .is_some_and(|waiter| !waiter.request.is_write())
        });
        for id in ended.waiting {
            cx.enqueue(LocalMessage::Resume(id));
        }
    }
}
