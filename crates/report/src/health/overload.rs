//! Health checks of overloaded nodes.

use quorate_protocol::{OverloadStatus, ThrottledClient};

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// Returns the overload warnings for one node.
pub(super) fn warnings(overload: &OverloadStatus, node: &str) -> impl Iterator<Item = Warning> {
    let client = match &overload.busiest_credential {
        Some(name) => format!("Credential '{name}'"),
        None => "An anonymous or certificate-authenticated client".to_owned(),
    };
    let symptom = match overload.rejected {
        0 => overload
            .has_standing_queue
            .then(|| "requests are queueing".to_owned()),
        count => Some(format!("{count} requests rejected in the last 10 s")),
    };
    let overloaded = symptom.map(|symptom| {
        Warning::for_node(
            WarningCode::NodeOverloaded,
            node,
            format!(
                "{node} is overloaded: {symptom}. {client} accounts for {}% of the request load. \
                 Throttle this client or add nodes.",
                overload.busiest_percent
            ),
        )
        .with_cause(&client)
    });
    let overdue = overload.runs_deferred_work.then(|| {
        Warning::for_node(
            WarningCode::MaintenanceOverdue,
            node,
            format!(
                "Maintenance overdue on {node}: running deferred tasks such as garbage \
                 collection while overloaded. Add nodes to reduce the load."
            ),
        )
    });
    overloaded.into_iter().chain(overdue)
}

/// Returns notes about the clients that have reached a resource limit. Their severity is `info`,
/// so that no client can make `status --check` fail.
pub(crate) fn client_limit_notes(nodes: &[NodeOverview]) -> Vec<Warning> {
    let mut notes = Vec::new();
    for node in nodes {
        let clients = node
            .reported
            .iter()
            .flat_map(|reported| &reported.traffic.throttled_clients);
        notes.extend(clients.map(|client| client_limit_note(client, &node.name)));
    }
    notes
}

fn client_limit_note(offender: &ThrottledClient, node: &str) -> Warning {
    let times = match offender.count {
        1 => "once".to_owned(),
        count => format!("{count} times"),
    };
    Warning::for_node(
        WarningCode::ClientLimitReached,
        node,
        format!(
            "Client '{}' reached its limit of {} on {node} ({times}). Reduce its load or raise \
             the limit.",
            offender.client, offender.limit
        ),
    )
}
