//! The client's own credential.

use utoipa::ToSchema;

/// The credential of a request.
#[derive(ToSchema)]
struct Credential {
    /// The credential's name. Absent if the request has no token.
    #[schema(required = false)]
    name: String,
    /// The granted roles: `read`, `write`, `buckets`, `metrics` or `operator`. `write` includes
    /// `read`, and `operator` includes `metrics`.
    roles: Vec<String>,
    /// The buckets to which `read`, `write` and `buckets` apply. Each is a name, or a prefix
    /// followed by `*`. Empty means all buckets.
    buckets: Vec<String>,
}

/// Describe the client's credential
///
/// Requires no role. If the node needs no token, a request without one has all roles and no name.
#[utoipa::path(
    get,
    path = "/v1/credential",
    responses((status = 200, description = "The credential.", body = Credential)),
)]
pub(super) fn get_credential() {}
