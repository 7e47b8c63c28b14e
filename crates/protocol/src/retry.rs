//! The retry policy for writes with an unknown outcome.
//!
//! A node may execute a request at any time after it was sent, even after later writes by the same
//! client. A successful retry would hide this delayed duplicate from the client, so a write is sent
//! at most once, unless its duplicate cannot undo another write.
//!
//! The Redis frontend, the Rust client and the simulator use this policy. A write that was
//! rejected, or never sent, has no duplicate, and may always go to another node.
//!
//! An operation id protects only increments, because counters subtract a duplicate when replicas
//! merge. Additions, assignments and expiry times have no such correction.

use bytes::Bytes;

use crate::expiry::ExpirySpec;
use crate::write::{Action, KeyWrite, Write};

impl Write {
    /// The request to send after an attempt with an unknown outcome. `None` if the sender must
    /// report the unknown outcome instead.
    ///
    /// `tolerates_duplicate` is called with each encoded operation and with whether its change has
    /// an operation id. Pass `quorate_crdt::Operation::tolerates_duplicate`.
    #[must_use]
    pub fn retry(&self, tolerates_duplicate: fn(&Bytes, bool) -> bool) -> Option<Write> {
        let is_safe = |key: &KeyWrite| match &key.action {
            Action::Change(change) => {
                let keeps_expiry = matches!(change.lifetime, None | Some(ExpirySpec::MsIfNew(_)));
                let has_id = change.op_id.is_some();
                let mut operations = change.operations.iter();
                keeps_expiry && operations.all(|operation| tolerates_duplicate(operation, has_id))
            }
            // Never retry these, even with a causal context. The bucket may be `lww`, where a
            // delayed duplicate would get a later timestamp and win.
            Action::Put(_) | Action::Delete | Action::Expire(_) => false,
            // Leave lock retries to the application, which must measure its lease from the last
            // attempt.
            Action::Lock(_) => false,
        };
        if !self.keys.iter().all(is_safe) {
            return None;
        }
        let mut retry = self.clone();
        for key in &mut retry.keys {
            if let Action::Change(change) = &mut key.action {
                change.retry = change.op_id.is_some();
            }
        }
        Some(retry)
    }
}
