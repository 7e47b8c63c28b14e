//! The responses with a problem document, one for each status.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use quorate_protocol::{Explanation, RegionReplicas};
use utoipa::openapi::schema::{Object, ObjectBuilder, Type};
use utoipa::openapi::{Content, HeaderBuilder, Ref, RefOr, Response, ResponseBuilder};
use utoipa::{IntoResponses, ToSchema};

use super::{FENCING_TOKEN, HEADERS, header};
use crate::http::problem::ProblemKind;

/// Declares a type for `responses(…)` of each operation, which stands for its problem documents.
macro_rules! problems {
    ($($name:ident: $($status:literal)*;)*) => {$(
        pub(super) struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                references(&[$($status),*])
            }
        }
    )*};
}

// All of them also get `INPUT_CHECKS`, and all except `GetReadiness` get `CLIENT_CHECKS`.
problems! {
    GetKey: 404 412 416 504 507;
    PutKey: 404 408 409 412 413 415 504 507;
    DeleteKey: 404 412 504;
    SetTtl: 404 504 507;
    ListKeys: 504;
    ExecuteBatch: 404 408 409 412 413 415 504 507;
    GetTypedValue: 404 412 504 507;
    ChangeTypedValue: 404 408 409 412 413 415 504 507;
    DeleteTypedValue: 404 412 504;
    AcquireLock: 404 409 413 423 504 507;
    UpdateLock: 404 409 504 507;
    ListBuckets: 504;
    GetBucket: 504;
    PutBucket: 404 408 409 412 413 415 504;
    DropBucket: 404 504;
    GetStatus: 504;
    GetPlan: 504;
    GetMetrics: 404;
    GetExperiment: 404;
    PutExperiment: 404 408 413 415;
    Repair: 504;
    GetReadiness: 503;
}

/// What went wrong, and what to do about it, as in RFC 9457. Only `type`, `title`, `status` and
/// `detail` are always present.
#[derive(ToSchema)]
#[schema(as = Problem)]
pub(super) struct ProblemDocument {
    /// The kind of problem.
    #[schema(schema_with = kinds)]
    r#type: String,
    /// The kind of problem, for people.
    title: String,
    /// The HTTP status.
    status: u16,
    /// What happened, and what to do.
    detail: String,
    /// After a write that timed out: whether it may take effect.
    #[schema(required = false)]
    may_have_written: bool,
    /// How many replicas the request needs.
    #[schema(required = false)]
    needed: u32,
    /// How many replicas are reachable, or have responded.
    #[schema(required = false)]
    responded: u32,
    /// Whether the time was up. If not, the quorum had become impossible.
    #[schema(required = false)]
    timed_out: bool,
    /// Why a quorum was missed: timed-out, node-lost, disks-full, bucket-dropped or rejected.
    #[schema(required = false)]
    cause: String,
    /// The regions where replicas are missing.
    #[schema(required = false)]
    regions: Vec<RegionReplicas>,
    /// The name of the lock's holder.
    #[schema(required = false)]
    holder: String,
    /// The query parameter that is wrong.
    #[schema(required = false)]
    parameter: String,
    /// The names that are valid instead.
    #[schema(required = false)]
    valid: Vec<String>,
    /// The valid name that was probably meant.
    #[schema(required = false)]
    nearest: String,
    /// The place in the body that is wrong.
    #[schema(required = false)]
    at: String,
    /// The size that exceeds `limit`, in bytes.
    #[schema(required = false)]
    size: u64,
    /// The number that exceeds `limit`.
    #[schema(required = false)]
    count: u64,
    /// In a batch: the operation that is wrong, counted from 0.
    #[schema(required = false)]
    index: u64,
    /// The limit that was exceeded.
    #[schema(required = false)]
    limit: u64,
    /// The version of the layout that the node has.
    #[schema(required = false)]
    layout_version: u64,
    /// How the request was handled, if the client asked for it.
    #[schema(required = false)]
    explain: Explanation,
}

fn kinds() -> Object {
    let urn = |kind: ProblemKind| format!("urn:quorate:problem:{}", kind.describe().1);
    ObjectBuilder::new()
        .schema_type(Type::String)
        .description(Some("The kind of problem."))
        .enum_values(Some(ProblemKind::ALL.iter().copied().map(urn)))
        .build()
}

/// The responses with these statuses.
pub(super) fn references(statuses: &[u16]) -> BTreeMap<String, RefOr<Response>> {
    let reference = |status: &u16| {
        let name = StatusCode::from_u16(*status).map_or_else(|_| status.to_string(), name);
        (status.to_string(), Ref::from_response_name(name).into())
    };
    statuses.iter().map(reference).collect()
}

/// The name of the component for a status, such as `BadRequest`.
fn name(status: StatusCode) -> String {
    status
        .canonical_reason()
        .unwrap_or_default()
        .replace(' ', "")
}

/// One response for each status. Its description lists the kinds of problems with this status.
pub(super) fn responses() -> BTreeMap<String, RefOr<Response>> {
    let mut kinds: BTreeMap<StatusCode, Vec<String>> = BTreeMap::new();
    for &kind in ProblemKind::ALL {
        // No operation lists these.
        if matches!(kind, ProblemKind::Internal | ProblemKind::MethodNotAllowed) {
            continue;
        }
        let (status, slug, title) = kind.describe();
        let text = format!("`{slug}`: {title}.");
        kinds.entry(status).or_default().push(text);
    }
    let response = |(status, kinds): (StatusCode, Vec<String>)| {
        let content = Content::new(Some(Ref::from_schema_name("Problem")));
        let mut response = ResponseBuilder::new()
            .description(kinds.join(" "))
            .content("application/problem+json", content)
            .build();
        for (name, ..) in HEADERS {
            if name != FENCING_TOKEN {
                response.headers.insert(name.to_owned(), header(name));
            }
        }
        let own: &[(&str, &str)] = match status {
            StatusCode::UNAUTHORIZED => &[("WWW-Authenticate", "`Bearer`")],
            StatusCode::NOT_FOUND => &[(
                "Quorate-Context",
                "`none` if the key has no value. A put with it replaces nothing.",
            )],
            StatusCode::RANGE_NOT_SATISFIABLE => &[
                ("Content-Range", "The size of the value."),
                ("ETag", "Identifies this value."),
                ("Quorate-Context", "Covers exactly this value."),
                ("Quorate-Expires", "When the value expires, if it does."),
            ],
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
            | StatusCode::INSUFFICIENT_STORAGE => {
                &[("Retry-After", "The seconds after which to try again.")]
            }
            _ => &[],
        };
        for (name, description) in own {
            let header = HeaderBuilder::new().description(Some(*description));
            response
                .headers
                .insert((*name).to_owned(), header.build().into());
        }
        (name(status), response.into())
    };
    kinds.into_iter().map(response).collect()
}
