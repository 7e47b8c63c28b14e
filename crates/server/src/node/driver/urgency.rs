//! The priority of messages on slow links.

use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, Message, ReplicaReply, ReplicaRequest,
};
use quorate_transport::Priority;

/// The priority of a background message, which no request waits for. `None` for all other messages,
/// which are sent before all background messages.
///
/// The transport drops background messages if too many bytes are queued. The sender then either
/// retries, or relies on anti-entropy to deliver the data.
pub(super) fn background_priority(message: &Message) -> Option<Priority> {
    match message {
        Message::Replica(_, header, ReplicaRequest::Merge(merge)) => {
            let route = &merge.route;
            match (&route.coordinator, route.may_wait) {
                // A relay forwards this write within its own region, where links are fast.
                (Some(_), _) => None,
                (None, true) => Some(Priority::Lowest),
                // A merge without a timeout is a read repair or a hint, and no request waits for
                // it.
                (None, false) => (header.timeout_ms == 0).then_some(Priority::Low),
            }
        }
        // Commit reports and handshakes are urgent, because a node's state depends on them.
        Message::Replica(_, _, ReplicaRequest::Maintenance(request)) => (!matches!(
            **request,
            MaintenanceRequest::CommitReport(_) | MaintenanceRequest::Handshake(_)
        ))
        .then_some(Priority::Low),
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => (!matches!(
            **reply,
            MaintenanceReply::Known { .. } | MaintenanceReply::Handshake(_)
        ))
        .then_some(Priority::Low),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Header, MergeRequest, RequestId, Route, VnodeId};
    use quorate_ring::{KeyspaceId, NodeId, Partition};

    use super::*;

    #[test]
    fn only_messages_that_no_request_waits_for_have_a_background_priority() {
        let merge_priority = |timeout_ms, may_wait, coordinator| {
            let merge = MergeRequest {
                vnode: VnodeId {
                    partition: Partition(0),
                    keyspace: KeyspaceId(1),
                },
                changes: Vec::new(),
                durable: false,
                hint_for: None,
                dependencies: None,
                route: Route {
                    may_wait,
                    coordinator,
                    ..Route::default()
                },
            };
            let header = Header {
                timeout_ms,
                ..Header::default()
            };
            let request = ReplicaRequest::Merge(merge);
            background_priority(&Message::Replica(RequestId(1), header, request))
        };
        assert_eq!(merge_priority(5_000, false, None), None);
        assert_eq!(merge_priority(0, true, None), Some(Priority::Lowest));
        assert_eq!(
            merge_priority(0, true, Some(NodeId(1))),
            None,
            "within a region"
        );
        assert_eq!(
            merge_priority(0, false, None),
            Some(Priority::Low),
            "a repair"
        );
    }
}
