//! Fault injection (`/v1/cluster/experiment`): stops nodes and partitions regions in `quorate dev`.

use axum::body::Body;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;

use crate::http::gateway::Gateway;
use crate::http::problem::Problem;
use crate::http::request::{headers, json_body};
use crate::http::response::render::ok_json;

/// Starts the fault injection experiment that the request body describes.
pub(crate) async fn put(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
) -> Result<HttpResponse, Problem> {
    let (document, _permit) = gateway.read_body(parts, body).await?;
    headers::require_json(&parts.headers)?;
    let parsed = json_body::parse(document, |document| {
        let json = json_body::parse_object(document, r#"{"stopped": ["node-2"]}"#)?;
        serde_json::from_value(json)
            .map_err(|error| Problem::malformed(format!("invalid experiment: {error}.")))
    });
    let experiment = parsed.await?;
    Ok(ok_json(
        &gateway.backend.experiment(Some(experiment)).await?,
    ))
}
