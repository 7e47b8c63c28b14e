//! The routes that need no token.

use super::{PATH, problems};

/// Liveness check
#[utoipa::path(
    get,
    path = "/healthz",
    security(),
    responses((status = 200, description = "The process is alive.", body = String)),
)]
pub(super) fn get_health() {}

/// Readiness check
///
/// A node is ready if it serves reads, reaches a majority of the machines in its region, and has a
/// working disk.
#[utoipa::path(
    get,
    path = "/readyz",
    security(),
    responses((status = 200, description = "Ready.", body = String), problems::GetReadiness),
)]
pub(super) fn get_readiness() {}

/// Get the OpenAPI document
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
