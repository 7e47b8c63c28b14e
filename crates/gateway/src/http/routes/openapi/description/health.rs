//! The routes that need no token.

use super::{PATH, problems};

/// Liveness check
#[utoipa::path(
    get,
    path = "/healthz",
    security(),
    responses(
        (status = 200, description = "Alive. At a machine address, no node hangs.", body = String),
        problems::Probe,
    ),
)]
pub(super) fn get_health() {}

/// Readiness check
///
/// A node is ready if it serves reads, reaches a majority of the machines in its region, and has a
/// working disk. A machine address is ready if any of its nodes is.
#[utoipa::path(
    get,
    path = "/readyz",
    params((
        "all" = Option<bool>,
        Query,
        description = "Checks every node of the process. The value may be omitted.",
    )),
    security(),
    responses((status = 200, description = "Ready.", body = String), problems::Probe),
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
