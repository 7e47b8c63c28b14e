//! `GET /v1/buckets/B/ttl/K`: the remaining time to live of a key, in a bucket of any kind.

use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use quorate_protocol::{Get, KeyResponse, Request, format_timestamp};
use serde::Serialize;

use crate::http::gateway::Gateway;
use crate::http::problem::Problem;
use crate::http::request::key_path::{KeyPath, Target};
use crate::http::request::params::{self, Operation};
use crate::http::response::render;

/// When a key expires. A key with siblings lives as long as any of them.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RemainingTtl {
    /// The remaining time in milliseconds, by the cluster's clock. `null` without a TTL.
    #[cfg_attr(test, schema(required = true))]
    ttl_ms: Option<u64>,
    /// The expiry time in UTC. `null` without a TTL.
    #[cfg_attr(test, schema(required = true, format = DateTime))]
    expires: Option<String>,
}

pub(crate) async fn get(
    gateway: &Gateway,
    parts: &Parts,
    path: KeyPath<'_>,
) -> Result<HttpResponse, Problem> {
    let Target { bucket, key } = path.decode()?;
    let params = params::parse(Operation::GetTtl, parts.uri.query())?;
    let request = Request::Get(Get::new(bucket, key, params.options));
    let (response, _) = gateway.send_request(parts, &params, request).await?;
    let expires_ms = match render::extract_key_result(Operation::Get, response)? {
        KeyResponse::Found(content) => content.expires_ms(),
        _ => None,
    };
    let now_ms = gateway.backend.unix_time().as_millis() as u64;
    Ok(render::ok_json(&RemainingTtl {
        ttl_ms: expires_ms.map(|ms| ms.saturating_sub(now_ms)),
        expires: expires_ms.map(format_timestamp),
    }))
}
