//! The routes that need no token.

use super::{PATH, problems};

/// Check whether the process is alive
#[utoipa::path(
    get,
    path = "/healthz",
    security(),
    responses((status = 200, description = "It is.", body = String)),
)]
pub(super) fn get_health() {}

/// Check whether the node can serve requests
///
/// It can if it responds to reads, reaches a majority of the nodes in its region, and its disk
/// works.
#[utoipa::path(
    get,
    path = "/readyz",
    security(),
    responses((status = 200, description = "It can.", body = String), problems::GetReadiness),
)]
pub(super) fn get_readiness() {}

/// Get this document
#[utoipa::path(
    get,
    path = PATH,
    security(),
    responses((
        status = 200,
        description = "The OpenAPI document.",
        body = Object,
        content_type = "application/json",
    )),
)]
pub(super) fn get_openapi() {}
