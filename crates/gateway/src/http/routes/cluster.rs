//! Cluster status routes: `/v1/cluster`, its subpaths, and `/metrics`.

use std::collections::BTreeMap;
use std::panic::resume_unwind;

use axum::http::header::{HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use quorate_protocol::{
    CLUSTER_BUCKET, ClusterStatus, Get, Header, KeyContent, KeyResponse, LIST_KEYS_MAX,
    ListRequest, NodeLayoutStatus, Options, Request, Response,
};
use quorate_report::{
    LayoutPlan, LayoutProgress, Overview, STAGED_PREFIX, StagedChange, Warning, WarningCode,
    apply_staged,
};
use quorate_ring::Layout;

use crate::http::gateway::Gateway;
use crate::http::node_set::{MetricsFormat, NodeSet};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::accept;
use crate::http::response::render::{ok, ok_json};
use crate::shared::access::RestrictedBackend;
use crate::shared::backend::parse_layout;

/// The media types by which scrapers recognise the formats.
const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const OPEN_METRICS: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");

/// Serves the metrics of the nodes at this address, in the format that the client accepts.
pub(crate) async fn metrics(
    backend: &RestrictedBackend,
    nodes: &dyn NodeSet,
    parts: &Parts,
) -> Result<HttpResponse, Problem> {
    backend.check_metrics()?;
    let (format, content_type) = if accept::wants_open_metrics(&parts.headers) {
        (MetricsFormat::OpenMetrics, OPEN_METRICS)
    } else {
        (MetricsFormat::Prometheus, PROMETHEUS)
    };
    let mut response = ok(content_type, nodes.metrics(format).await?);
    let accept = HeaderValue::from_static("accept");
    response.headers_mut().insert(VARY, accept);
    Ok(response)
}

/// Serves `/v1/cluster`: the nodes, their status, and current problems.
pub(crate) async fn get_overview(gateway: &Gateway) -> Result<HttpResponse, Problem> {
    let json = fetch_layout_json(gateway).await?;
    let status = fetch_status(gateway).await?;
    let mut overview = Overview::new(&status, &decode_layout(&json)?, 0);
    if overview.availability.is_none() {
        match fetch_layout_status(gateway).await {
            Ok(known) => overview.check_availability(&status, &known),
            Err(_) => overview.warnings.push(Warning::new(
                WarningCode::AvailabilityUnknown,
                "Availability unknown: failed to read layouts.",
            )),
        }
    }
    Ok(ok_json(&overview))
}

async fn fetch_layout_status(gateway: &Gateway) -> Result<Box<NodeLayoutStatus>, Problem> {
    match send_request(gateway, Request::Layouts).await {
        Response::Layouts(known) => Ok(known),
        other => Err(unexpected_response(other)),
    }
}

async fn fetch_status(gateway: &Gateway) -> Result<ClusterStatus, Problem> {
    match send_request(gateway, Request::Status).await {
        Response::Status(status) => Ok(status),
        other => Err(unexpected_response(other)),
    }
}

/// Serves the progress of the current layout change.
pub(crate) async fn get_layout_progress(gateway: &Gateway) -> Result<HttpResponse, Problem> {
    let known = fetch_layout_status(gateway).await?;
    let status = fetch_status(gateway).await?;
    Ok(ok_json(&LayoutProgress::new(&known, &status)))
}

/// Returns the staged layout changes and their effect.
pub(crate) async fn get_layout_plan(gateway: &Gateway) -> Result<HttpResponse, Problem> {
    let staged = staged_changes(gateway).await?;
    let plan = if staged.is_empty() {
        // The console polls this route, so avoid computing a layout when nothing is staged.
        LayoutPlan {
            version: fetch_layout(gateway).await?.version() + 1,
            ..LayoutPlan::default()
        }
    } else {
        let known = fetch_layout_status(gateway).await?;
        let status = fetch_status(gateway).await?;
        // Use a blocking task: computing a layout takes milliseconds, and this thread serves the
        // whole node.
        tokio::task::spawn_blocking(move || compute_plan(&known, &staged, &status))
            .await
            .unwrap_or_else(|error| resume_unwind(error.into_panic()))
            .map_err(|reason| Problem::new(ProblemKind::InvalidArgument, reason))?
    };
    Ok(ok_json(&plan))
}

fn compute_plan(
    known: &NodeLayoutStatus,
    staged: &BTreeMap<String, StagedChange>,
    status: &ClusterStatus,
) -> Result<LayoutPlan, String> {
    let current = known.live.newest();
    let apply = apply_staged(staged, current)?;
    let next = current
        .next_altered(apply.nodes, &apply.alterations)
        .map_err(|error| format!("staged changes produce an invalid layout: {error}."))?;
    Ok(LayoutPlan::new(known, &next, staged, status))
}

async fn staged_changes(gateway: &Gateway) -> Result<BTreeMap<String, StagedChange>, Problem> {
    let header = Header {
        is_admin: true,
        ..request_header(gateway)
    };
    let mut staged = BTreeMap::new();
    let mut after = None;
    loop {
        let list = Request::List(ListRequest {
            bucket: CLUSTER_BUCKET.to_owned(),
            prefix: STAGED_PREFIX.to_owned(),
            after,
            limit: LIST_KEYS_MAX,
            options: Options::default(),
            ..ListRequest::default()
        });
        let listing = match gateway.backend.call(header.clone(), list).await {
            Response::Listed(listing) => listing,
            other => return Err(unexpected_response(other)),
        };
        for key in listing.keys {
            let get = Request::Get(Get::new(CLUSTER_BUCKET, key.clone(), Options::default()));
            let response = gateway.backend.call(header.clone(), get).await;
            let siblings = match response.into_key_response() {
                Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => siblings,
                Ok(KeyResponse::Absent) => continue,
                Ok(other) => return Err(unexpected_response(other.into())),
                Err(other) => return Err(unexpected_response(other)),
            };
            let name = &key[STAGED_PREFIX.len()..];
            let mut changes: Vec<Option<StagedChange>> = siblings
                .iter()
                .map(|s| serde_json::from_slice(&s.value.data).ok())
                .collect();
            changes.dedup();
            let [Some(change)] = &changes[..] else {
                return Err(Problem::new(
                    ProblemKind::InvalidArgument,
                    format!(
                        "conflicting or unreadable staged changes for {name}; run `quorate \
                         cluster plan`."
                    ),
                ));
            };
            staged.insert(name.to_owned(), change.clone());
        }
        match listing.next {
            Some(next) => after = Some(next),
            None => return Ok(staged),
        }
    }
}

fn decode_layout(json: &[u8]) -> Result<Layout, Problem> {
    parse_layout(json).map_err(|reason| Problem::new(ProblemKind::Internal, reason))
}

/// Fetches and decodes the node's current layout.
pub(crate) async fn fetch_layout(gateway: &Gateway) -> Result<Layout, Problem> {
    decode_layout(&fetch_layout_json(gateway).await?)
}

/// Fetches the node's current layout as JSON.
pub(crate) async fn fetch_layout_json(gateway: &Gateway) -> Result<bytes::Bytes, Problem> {
    match send_request(gateway, Request::Describe).await {
        Response::Described(description) => Ok(description.layout),
        other => Err(unexpected_response(other)),
    }
}

async fn send_request(gateway: &Gateway, request: Request) -> Response {
    gateway.backend.call(request_header(gateway), request).await
}

fn request_header(gateway: &Gateway) -> Header {
    Header {
        trace: gateway.trace,
        ..Header::default()
    }
}

/// Converts a rejection, a quorum timeout or a response of the wrong type into a problem.
pub(crate) fn unexpected_response(response: Response) -> Problem {
    match response {
        Response::Rejected(rejection) => rejection.into(),
        Response::QuorumTimeout(timeout) => timeout.into(),
        other => {
            tracing::error!(response = other.name(), "unexpected backend response");
            Problem::new(
                ProblemKind::Internal,
                "internal error: unexpected backend response.",
            )
        }
    }
}
