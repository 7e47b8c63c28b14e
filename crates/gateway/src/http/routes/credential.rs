//! `GET /v1/credential`: describes the client's own credential. This requires no role.

use axum::response::Response as HttpResponse;
use quorate_access::Role;
use serde_json::json;

use crate::http::problem::Problem;
use crate::http::response::render;
use crate::shared::access::RestrictedBackend;

/// Returns the credential's name and grant. A request that needed no token has all roles.
pub(crate) fn get(backend: &RestrictedBackend) -> Result<HttpResponse, Problem> {
    let document = match backend.credential()? {
        Some(credential) => json!({
            "name": credential.name,
            "roles": credential.grant.roles,
            "buckets": credential.grant.buckets,
        }),
        None => json!({ "roles": Role::ALL, "buckets": [] }),
    };
    Ok(render::ok_json(&document))
}
