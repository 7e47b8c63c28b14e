//! Epidemic broadcast of the latest layout version. Each member forwards a version the first time
//! it receives it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::BufMut;
use foca::{BroadcastHandler, Invalidates};
use quorate_ring::NodeId;

use crate::member::Identity;
use crate::wire::{WireError, read_u64};

/// The version of a layout, and a node that has this layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LayoutAnnouncement {
    pub(crate) version: u64,
    pub(crate) node: NodeId,
}

impl LayoutAnnouncement {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(16);
        bytes.put_u64(self.version);
        bytes.put_u64(self.node.0);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Result<LayoutAnnouncement, WireError> {
        let layout = LayoutAnnouncement {
            version: read_u64(&mut bytes)?,
            node: NodeId(read_u64(&mut bytes)?),
        };
        if bytes.is_empty() {
            Ok(layout)
        } else {
            Err(WireError::Malformed)
        }
    }
}

/// The single key shared by all broadcasts, so that a later broadcast replaces an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LayoutBroadcastKey;

impl Invalidates for LayoutBroadcastKey {
    fn invalidates(&self, _other: &Self) -> bool {
        true
    }
}

/// The broadcasts that this node has received.
#[derive(Debug, Default)]
pub(crate) struct BroadcastState {
    /// The latest known layout.
    pub(crate) layout: Option<LayoutAnnouncement>,
    /// Whether the announcing node was a member at the last call to `retain_members`. A broadcast
    /// may arrive before its source is known as a member.
    is_source_member: bool,
}

impl BroadcastState {
    /// Records an announcement. Returns whether it is new and must be forwarded.
    fn record_if_newer(&mut self, layout: LayoutAnnouncement) -> bool {
        let is_new = self
            .layout
            .is_none_or(|known| known.version < layout.version);
        if is_new {
            self.layout = Some(layout);
            self.is_source_member = false;
        }
        is_new
    }

    /// Forgets the announcement if the announcing node is no longer in `known`.
    pub(crate) fn retain_members(&mut self, known: &BTreeSet<NodeId>) {
        if let Some(LayoutAnnouncement { node, .. }) = self.layout {
            let is_member = known.contains(&node);
            // Dropping the announcement is safe, because a member is only forgotten a day after it
            // went down. By then, this node has received the layout, or has requested it from all
            // other nodes many times.
            if self.is_source_member && !is_member {
                self.layout = None;
            }
            self.is_source_member = is_member;
        }
    }
}

/// A shared handle to the broadcast state. It is needed because foca owns its broadcast handler and
/// gives this crate no access to the handler.
#[derive(Clone, Debug, Default)]
pub(crate) struct BroadcastHandle(Arc<Mutex<BroadcastState>>);

impl BroadcastHandle {
    pub(crate) fn get(&self) -> MutexGuard<'_, BroadcastState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BroadcastHandler<Identity> for BroadcastHandle {
    type Key = LayoutBroadcastKey;
    type Error = WireError;

    fn receive_item(
        &mut self,
        data: &[u8],
        _sender: Option<&Identity>,
    ) -> Result<Option<LayoutBroadcastKey>, WireError> {
        let layout = LayoutAnnouncement::decode(data)?;
        Ok(self
            .get()
            .record_if_newer(layout)
            .then_some(LayoutBroadcastKey))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(version: u64) -> LayoutAnnouncement {
        LayoutAnnouncement {
            version,
            node: NodeId(1),
        }
    }

    #[test]
    fn a_new_layout_is_passed_on_once() {
        let mut broadcasts = BroadcastState::default();
        assert!(broadcasts.record_if_newer(layout(2)));
        assert!(!broadcasts.record_if_newer(layout(2)));
        assert!(!broadcasts.record_if_newer(layout(1)));
        assert!(broadcasts.record_if_newer(layout(3)));
        broadcasts.retain_members(&BTreeSet::from([NodeId(1)]));
        assert_eq!(broadcasts.layout, Some(layout(3)));
        broadcasts.retain_members(&BTreeSet::new());
        assert_eq!(broadcasts.layout, None);
    }

    #[test]
    fn known_layouts_round_trip() {
        let bytes = layout(5).encode();
        assert_eq!(LayoutAnnouncement::decode(&bytes), Ok(layout(5)));
        assert!(LayoutAnnouncement::decode(&bytes[1..]).is_err());
        assert!(LayoutAnnouncement::decode(&[&bytes[..], &[0]].concat()).is_err());
    }
}
