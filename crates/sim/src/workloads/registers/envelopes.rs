//! Unwraps and checks the explanation and the session state of a response.

use bytes::Bytes;
use quorate_protocol::{ReplicaTrace, Response};

use crate::clients::Client;
use crate::world::World;

/// Removes the explanation from a response and checks it. There must be an explanation exactly
/// if the client asked for one and the request was accepted. It must match the request. Returns
/// `None` if the response cannot be decoded.
pub(crate) fn open_explanation(
    world: &mut World,
    client: &Client,
    id: u64,
    response: Response,
) -> Option<Response> {
    let busy = client.busy.as_ref().filter(|op| op.id == id);
    let (wants_explanation, key) = (client.explains, busy.map(|op| op.key.clone()));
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
        Err(why) => {
            world.violations.push(format!("operation {id}: {why}"));
            return None;
        }
    };
    if let Some(key) = key {
        let replicas: Vec<String> = world
            .cluster
            .replicas_of(&key)
            .into_iter()
            .map(|replica| format!("node-{replica}"))
            .collect();
        // Fallbacks are listed after all primaries.
        let primaries = explanation.replicas.iter();
        let primaries = primaries.take_while(|r| r.fallback_for.is_none());
        let named: Vec<&String> = primaries.map(|r| &r.node).collect();
        let others = &explanation.replicas[named.len()..];
        let is_fallback = |r: &ReplicaTrace| {
            let stands_for = |p: &String| replicas.contains(p);
            !replicas.contains(&r.node) && r.fallback_for.as_ref().is_some_and(stands_for)
        };
        let is_in_order = |r: &ReplicaTrace| r.steps.is_sorted_by_key(|s| s.at_us);
        // While the layout changes, the replicas of both layouts are listed, in an order that
        // the simulator does not know.
        let layout_changes = world.profile.changes;
        // An alteration may replace all replicas while the response is on its way.
        let some_stay = layout_changes && !world.profile.alters_regions();
        if !wants_explanation
            || (some_stay && replicas.iter().all(|r| !named.contains(&r)))
            || !layout_changes
                && (named != replicas.iter().collect::<Vec<_>>() || !others.iter().all(is_fallback))
            || !explanation.replicas.iter().all(is_in_order)
        {
            world.violations.push(format!(
                "operation {id} got an explanation that does not match it: {explanation:?}"
            ));
        }
    }
    Some(response)
}

/// Separates a response from its session state. There must be session state exactly if the
/// operation is part of a session and succeeded. Returns `None` if the response cannot be
/// decoded.
pub(crate) fn open_session(
    world: &mut World,
    client: &Client,
    id: u64,
    response: Response,
) -> Option<(Response, Option<Bytes>)> {
    let busy = client.busy.as_ref().filter(|op| op.id == id);
    let (response, state) = match response {
        Response::InSession(session_data) => match session_data.open() {
            Ok((response, state)) => (response, Some(state)),
            Err(why) => {
                world.violations.push(format!("operation {id}: {why}"));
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
