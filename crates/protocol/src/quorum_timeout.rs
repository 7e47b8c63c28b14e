//! The error of a request that missed its quorum, like Cassandra's read and write timeouts.

use std::fmt;

use serde::de::value::StrDeserializer;
use serde::{Deserialize, Deserializer, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::regions::{RegionReplicas, RegionsDisplay};

/// The quorum was not reached: too few replicas responded before the deadline, or too many of them
/// rejected or became unreachable. [`QuorumTimeout::cause`] says which.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct QuorumTimeout {
    /// The number of replicas that the request needs.
    pub needed: u32,
    /// The number of replicas that responded as required.
    pub responded: u32,
    /// Whether the deadline passed. If not, the remaining replicas rejected or became unreachable.
    pub timed_out: bool,
    /// Whether the write may have happened.
    pub may_have_written: bool,
    /// The regions in which replicas are missing, if the cluster has several regions.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub regions: Vec<RegionReplicas>,
    /// The reason why replicas rejected the request. `None` if none did.
    #[serde(deserialize_with = "deserialize_cause")]
    pub rejected_for: Option<QuorumFailureCause>,
}

/// Decodes an unknown cause from a later version as [`QuorumFailureCause::Rejected`], so that the
/// receiver still learns whether the write may have happened.
fn deserialize_cause<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<QuorumFailureCause>, D::Error> {
    let Some(name) = Option::<&str>::deserialize(deserializer)? else {
        return Ok(None);
    };
    let cause = QuorumFailureCause::deserialize(StrDeserializer::<D::Error>::new(name));
    Ok(Some(cause.unwrap_or(QuorumFailureCause::Rejected)))
}

/// The reason why a request missed its quorum. If replicas fail for different reasons, the later
/// variant takes precedence.
///
/// Earlier versions decode a new variant only if it has no data. Put its details into new fields of
/// [`QuorumTimeout`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum QuorumFailureCause {
    /// The deadline has passed.
    TimedOut,
    /// The connection to a replica or to the coordinator broke.
    NodeLost,
    /// Replicas rejected the request for a reason not listed below, such as overload or a disk
    /// failure.
    Rejected,
    /// Replicas rejected the request because their disks are nearly full.
    DisksFull,
    /// The bucket was dropped or emptied during the request. A write is deleted with the bucket.
    BucketDropped,
}

impl QuorumFailureCause {
    /// Returns the machine-readable name of the cause.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            QuorumFailureCause::TimedOut => "timed-out",
            QuorumFailureCause::NodeLost => "node-lost",
            QuorumFailureCause::Rejected => "rejected",
            QuorumFailureCause::DisksFull => "disks-full",
            QuorumFailureCause::BucketDropped => "bucket-dropped",
        }
    }
}

impl QuorumTimeout {
    /// Creates the error for a request to a single node that did not respond.
    #[must_use]
    pub const fn no_response(timed_out: bool, may_have_written: bool) -> Self {
        QuorumTimeout {
            needed: 1,
            responded: 0,
            timed_out,
            may_have_written,
            regions: Vec::new(),
            rejected_for: None,
        }
    }

    /// Why the quorum was missed.
    #[must_use]
    pub fn cause(&self) -> QuorumFailureCause {
        if self.timed_out {
            QuorumFailureCause::TimedOut
        } else {
            self.rejected_for.unwrap_or(QuorumFailureCause::NodeLost)
        }
    }

    /// Returns the error message without the statement on whether the request was applied.
    #[must_use]
    pub fn summary(&self) -> String {
        let condition = match self.cause() {
            QuorumFailureCause::TimedOut => "quorum timeout",
            QuorumFailureCause::NodeLost => "quorum not reached (connection lost)",
            QuorumFailureCause::Rejected => "quorum not reached (rejected by replicas)",
            QuorumFailureCause::DisksFull => "quorum not reached (disks nearly full)",
            QuorumFailureCause::BucketDropped => "quorum not reached (bucket dropped or flushed)",
        };
        format!(
            "{condition}: {needed} replica{plural} required, {responded} responded{regions}",
            needed = self.needed,
            plural = if self.needed == 1 { "" } else { "s" },
            responded = self.responded,
            regions = RegionsDisplay(&self.regions)
        )
    }

    /// The hint for interfaces that have no more specific one. It never suggests retrying a write
    /// whose outcome is unknown.
    #[must_use]
    pub fn default_hint(&self) -> Option<&'static str> {
        match self.cause() {
            QuorumFailureCause::DisksFull => Some(DISK_FULL_HINT),
            _ if self.may_have_written => None,
            _ => Some("retry later"),
        }
    }
}

pub(crate) const DISK_FULL_HINT: &str = "free disk space or add nodes";

/// States whether a failed request may have taken effect, in the same words for all interfaces.
#[must_use]
pub const fn outcome_text(may_have_written: bool) -> &'static str {
    if may_have_written {
        "outcome unknown: the write may have been applied"
    } else {
        "the request was not applied"
    }
}

impl fmt::Display for QuorumTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = outcome_text(self.may_have_written);
        write!(f, "{}; {outcome}", self.summary())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[derive(Serialize)]
    enum FutureCause {
        DisksFull,
        QuotaExceeded,
    }

    #[test]
    fn a_future_cause_does_not_hide_the_outcome() {
        for (future, cause) in [
            (FutureCause::DisksFull, QuorumFailureCause::DisksFull),
            (FutureCause::QuotaExceeded, QuorumFailureCause::Rejected),
        ] {
            for may_have_written in [false, true] {
                let regions: Vec<RegionReplicas> = Vec::new();
                let fields = (1, 0, false, may_have_written, regions, &future, "new field");
                let expected = QuorumTimeout {
                    rejected_for: Some(cause),
                    ..QuorumTimeout::no_response(false, may_have_written)
                };
                assert_eq!(codec::from_bytes(&codec::to_bytes(&fields)), Ok(expected));
            }
        }
    }
}
