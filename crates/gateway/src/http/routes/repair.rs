//! `POST /v1/cluster/repair`: runs anti-entropy on demand.
//!
//! With `?partition=P`, the gateway returns one JSON document after the partition's replicas have
//! compared their data. Without the parameter, it repairs all partitions sequentially and streams
//! one JSON line per partition, until the client disconnects. If a partition cannot be repaired
//! completely, `unfinished` lists the reasons, and the gateway continues with the next partition.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use futures_util::stream;
use quorate_protocol::{Header, RepairRequest, RepairSummary, Request, Response, TIMEOUT_MAX};
use serde::Serialize;

use super::cluster;
use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::response::render::{NDJSON, ok, ok_json};
use crate::shared::access::RestrictedBackend;

/// Repair result for one partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RepairedPartition {
    /// Partition number.
    partition: u16,
    #[serde(flatten)]
    result: RepairSummary,
}

/// Repairs one partition or all of them.
pub(crate) async fn handle_repair(
    gateway: &Gateway,
    parts: &Parts,
) -> Result<HttpResponse, Problem> {
    let backend = &gateway.backend;
    let header = Header {
        timeout_ms: TIMEOUT_MAX.as_millis() as u32,
        trace: gateway.trace,
        ..Header::default()
    };
    if let Some(partition) = parse_partition(parts.uri.query())? {
        let result = repair(backend, header, partition).await?;
        let line = RepairedPartition { partition, result };
        return Ok(ok_json(&line));
    }
    let layout = cluster::fetch_layout(gateway).await?;
    // The first partition is repaired before the response begins, so that a rejection gets an HTTP
    // status.
    let first = repair(backend, header.clone(), 0).await?;
    let state = (backend.clone(), 0, Some(first));
    let lines = stream::unfold(state, move |(backend, partition, result)| {
        let header = header.clone();
        let partitions = layout.partitions();
        async move {
            if partition >= partitions {
                return None;
            }
            let result = match result {
                Some(result) => result,
                None => match repair(&backend, header, partition).await {
                    Ok(result) => result,
                    Err(problem) => RepairSummary {
                        unfinished: vec![problem.detail().to_owned()],
                        ..RepairSummary::default()
                    },
                },
            };
            let line = Bytes::from(to_json(&RepairedPartition { partition, result }) + "\n");
            Some((Ok::<_, Infallible>(line), (backend, partition + 1, None)))
        }
    });
    Ok(ok(NDJSON, Body::from_stream(lines)))
}

/// The partition in the query, or `None` if the query is empty.
fn parse_partition(query: Option<&str>) -> Result<Option<u16>, Problem> {
    let query = query.unwrap_or_default();
    if query.is_empty() {
        return Ok(None);
    }
    let number = query.strip_prefix("partition=");
    match number.and_then(|number| number.parse().ok()) {
        Some(partition) => Ok(Some(partition)),
        None => Err(Problem::new(
            ProblemKind::BadParameter,
            "invalid query: expected partition=NUMBER, or no parameters to repair all partitions.",
        )),
    }
}

async fn repair(
    backend: &RestrictedBackend,
    header: Header,
    partition: u16,
) -> Result<RepairSummary, Problem> {
    let request = Request::Repair(RepairRequest { partition });
    match backend.call(header, request).await {
        Response::Repaired(result) => Ok(result),
        other => Err(cluster::unexpected_response(other)),
    }
}

fn to_json(line: &RepairedPartition) -> String {
    // Serialisation cannot fail: the result has only strings, numbers and lists.
    serde_json::to_string(line).unwrap_or_default()
}
