//! Locks with leases, fencing tokens and a FIFO queue, on a key of a linearizable bucket. The key's
//! owner executes all operations. `docs/design/linearizable.md` has the rules.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The range of valid lease durations, in milliseconds: one second to one day.
pub const LOCK_LEASE_MS: RangeInclusive<u32> = 1_000..=86_400_000;
/// The default lease duration, in milliseconds.
pub const LOCK_LEASE_MS_DEFAULT: u32 = 15_000;
/// The maximum length of a client's id and of its name, in bytes.
pub const LOCK_NAME_BYTES_MAX: usize = 128;
/// The maximum length of a lock's queue. Further clients retry until there is room.
pub const LOCK_WAITERS_MAX: usize = 256;

/// The holder of a lock, or a waiter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LockClient {
    /// A random string that identifies one acquisition, including its retries.
    pub id: String,
    /// The name that other clients see in errors, such as a host name and a process id.
    pub name: String,
    /// How long the client keeps the lock without a renewal, within [`LOCK_LEASE_MS`].
    pub lease_ms: u32,
}

/// An operation on a lock. Each one is safe to retry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LockOperation {
    /// Takes the lock, unless another client with an unexpired lease holds it or is ahead in the
    /// queue.
    Acquire {
        /// The caller.
        client: LockClient,
        /// Whether the caller joins the queue if the lock is busy.
        waits: bool,
    },
    /// Restarts the lease of the holder with this id.
    Renew(String),
    /// Removes the holder or waiter with this id.
    Release(String),
}

impl LockOperation {
    /// Validates the id, the name and the lease.
    ///
    /// # Errors
    /// A message that names the invalid field.
    pub fn validate(&self) -> Result<(), String> {
        let check = |field: &str, text: &str| {
            if (1..=LOCK_NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control) {
                return Ok(());
            }
            Err(format!(
                "invalid lock client {field}: must be 1 to {LOCK_NAME_BYTES_MAX} bytes without \
                 control characters"
            ))
        };
        match self {
            LockOperation::Renew(id) | LockOperation::Release(id) => check("id", id),
            LockOperation::Acquire { client, .. } if !LOCK_LEASE_MS.contains(&client.lease_ms) => {
                Err("invalid lease: must be from 1 second to 1 day".to_owned())
            }
            LockOperation::Acquire { client, .. } => {
                check("id", &client.id).and(check("name", &client.name))
            }
        }
    }
}

/// The result of a [`LockOperation`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LockOutcome {
    /// The caller holds the lock. It must measure the lease from the time before it sent the
    /// request.
    Acquired {
        /// The fencing token, which strictly increases from one holder to the next.
        token: u64,
    },
    /// Another client is ahead of the caller.
    Busy(LockContention),
    /// The renewal or release succeeded.
    Done,
    /// The renewal or release failed, because the lock has no such client.
    NotHeld,
}

/// Why a client must wait, and for how long.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LockContention {
    /// The name of the holder, or of the first waiter if the lock is being handed over.
    pub holder: String,
    /// The id of the client directly ahead. `None` if the caller is not in the queue.
    pub predecessor: Option<String>,
    /// The maximum delay before the caller must retry, in milliseconds, either to keep its place in
    /// the queue or because the predecessor's lease may have expired.
    pub retry_after_ms: u32,
}

/// The value of a lock's key, which is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockRecord {
    /// The client that acquired the lock last, until it releases the lock.
    pub holder: Option<LockClient>,
    /// The queue, in arrival order.
    pub waiters: Vec<LockClient>,
}

impl LockRecord {
    /// An upper bound on the JSON size of a valid lock record, even if all its characters are
    /// escaped.
    pub const BYTES_MAX: usize = LOCK_WAITERS_MAX * 5 * LOCK_NAME_BYTES_MAX;

    /// Iterates over the holder and then the waiters.
    pub fn clients(&self) -> impl Iterator<Item = &LockClient> {
        self.holder.iter().chain(&self.waiters)
    }

    /// Whether the client `id` is in the queue, and `predecessor` is no longer ahead of it.
    #[must_use]
    pub fn has_advanced(&self, id: &str, predecessor: &str) -> bool {
        let mut ids = self.clients().map(|client| client.id.as_str());
        ids.find(|other| [id, predecessor].contains(other)) == Some(id)
    }
}
