//! Fault injection (`/v1/cluster/experiment`): stops nodes and partitions regions in `quorate dev`.

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;

use super::cluster::get;
use crate::http::gateway::{Gateway, discard};
use crate::http::problem::Problem;
use crate::http::request::{headers, json_body};
use crate::http::response::answers::ok_json;

pub(crate) const PATH: &str = "/v1/cluster/experiment";

/// Returns the experiment under way, or begins another one.
pub(crate) async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
) -> Result<Response, Problem> {
    let wanted = if parts.method == Method::PUT {
        let (document, _share) = gateway.read(parts, body).await?;
        headers::require_json(&parts.headers)?;
        let parsed = json_body::parse(document, |document| {
            serde_json::from_slice(document).map_err(|error| {
                let why = format!("The experiment cannot be read: {error}.");
                Problem::malformed(why)
            })
        });
        Some(parsed.await?)
    } else {
        discard(&parts.headers, body);
        get(parts, "GET, HEAD, PUT")?;
        None
    };
    Ok(ok_json(&gateway.backend.experiment(wanted).await?))
}
