//! Reports the disk space that expired Redis values still occupy.

use quorate_protocol::{ClusterStatus, ExpiredDataUsage};

use crate::warning::{Warning, WarningCode};

/// The minimum number of retained bytes that produces a note.
const BYTES_MIN: u64 = 1 << 20;

/// Returns notes on how much expired data is retained, and why. Each note names the node that
/// retains the most.
pub(crate) fn notes(status: &ClusterStatus) -> Vec<Warning> {
    let worst_node_by = |bytes: fn(&ExpiredDataUsage) -> u64| {
        status
            .nodes
            .iter()
            .filter_map(|node| Some((&node.name, node.expired_space.as_ref()?)))
            .max_by_key(|(_, space)| bytes(space))
            .filter(|(_, space)| bytes(space) >= BYTES_MIN)
    };
    let retained = worst_node_by(|space| space.grace_period_bytes).map(|(name, space)| {
        Warning::for_node(
            WarningCode::ExpiredDataRetained,
            name,
            format!(
                "Expired Redis values use about {} MiB on {name}. The space is reclaimed about 70 \
                 minutes after expiry.",
                space.grace_period_bytes >> 20
            ),
        )
    });
    let blocked = worst_node_by(|space| space.blocked_bytes).map(|(name, space)| {
        Warning::for_node(
            WarningCode::ExpiredDataBlocked,
            name,
            format!(
                "Purge of expired Redis values is blocked on {name}: {} MiB retained. \
                 Waiting for {}.",
                space.blocked_bytes >> 20,
                space.waits_for.join(" and ")
            ),
        )
    });
    retained.into_iter().chain(blocked).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::NodeStatus;

    use super::*;
    use crate::fixtures::assert_warning;

    #[test]
    fn notes_report_retained_space_and_its_cause() {
        let node = |name: &str, grace_period_bytes, blocked_bytes| NodeStatus {
            name: name.to_owned(),
            expired_space: Some(ExpiredDataUsage {
                grace_period_bytes,
                blocked_bytes,
                waits_for: vec!["node-3".to_owned()],
            }),
            ..NodeStatus::default()
        };
        let notes_of = |nodes| {
            notes(&ClusterStatus {
                node: "node-1".to_owned(),
                nodes,
                ..ClusterStatus::default()
            })
        };
        assert_eq!(notes_of(vec![node("node-1", 900, 900)]), []);
        let notes = notes_of(vec![
            node("node-1", 9 << 20, 0),
            node("node-2", 8 << 20, 148 << 20),
        ]);
        assert_warning(
            &notes[..1],
            WarningCode::ExpiredDataRetained,
            &["node-1"],
            &["9 MiB"],
        );
        assert_warning(
            &notes[1..],
            WarningCode::ExpiredDataBlocked,
            &["node-2"],
            &["148 MiB", "node-3"],
        );
    }
}
