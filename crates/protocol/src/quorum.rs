//! Quorums: the consistency levels of requests, as text and on the wire.

use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// How many replicas must take part in a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Quorum {
    /// This number of replicas, in any region.
    Count(#[cfg_attr(test, proptest(strategy = "0..=QUORUM_COUNT_MAX"))] u8),
    /// More than half of all replicas.
    Majority,
    /// Every replica.
    All,
    /// More than half of the replicas in the coordinator's region.
    Local,
    /// More than half of the replicas in each region.
    Each,
}

/// The highest number in a [`Quorum::Count`].
pub const QUORUM_COUNT_MAX: u8 = 200;

impl Quorum {
    const MAJORITY: u8 = 250;
    const ALL: u8 = 251;
    const LOCAL: u8 = 252;
    const EACH: u8 = 253;

    /// Whether this quorum and `other` always share a replica (`r + w > n`), given the number of
    /// replicas in each region.
    #[must_use]
    pub fn overlaps(self, other: Quorum, replicas: &[usize]) -> bool {
        let total: usize = replicas.iter().sum();
        let majorities = || replicas.iter().map(|count| count / 2 + 1);
        let size = |quorum| match quorum {
            Quorum::Count(count) => usize::from(count),
            Quorum::Majority => total / 2 + 1,
            Quorum::All => total,
            Quorum::Local => majorities().min().unwrap_or(0),
            Quorum::Each => majorities().sum::<usize>(),
        };
        let share_a_region = matches!(
            (self, other),
            (Quorum::Each, Quorum::Local) | (Quorum::Local, Quorum::Each)
        );
        share_a_region || size(self) + size(other) > total
    }
}

impl From<Quorum> for u8 {
    fn from(quorum: Quorum) -> u8 {
        match quorum {
            Quorum::Count(count) => count.min(QUORUM_COUNT_MAX),
            Quorum::Majority => Quorum::MAJORITY,
            Quorum::All => Quorum::ALL,
            Quorum::Local => Quorum::LOCAL,
            Quorum::Each => Quorum::EACH,
        }
    }
}

impl TryFrom<u8> for Quorum {
    type Error = String;

    fn try_from(code: u8) -> Result<Self, String> {
        Ok(match code {
            0..=QUORUM_COUNT_MAX => Quorum::Count(code),
            Quorum::MAJORITY => Quorum::Majority,
            Quorum::ALL => Quorum::All,
            Quorum::LOCAL => Quorum::Local,
            Quorum::EACH => Quorum::Each,
            _ => return Err(format!("invalid quorum code {code}")),
        })
    }
}

impl std::str::FromStr for Quorum {
    type Err = String;

    /// Parses a number, `one`, `quorum`, `all`, `local_quorum` or `each_quorum`. Names are
    /// case-insensitive.
    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.to_ascii_lowercase().as_str() {
            "one" => Quorum::Count(1),
            "quorum" => Quorum::Majority,
            "all" => Quorum::All,
            "local_quorum" => Quorum::Local,
            "each_quorum" => Quorum::Each,
            _ => match text.parse::<u8>() {
                Ok(count) if count <= QUORUM_COUNT_MAX => Quorum::Count(count),
                _ => {
                    return Err(format!(
                        "invalid quorum '{text}': expected a number up to {QUORUM_COUNT_MAX}, \
                         one, quorum, all, local_quorum or each_quorum"
                    ));
                }
            },
        })
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Quorum::Count(count) => write!(f, "{count}"),
            Quorum::Majority => f.write_str("quorum"),
            Quorum::All => f.write_str("all"),
            Quorum::Local => f.write_str("local_quorum"),
            Quorum::Each => f.write_str("each_quorum"),
        }
    }
}

impl Serialize for Quorum {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8((*self).into())
    }
}

impl<'de> Deserialize<'de> for Quorum {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Quorum::try_from(u8::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
