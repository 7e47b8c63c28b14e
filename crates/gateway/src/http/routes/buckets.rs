//! Manages buckets over HTTP. Their properties are JSON documents.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response as HttpResponse;
use quorate_protocol::{
    BUCKET_BYTES_MAX, BucketAction, BucketDocument, BucketRequest, Condition, Header,
    MissingResource, PROPERTIES, PropertyChanges, Rejection, Request, Response,
};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::decode_segment;
use crate::http::request::{body, conditions, headers, json_body, params};
use crate::http::response::render::{JSON, empty, ok};
use crate::shared::limits::Limits;

const PREFIX: &str = "/v1/buckets";
/// The maximum size of a bucket properties document, in bytes.
const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// The resource that a bucket path refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BucketPath<'a> {
    /// All buckets that were created or written to.
    All,
    /// One bucket. Its name is still percent-encoded.
    One(&'a str),
}

impl<'a> BucketPath<'a> {
    /// Parses a raw path. Returns `None` if it is not a bucket path.
    pub(crate) fn split(path: &'a str) -> Option<Self> {
        match path.strip_prefix(PREFIX)? {
            "" => Some(BucketPath::All),
            rest => match rest.strip_prefix('/')? {
                name if name.contains('/') => None,
                name => Some(BucketPath::One(name)),
            },
        }
    }
}

/// Lists the buckets.
pub(crate) async fn list(gateway: &Gateway) -> Result<HttpResponse, Problem> {
    send_request(gateway, Request::Buckets).await
}

/// Returns the properties of the bucket in the path.
pub(crate) async fn get(gateway: &Gateway, name: &str) -> Result<HttpResponse, Problem> {
    let bucket = decode_bucket_name(name)?;
    let action = BucketAction::Show;
    send_request(gateway, Request::Bucket(BucketRequest { bucket, action })).await
}

/// Creates the bucket in the path, or changes its properties.
pub(crate) async fn put(
    gateway: &Gateway,
    parts: &Parts,
    name: &str,
    mut body: Body,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_bucket_name(name)?;
    let to_action = select_bucket_action(&parts.headers)?;
    let skip_unreachable_regions = skips_unreachable_regions(parts)?;
    let limits = Limits {
        value_bytes_max: DOCUMENT_BYTES_MAX,
        ..gateway.limits.clone()
    };
    let (document, _) =
        body::read(&parts.headers, &mut body, &limits, gateway.body_permit()).await?;
    if !document.is_empty() {
        headers::require_json(&parts.headers)?;
    }
    let action = to_action(PropertyChanges {
        skip_unreachable_regions,
        ..parse_property_changes(&document)?
    });
    let request = Request::Bucket(BucketRequest { bucket, action });
    send_request(gateway, request).await
}

/// Drops the bucket in the path.
pub(crate) async fn delete(
    gateway: &Gateway,
    parts: &Parts,
    name: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_bucket_name(name)?;
    let action = BucketAction::Drop;
    let confirmation = params::parse_single(parts.uri.query(), &["confirm"])?;
    if confirmation.as_ref() != Some(&bucket) {
        return Err(Problem::new(
            ProblemKind::BadParameter,
            "confirmation required: dropping a bucket deletes all its data; pass the bucket \
             name as ?confirm=NAME.",
        )
        .with_member("parameter", "confirm"));
    }
    send_request(gateway, Request::Bucket(BucketRequest { bucket, action })).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

fn skips_unreachable_regions(parts: &Parts) -> Result<bool, Problem> {
    const NAME: &str = "skip_unreachable_regions";
    let Some(value) = params::parse_single(parts.uri.query(), &[NAME])? else {
        return Ok(false);
    };
    value.parse().map_err(|_| {
        let detail = format!("invalid parameter '{NAME}': expected true or false.");
        Problem::new(ProblemKind::BadParameter, detail).with_member("parameter", NAME)
    })
}

fn decode_bucket_name(name: &str) -> Result<String, Problem> {
    decode_segment("bucket name", name, BUCKET_BYTES_MAX)
}

async fn send_request(gateway: &Gateway, request: Request) -> Result<HttpResponse, Problem> {
    let header = Header {
        trace: gateway.trace,
        ..Header::default()
    };
    let is_read = !request.is_write();
    match gateway.backend.call(header, request).await {
        // A node describes every name, and uses the defaults for a missing bucket.
        Response::Bucket(bucket) if is_read && !bucket.exists() => {
            Err(Rejection::NotFound(MissingResource::UnknownBucket(bucket.name)).into())
        }
        Response::Bucket(bucket) => Ok(build_json_response(&BucketDocument::from(&*bucket))),
        Response::Buckets(buckets) => {
            let all: Vec<BucketDocument<'_>> = buckets.iter().map(BucketDocument::from).collect();
            Ok(build_json_response(&json!({ "buckets": all })))
        }
        Response::Rejected(rejection) => Err(rejection.into()),
        Response::QuorumTimeout(timeout) => Err(timeout.into()),
        other => Err(Problem::new(
            ProblemKind::Internal,
            format!(
                "internal error: unexpected backend response ({}).",
                other.name()
            ),
        )),
    }
}

/// Selects the bucket action from the conditional headers. `If-None-Match: *` only creates the
/// bucket, and `If-Match: *` only updates it. A request without a condition creates or updates it.
fn select_bucket_action(
    headers: &HeaderMap,
) -> Result<fn(PropertyChanges) -> BucketAction, Problem> {
    match conditions::from_headers(headers) {
        Ok(None) => Ok(BucketAction::Set),
        Ok(Some(Condition::Absent)) => Ok(BucketAction::Create),
        Ok(Some(Condition::Present)) => Ok(BucketAction::Update),
        _ => Err(Problem::malformed(
            "ETags are not supported for buckets; use If-None-Match: * (create only) or \
             If-Match: * (update only).",
        )),
    }
}

/// Parses a document such as `{"n": 3, "w": "all", "regions": ["eu", "us"]}`.
fn parse_property_changes(document: &[u8]) -> Result<PropertyChanges, Problem> {
    let invalid_properties = |reason: String| {
        Problem::new(ProblemKind::BadProperties, format!("{reason}."))
            .with_member("valid", PROPERTIES.to_vec())
    };
    let mut changes = PropertyChanges::default();
    if document.is_empty() {
        return Ok(changes);
    }
    let fields = json_body::parse_object(document, r#"{"w": "all"}"#)
        .map_err(|problem| invalid_properties(problem.detail().trim_end_matches('.').to_owned()))?;
    for (name, value) in fields.as_object().into_iter().flatten() {
        let text = match value {
            Json::String(text) => text.clone(),
            Json::Number(number) => number.to_string(),
            Json::Bool(flag) => flag.to_string(),
            Json::Array(items) if name == "regions" && items.iter().all(Json::is_string) => {
                let names: Vec<&str> = items.iter().filter_map(Json::as_str).collect();
                names.join(",")
            }
            _ => {
                return Err(invalid_properties(format!(
                    "invalid value for {name}: {value}"
                )));
            }
        };
        changes.set(name, &text).map_err(invalid_properties)?;
    }
    Ok(changes)
}

fn build_json_response(document: &impl Serialize) -> HttpResponse {
    // Serialisation cannot fail: the document has only strings and numbers.
    let mut bytes = serde_json::to_vec(document).unwrap_or_default();
    bytes.push(b'\n');
    ok(JSON, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_protocol::{ExpirySpec, Quorum};

    #[test]
    fn bucket_paths_are_recognised() {
        assert_eq!(BucketPath::split("/v1/buckets"), Some(BucketPath::All));
        assert_eq!(
            BucketPath::split("/v1/buckets/a%2Fb"),
            Some(BucketPath::One("a%2Fb"))
        );
        assert_eq!(BucketPath::split("/v1/buckets/"), Some(BucketPath::One("")));
        for other in [
            "/v1/bucket",
            "/v1/bucketsx",
            "/v1/buckets/b/",
            "/v1/buckets/b/keys",
        ] {
            assert_eq!(BucketPath::split(other), None, "{other}");
        }
    }

    #[test]
    fn property_documents_are_validated() {
        let read = parse_property_changes(
            br#"{"n": 3, "w": "all", "r": 1, "sloppy": false, "regions": ["eu", "us"]}"#,
        )
        .unwrap();
        assert_eq!(
            (read.n, read.w, read.r),
            (Some(3), Some(Quorum::All), Some(Quorum::Count(1)))
        );
        assert_eq!(read.sloppy, Some(false));
        assert_eq!(read.regions, Some(vec!["eu".to_owned(), "us".to_owned()]));
        let named = parse_property_changes(br#"{"keyspace": "shop"}"#).unwrap();
        assert_eq!(named.keyspace.as_deref(), Some("shop"));
        let ttl = |document: &[u8]| parse_property_changes(document).unwrap().ttl;
        assert_eq!(ttl(br#"{"ttl": "1h"}"#), Some(ExpirySpec::Ms(3_600_000)));
        assert_eq!(ttl(br#"{"ttl": 60}"#), Some(ExpirySpec::Ms(60_000)));
        assert_eq!(ttl(br#"{"ttl": "none"}"#), Some(ExpirySpec::Unlimited));
        assert_eq!(
            parse_property_changes(b"").unwrap(),
            PropertyChanges::default()
        );
        for (bad, kind) in [
            (&b"[]"[..], ProblemKind::BadProperties),
            (b"{", ProblemKind::BadProperties),
            (br#"{"N": 3}"#, ProblemKind::BadProperties),
            (br#"{"n": 0}"#, ProblemKind::BadProperties),
            (br#"{"n": true}"#, ProblemKind::BadProperties),
            (br#"{"w": "most"}"#, ProblemKind::BadProperties),
            (br#"{"sloppy": "maybe"}"#, ProblemKind::BadProperties),
            (br#"{"kind": "sets"}"#, ProblemKind::BadProperties),
            (br#"{"ttl": "999ms"}"#, ProblemKind::BadProperties),
            (br#"{"ttl": 0.5}"#, ProblemKind::BadProperties),
        ] {
            let rejected = parse_property_changes(bad).unwrap_err();
            assert_eq!(rejected.kind(), kind, "{}", String::from_utf8_lossy(bad));
        }
    }
}
