//! Keyspace notifications: records which keys have changed on this node, in the buckets that have
//! listeners.
//!
//! Every replica and every fallback notes each change. The first replica does so before a quorum
//! has the write, so a read that it causes may miss the write. The last one causes a read that
//! finds it.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::BucketId;

use crate::api::Output;
use crate::replica::Replica;

#[derive(Debug, Default)]
pub(crate) struct ChangeNotifier {
    /// The names of the buckets that have listeners, by the ids of their first generations.
    listened: BTreeMap<BucketId, Arc<str>>,
    /// The changes of the current input.
    outputs: Vec<Output>,
}

impl ChangeNotifier {
    pub(crate) fn note(&mut self, bucket: BucketId, key: &[u8]) {
        if let Some(name) = self.listened.get(&bucket.with_generation(0)) {
            let key = String::from_utf8_lossy(key).into_owned();
            self.outputs.push(Output::Changed(Arc::clone(name), key));
        }
    }
}

impl<W> Replica<W> {
    /// Replaces the list of buckets that have listeners.
    pub(crate) fn listen_to<'a>(&mut self, buckets: impl Iterator<Item = &'a str>) {
        let entries = buckets.map(|name| (BucketId::new(name, 0), name.into()));
        self.notifications.listened = entries.collect();
    }

    /// Moves the notifications of the current input to the outputs of the node.
    pub(crate) fn report_changes(&mut self, out: &mut Vec<Output>) {
        out.append(&mut self.notifications.outputs);
    }
}
