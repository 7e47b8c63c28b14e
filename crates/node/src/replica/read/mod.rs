//! Reads of clients: single keys, and range scans for listings.

pub(crate) mod empty_ranges;
pub(crate) mod scan;

use quorate_causal::{Digest, Record};
use quorate_protocol::{Read, Refusal, ReplicaReply};
use quorate_storage::Family;

use crate::keys;
use crate::replica::rows::lazy_purge;
use crate::replica::{Replica, unreadable};

impl<W> Replica<W> {
    /// Replies to a read. Returns the reply if the record's last commit is on disk. Otherwise,
    /// [`Replica::advance`] passes the reply on later.
    ///
    /// Suppose that the replica did not wait. A client reads a new value that is not on disk yet,
    /// and deletes it. Then this replica loses power. It loses the new value, and also the
    /// tombstone of the older value that the new one had replaced. So the older value comes back.
    /// See decision 7.
    pub(crate) fn reply_to_read(&mut self, read: &Read, waiter: W) -> Option<(W, ReplicaReply)> {
        let reply = self.read_reply(read);
        let at = keys::record(read.vnode, read.bucket, &read.key);
        self.reply_when_record_written(read.bucket, &at, reply, waiter)
    }

    /// The reply to a read, whether or not the record is on disk yet. It includes expired values,
    /// because another replica may know a later expiry time.
    fn read_reply(&mut self, read: &Read) -> ReplicaReply {
        if let Err(refusal) = self.check_ready_for(read.vnode, read.bucket, &read.key, read.strict)
        {
            return ReplicaReply::Refused(refusal);
        }
        let digest_only = read.digest_only && read.known_dots.is_empty();
        let reply = self.stored_reply(read, digest_only);
        if let ReplicaReply::Refused(Refusal::Corrupt(_)) = reply {
            self.mark_corrupt(read.vnode, read.bucket, &read.key);
        }
        match reply {
            ReplicaReply::Record(bytes) if !read.known_dots.is_empty() => {
                self.reply_with_removed(read, bytes)
            }
            reply => reply,
        }
    }

    /// The stored record, or only its digest.
    fn stored_reply(&self, read: &Read, digest_only: bool) -> ReplicaReply {
        let at = keys::record(read.vnode, read.bucket, &read.key);
        let stored = match self.storage.get(Family::Records, &at) {
            Ok(stored) => stored.unwrap_or_default(),
            Err(error) => return ReplicaReply::Refused(unreadable(&error)),
        };
        if !digest_only {
            // Check the record here. Otherwise, only the coordinator would notice that it is
            // corrupt.
            let at = (read.vnode, read.bucket, &read.key[..]);
            let record = lazy_purge::strip_encoded(self.storage(), at, stored);
            return record.map_or_else(ReplicaReply::Refused, ReplicaReply::Record);
        }
        if stored.is_empty() {
            return ReplicaReply::Digest(Record::new().digest().0);
        }
        match Record::digest_of(&stored, 0) {
            Ok(Digest(digest)) => ReplicaReply::Digest(digest),
            Err(error) => ReplicaReply::Refused(Refusal::Corrupt(error.to_string())),
        }
    }
}
