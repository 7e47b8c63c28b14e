//! Gossip timing and foca's configuration, which are the same in every cluster.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use crate::PACKET_MAX;

/// Interval between two probes. In each interval a node probes one other member.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(1_500);

/// How long to wait for a probe response before requesting indirect probes. Cross-region round
/// trips take up to 400 ms. An indirect response takes up to two round trips, and must arrive
/// before the next probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(600);

/// Number of helpers that probe an unresponsive member indirectly. With three helpers and 5 %
/// message loss, fewer than one in a thousand probes of a healthy member fail.
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).unwrap();

/// How often a member sends its pending updates to a few others. Without updates, it sends nothing.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);

/// How many times each member retransmits an update. A value of 7 was too low: in one of twenty
/// 50-member clusters, a member missed a "down" update and only noticed minutes later.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(15).unwrap();

/// How long a suspected member has to refute the suspicion. Within this time, the suspicion must
/// reach the member, and its refutation must reach the others.
const SUSPICION_TIME: Duration = Duration::from_secs(6);

/// How long a down member is remembered. During this time, stale updates cannot mark it alive.
const REMOVE_DOWN_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How often a member requests the full member list from another. This recovers updates for which
/// every packet was lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) fn config() -> Config {
    Config {
        probe_period: PROBE_INTERVAL,
        probe_rtt: PROBE_TIMEOUT,
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: TRANSMISSIONS,
        suspect_to_down_after: SUSPICION_TIME,
        remove_down_after: Some(REMOVE_DOWN_AFTER),
        max_packet_size: NonZeroUsize::new(PACKET_MAX).expect("above 0"),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: ANNOUNCE_INTERVAL,
            num_members: NonZeroUsize::MIN,
        }),
        // Disabled, because `Gossip` itself announces to members that are down but reachable.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: GOSSIP_INTERVAL,
            num_members: INDIRECT_PROBES,
        }),
    }
}
