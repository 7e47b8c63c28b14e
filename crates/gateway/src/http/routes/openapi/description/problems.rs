//! The error responses (problem documents), one per status.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use quorate_protocol::{Explanation, RegionReplicas};
use utoipa::openapi::schema::{Object, ObjectBuilder, Type};
use utoipa::openapi::{Content, HeaderBuilder, Ref, RefOr, Response, ResponseBuilder};
use utoipa::{IntoResponses, ToSchema};

use super::{FENCING_TOKEN, HEADERS, header_reference};
use crate::http::problem::ProblemKind;

/// Declares one type per operation, which lists its error statuses for utoipa's `responses(…)`.
macro_rules! problems {
    ($($name:ident: $($status:literal)*;)*) => {$(
        pub(super) struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                error_response_references(&[$($status),*])
            }
        }
    )*};
}

// Every operation also gets the statuses in `INPUT_CHECKS`, and all except `Probe` get those
// in `CLIENT_CHECKS`.
problems! {
    GetKey: 404 412 416 504 507;
    PutKey: 404 408 409 412 413 415 504 507;
    DeleteKey: 404 412 504;
    SetTtl: 404 504 507;
    GetTtl: 404 504;
    ListKeys: 404 504;
    DeletePrefix: 404 504 507;
    ExecuteBatch: 404 408 409 412 413 415 504 507;
    GetTypedValue: 404 412 504 507;
    ChangeTypedValue: 404 408 409 412 413 415 504 507;
    DeleteTypedValue: 404 412 504;
    AcquireLock: 404 409 413 423 504 507;
    UpdateLock: 404 409 504 507;
    ListBuckets: 504;
    GetBucket: 404 504;
    PutBucket: 404 408 409 412 413 415 504;
    DropBucket: 404 504;
    GetStatus: 504;
    GetPlan: 504;
    GetMetrics: 404;
    GetExperiment: 404;
    PutExperiment: 404 408 413 415;
    Repair: 504;
    Probe: 503;
}

/// Problem details (RFC 9457). Only `type`, `title`, `status` and `detail` are always present.
#[derive(ToSchema)]
#[schema(as = Problem)]
pub(super) struct ProblemDocument {
    /// Problem type.
    #[schema(schema_with = problem_type_schema)]
    r#type: String,
    /// Human-readable summary of the problem type.
    title: String,
    /// The HTTP status.
    status: u16,
    /// Human-readable error message.
    detail: String,
    /// For a timed-out write: true if the outcome is unknown and the write may still take effect.
    #[schema(required = false)]
    may_have_written: bool,
    /// Number of replicas required.
    #[schema(required = false)]
    needed: u32,
    /// Number of replicas that were reachable or responded.
    #[schema(required = false)]
    responded: u32,
    /// True if the deadline expired; false if the quorum became unreachable before that.
    #[schema(required = false)]
    timed_out: bool,
    /// Why the quorum was not met: timed-out, node-lost, disks-full, bucket-dropped or rejected.
    #[schema(required = false)]
    cause: String,
    /// The regions where replicas are missing.
    #[schema(required = false)]
    regions: Vec<RegionReplicas>,
    /// Name of the lock holder.
    #[schema(required = false)]
    holder: String,
    /// The invalid query parameter.
    #[schema(required = false)]
    parameter: String,
    /// Valid alternatives.
    #[schema(required = false)]
    valid: Vec<String>,
    /// The closest valid name.
    #[schema(required = false)]
    nearest: String,
    /// Path to the invalid field in the request body.
    #[schema(required = false)]
    at: String,
    /// The size that exceeds `limit`, in bytes.
    #[schema(required = false)]
    size: u64,
    /// The count that exceeds `limit`.
    #[schema(required = false)]
    count: u64,
    /// Zero-based index of the invalid batch operation.
    #[schema(required = false)]
    index: u64,
    /// The limit that was exceeded.
    #[schema(required = false)]
    limit: u64,
    /// The node's layout version.
    #[schema(required = false)]
    layout_version: u64,
    /// Execution trace, if requested.
    #[schema(required = false)]
    explain: Explanation,
}

fn problem_type_schema() -> Object {
    let urns = ProblemKind::ALL
        .iter()
        .map(|kind| format!("urn:quorate:problem:{}", kind.status_slug_and_title().1));
    ObjectBuilder::new()
        .schema_type(Type::String)
        .description(Some("Problem type."))
        .enum_values(Some(urns))
        .build()
}

/// Returns references to the shared error responses with these statuses.
pub(super) fn error_response_references(statuses: &[u16]) -> BTreeMap<String, RefOr<Response>> {
    statuses
        .iter()
        .map(|status| {
            let name =
                StatusCode::from_u16(*status).map_or_else(|_| status.to_string(), component_name);
            (status.to_string(), Ref::from_response_name(name).into())
        })
        .collect()
}

/// The name of the component for a status, such as `BadRequest`.
fn component_name(status: StatusCode) -> String {
    status
        .canonical_reason()
        .unwrap_or_default()
        .replace(' ', "")
}

/// Builds one response per status, whose description lists the problem kinds with that status.
pub(super) fn responses() -> BTreeMap<String, RefOr<Response>> {
    let mut kinds: BTreeMap<StatusCode, Vec<String>> = BTreeMap::new();
    for &kind in ProblemKind::ALL {
        // Skip these two problem kinds, because no operation documents their statuses.
        if matches!(kind, ProblemKind::Internal | ProblemKind::MethodNotAllowed) {
            continue;
        }
        let (status, slug, title) = kind.status_slug_and_title();
        let text = format!("`{slug}`: {title}.");
        kinds.entry(status).or_default().push(text);
    }
    let mut responses = BTreeMap::new();
    for (status, kinds) in kinds {
        let content = Content::new(Some(Ref::from_schema_name("Problem")));
        let mut response = ResponseBuilder::new()
            .description(kinds.join(" "))
            .content("application/problem+json", content)
            .build();
        for (name, ..) in HEADERS {
            if name != FENCING_TOKEN {
                response
                    .headers
                    .insert(name.to_owned(), header_reference(name));
            }
        }
        let status_headers: &[(&str, &str)] = match status {
            StatusCode::UNAUTHORIZED => &[("WWW-Authenticate", "`Bearer`")],
            StatusCode::NOT_FOUND => &[(
                "Quorate-Context",
                "Empty causal context (`none`), returned if the key was not found.",
            )],
            StatusCode::RANGE_NOT_SATISFIABLE => &[
                ("Content-Range", "Total value size."),
                ("ETag", "Entity tag of the value."),
                ("Quorate-Context", "Causal context of this value."),
                ("Quorate-Expires", "Expiry time, if the value has a TTL."),
            ],
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
            | StatusCode::INSUFFICIENT_STORAGE => {
                &[("Retry-After", "Seconds to wait before retrying.")]
            }
            _ => &[],
        };
        for (name, description) in status_headers {
            let header = HeaderBuilder::new().description(Some(*description));
            response
                .headers
                .insert((*name).to_owned(), header.build().into());
        }
        responses.insert(component_name(status), response.into());
    }
    responses
}
