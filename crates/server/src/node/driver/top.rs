//! Starts and ends the request samples of `quorate top`.

use std::time::{Duration, Instant};

use quorate_node::{Node, Output};
use quorate_protocol::{Rejection, Response, TOP_DURATION_MAX, TopRequest};

use crate::node::environment::Environment;
use crate::node::peers::table::PeerTable;
use crate::node::requests::{PendingRequests, Responder};
use crate::observe::top::Sample;

/// Starts a sample, whose request stays pending until it ends. Returns the output that rejects the
/// request otherwise.
pub(super) fn start_sample(
    env: &Environment<'_>,
    response_to: Responder,
    request: TopRequest,
    peers: &PeerTable,
    pending: &mut PendingRequests,
) -> Option<Output> {
    let link = match response_to {
        Responder::Client { connection, .. } => peers.get(connection),
        Responder::Frontend { .. } => None,
    };
    let caller = pending.add_uncounted(response_to);
    let duration = Duration::from_millis(request.duration_ms.into());
    let reason = match link.and_then(|link| link.credential.as_deref()) {
        None => "sampling requires a client certificate".to_owned(),
        Some(_) if duration > TOP_DURATION_MAX => {
            format!("sample duration too long: {duration:?}, limit {TOP_DURATION_MAX:?}")
        }
        Some(requester) => {
            let sample = Sample::new(caller, requester.to_owned(), Instant::now() + duration);
            if env.handle.sampler.try_start(sample) {
                let node = &env.config.name;
                tracing::info!(node, requester, ?duration, "sampling requests");
                return None;
            }
            "too many concurrent samples, possibly of interrupted commands; retry in a minute"
                .to_owned()
        }
    };
    let rejected = Response::Rejected(Rejection::InvalidArgument(reason));
    Some(Output::Response(caller, rejected))
}

/// Ends the samples whose time is up or whose client is gone. A stopping node ends all of them,
/// because they would delay its shutdown.
pub(super) fn end_samples(
    env: &Environment<'_>,
    now: Instant,
    is_stopping: bool,
    pending: &PendingRequests,
    node: &Node,
    outputs: &mut Vec<Output>,
) {
    let access = &env.handle.access;
    let ended = env
        .handle
        .sampler
        .remove(|sample| is_stopping || now >= sample.ends_at || !pending.contains(sample.caller));
    for sample in ended {
        let caller = sample.caller;
        if !pending.contains(caller) {
            continue;
        }
        // Apply the requester's current roles, which may have changed during the sample.
        let requester = sample.requester.clone();
        let response = if now < sample.ends_at {
            Response::Rejected(Rejection::Draining)
        } else if let Err(rejection) = access.check_metrics(&requester) {
            Response::Rejected(rejection)
        } else {
            Response::Top(Box::new(sample.finish(
                |bucket| access.client_may_read(&requester, bucket),
                |bucket, key| node.primary_names(bucket, key),
            )))
        };
        outputs.push(Output::Response(caller, response));
    }
}
