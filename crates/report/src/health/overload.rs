//! Health checks of overloaded nodes.

use quorate_protocol::{Offender, Overload};

use crate::nodes::NodeOverview;

/// The warnings about the node with this name.
pub(super) fn warnings(overload: &Overload, node: &str) -> impl Iterator<Item = String> {
    let client = match &overload.busiest_credential {
        Some(name) => format!("The credential '{name}'"),
        None => "A client with a certificate or without a credential".to_owned(),
    };
    let symptom = match overload.refused {
        0 => overload
            .has_standing_queue
            .then(|| "its requests queue".to_owned()),
        count => Some(format!("it has refused {count} requests in the last 10 s")),
    };
    let sheds = symptom.map(|symptom| {
        format!(
            "{node} is overloaded: {symptom}. {client} takes {} % of its time for clients. \
             Slow this client down, or add nodes.",
            overload.busiest_percent
        )
    });
    let is_overdue = overload.runs_deferred_work.then(|| {
        format!(
            "{node} is overloaded, but runs garbage collection and other deferred work, \
             because this work has waited too long or a disk is short of room. Requests get \
             less time: add nodes."
        )
    });
    sheds.into_iter().chain(is_overdue)
}

/// Notes about the clients that have reached a limit. They are not warnings, because any client
/// could then fail `status --check`, and so block a rolling restart.
pub(crate) fn offenders(nodes: &[NodeOverview]) -> Vec<String> {
    let mut notes = Vec::new();
    for node in nodes {
        let all = node.reported.iter().flat_map(|one| &one.traffic.offenders);
        notes.extend(all.map(|offender| limit_reached(offender, &node.name)));
    }
    notes
}

fn limit_reached(offender: &Offender, node: &str) -> String {
    let times = match offender.count {
        1 => "once".to_owned(),
        count => format!("{count} times"),
    };
    format!(
        "{node}: client '{}' reached its limit of {} ({times}). Check this client.",
        offender.client, offender.limit
    )
}
