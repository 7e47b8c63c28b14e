//! Lock requests. The key's write owner executes them, and the gateway long-polls for waiters.

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_notify::Target as WatchTarget;
use quorate_protocol::{
    Action, KeyWrite, LOCK_LEASE_MS_DEFAULT, LockClient, LockOperation, LockOutcome, Rejection,
    Request, Response, Write,
};
use tokio::time::timeout;

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, Target};
use crate::http::request::params::{self, Operation, Params};
use crate::http::response::{fencing, render};

/// Acquires, renews or releases the lock in the path.
pub(crate) async fn handle_lock_request(
    gateway: &Gateway,
    parts: &Parts,
    operation: Operation,
    path: KeyPath<'_>,
) -> Result<HttpResponse, Problem> {
    let Target { bucket, key } = path.decode()?;
    let params = params::parse(operation, parts.uri.query())?;
    let Some(id) = &params.lock_id else {
        let detail = "missing parameter 'id'; use a new random id per acquisition.";
        return Err(Problem::new(ProblemKind::BadParameter, detail).with_member("parameter", "id"));
    };
    let action = Action::Lock(build_lock_operation(operation, id, &params)?);
    let request = Request::Write(Write::one(KeyWrite::new(&bucket, &key, action)));
    let (mut response, _) = gateway
        .send_request(parts, &params, request.clone())
        .await?;
    // If the lock is busy, wait once, for at most a third of the lease. A longer wait would use up
    // the lease, which the client measures from before it sent this request.
    if let Response::Lock(LockOutcome::Busy(busy)) = &response
        && params.wait_ms > 0
    {
        gateway.backend.check_reads(&bucket)?;
        let (mut watch, _account) = gateway.watch_lock(&bucket, WatchTarget::Key(key.clone()));
        let wait = Duration::from_millis(params.wait_ms.into());
        let has_advanced = tokio::select! {
            result = timeout(wait, watch.wait_for_lock(id, busy)) => result == Ok(true),
            () = gateway.wait_for_shutdown() => false,
        };
        // Retry the request, unless the queue has not advanced and the client's wait equals its
        // heartbeat interval. Such a client polls in a loop and retries by itself, so skipping the
        // retry halves its requests.
        if has_advanced || busy.retry_after_ms != params.wait_ms {
            response = gateway.send_request(parts, &params, request).await?.0;
        }
    }
    respond(operation, &key, response)
}

fn build_lock_operation(
    operation: Operation,
    id: &str,
    params: &Params,
) -> Result<LockOperation, Problem> {
    let id = id.to_owned();
    let operation = match operation {
        Operation::Renew => LockOperation::Renew(id),
        Operation::Release => LockOperation::Release(id),
        _ => LockOperation::Acquire {
            client: LockClient {
                // The holder name defaults to the lock id rather than the client's address, because
                // the name must be the same in all requests with that id, and the address may
                // change behind a load balancer.
                name: params.lock_name.as_ref().unwrap_or(&id).clone(),
                id,
                lease_ms: params.lease_ms.unwrap_or(LOCK_LEASE_MS_DEFAULT),
            },
            waits: params.wait_ms > 0,
        },
    };
    operation.validate().map_err(Rejection::Malformed)?;
    Ok(operation)
}

fn respond(operation: Operation, key: &str, response: Response) -> Result<HttpResponse, Problem> {
    let token = match response {
        Response::Lock(LockOutcome::Acquired { token }) => Some(token),
        Response::Lock(LockOutcome::Done) => None,
        Response::Lock(LockOutcome::Busy(busy)) => {
            let detail = format!("lock '{key}' is held by {}.", busy.holder);
            return Err(
                Problem::new(ProblemKind::Locked, detail).with_member("holder", busy.holder)
            );
        }
        Response::Lock(LockOutcome::NotHeld) => {
            let detail = format!("lock '{key}' is not held by the specified id.");
            return Err(Problem::new(ProblemKind::LockNotHeld, detail));
        }
        Response::QuorumTimeout(missed) => {
            let hint = "retry with the same id";
            return Err(Problem::quorum_timeout(missed, hint));
        }
        other => return Err(render::failure_to_problem(operation, other)),
    };
    let mut response = StatusCode::NO_CONTENT.into_response();
    fencing::attach(&mut response, token);
    Ok(response)
}
