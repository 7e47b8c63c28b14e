//! Error reporting for topology commands when too few nodes are available.

use quorate_client::{Client, Error};
use quorate_protocol::{ApplyLayoutRequest, Rejection};
use quorate_report::down_nodes_hint;

use crate::failure::Failure;
use crate::hints::STATUS_HINT;

/// Converts an error from reading the staged changes. If the quorum is unavailable, the hint
/// suggests a command that works without staging.
pub(super) async fn staging_failure(client: &Client, error: Error) -> Failure {
    let facts = match &error {
        Error::Rejected {
            rejection: Rejection::Unavailable {
                needed, responded, ..
            },
            ..
        } => format!("{needed} replicas required, {responded} reachable"),
        Error::QuorumTimeout { timeout, .. } => timeout.to_string(),
        _ => return Failure::from_client_error(&error),
    };
    let hint = match (client.status().await, client.layouts().await) {
        (Ok(status), Ok(known)) => down_nodes_hint(&status, &known.live),
        _ => None,
    };
    Failure::new(format!(
        "quorum unavailable for the staged changes: {facts}\n{}",
        hint.as_deref().unwrap_or(STATUS_HINT)
    ))
}

/// Proposes the next layout, and returns its version.
pub(super) async fn apply_layout(
    client: &Client,
    apply: ApplyLayoutRequest,
) -> Result<u64, Failure> {
    let applied = client.apply_layout(apply).await;
    applied.map_err(|error| Failure::from_client_error(&error))
}
