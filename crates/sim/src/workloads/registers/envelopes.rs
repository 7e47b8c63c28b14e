//! Unwraps and checks the explanation and the session state of a response.

use bytes::Bytes;
use quorate_protocol::{ReplicaTrace, Response};

use crate::clients::Client;
use crate::world::World;

/// Unwraps a response's explanation and checks that it matches the request. An explanation must be
/// present if and only if the client requested one and the request was accepted. Returns `None` if
/// the response cannot be decoded.
pub(crate) fn unwrap_explanation(
    world: &mut World,
    client: &Client,
    id: u64,
    response: Response,
) -> Option<Response> {
    let busy = client.busy.as_ref().filter(|op| op.id == id);
    let wants_explanation = client.explains;
    let key = busy.map(|op| op.key.clone());
    let Response::Explained(explained) = response else {
        let is_accepted = matches!(response, Response::Keys(_) | Response::InSession(_));
        if key.is_some() && wants_explanation && is_accepted {
            world.violations.push(format!(
                "operation {id} asked for an explanation and got none"
            ));
        }
        return Some(response);
    };
    let (response, explanation) = match explained.open() {
        Ok(opened) => opened,
        Err(error) => {
            world.violations.push(format!("operation {id}: {error}"));
            return None;
        }
    };
    if let Some(key) = key {
        let replicas: Vec<String> = world
            .cluster
            .replicas_of_key(&key)
            .into_iter()
            .map(|replica| format!("node-{replica}"))
            .collect();
        // Fallbacks are listed after all primaries.
        let primaries = explanation
            .replicas
            .iter()
            .take_while(|r| r.fallback_for.is_none());
        let named: Vec<&String> = primaries.map(|r| &r.node).collect();
        let others = &explanation.replicas[named.len()..];
        let is_fallback = |r: &ReplicaTrace| {
            let stands_for = |p: &String| replicas.contains(p);
            !replicas.contains(&r.node) && r.fallback_for.as_ref().is_some_and(stands_for)
        };
        // While the layout changes, the replicas of both layouts are listed, in an order that
        // the simulator does not know.
        let layout_changes = world.profile.changes;
        // An alteration may replace all replicas while the response is in flight.
        let keeps_some_replicas = layout_changes && !world.profile.alters_regions();
        if !wants_explanation
            || (keeps_some_replicas && replicas.iter().all(|r| !named.contains(&r)))
            || !layout_changes
                && (named != replicas.iter().collect::<Vec<_>>() || !others.iter().all(is_fallback))
            || !explanation
                .replicas
                .iter()
                .all(|replica| replica.steps.is_sorted_by_key(|step| step.at_us))
        {
            world.violations.push(format!(
                "operation {id} got an explanation that does not match it: {explanation:?}"
            ));
        }
    }
    Some(response)
}

/// Splits a response from its session state, which must be present if and only if the operation is
/// part of a session and succeeded. Returns `None` if the response cannot be decoded.
pub(crate) fn unwrap_session(
    world: &mut World,
    client: &Client,
    id: u64,
    response: Response,
) -> Option<(Response, Option<Bytes>)> {
    let busy = client.busy.as_ref().filter(|op| op.id == id);
    let (response, state) = match response {
        Response::InSession(session_data) => match session_data.open() {
            Ok((response, state)) => (response, Some(state)),
            Err(error) => {
                world.violations.push(format!("operation {id}: {error}"));
                return None;
            }
        },
        response => (response, None),
    };
    let is_expected = |session| {
        session && !matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_))
    };
    if busy.is_some_and(|op| is_expected(op.session.is_some()) != state.is_some()) {
        world.violations.push(format!(
            "operation {id}: session state is missing or unexpected: {state:?}"
        ));
    }
    Some((response, state))
}
