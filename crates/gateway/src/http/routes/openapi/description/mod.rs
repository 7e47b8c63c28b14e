//! Describes the HTTP API, for the OpenAPI document.
//!
//! The gateway has its own routing table (`table`) instead of axum's, because keys may contain any
//! character. Each operation is therefore described by an empty function with `#[utoipa::path]`, in
//! the module for its topic: [`keys`], [`batch`], [`typed`], [`locks`], [`buckets`], [`cluster`],
//! [`credential`] or [`health`]. The function name becomes the method name in generated clients.
//!
//! When you change the API, update the description too:
//!
//! - A new route: write such a function, and add it to `paths` of [`Api`].
//! - A new status: add it to the `responses` of each operation that returns it. If it has a problem
//!   document, add it to the list of the operation in [`problems`], or to [`CLIENT_CHECKS`] if any
//!   route can return it.
//! - A new query parameter: describe it in [`parameters`], which the compiler enforces.
//!
//! Then `QUORATE_UPDATE_DOCS=1 cargo test -p quorate-gateway the_documentation` writes the document
//! and its Markdown rendering to `docs/reference`. The API tests validate every response against
//! the document.
#![expect(dead_code, reason = "these functions and types only describe the API")]

mod batch;
mod buckets;
mod cluster;
mod credential;
mod health;
mod keys;
mod locks;
mod parameters;
mod problems;
mod reference;
mod typed;

use std::collections::BTreeMap;

use utoipa::openapi::path::{Operation, Parameter, PathItem};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Header, HeaderBuilder, Ref, RefOr};
use utoipa::{Modify, OpenApi};

use super::PATH;

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/");

/// The error statuses that any authenticated operation can return.
const CLIENT_CHECKS: [u16; 5] = [401, 403, 421, 429, 503];

/// The error statuses that any operation can return for unsupported input.
const INPUT_CHECKS: [u16; 2] = [400, 422];

/// The only one of [`HEADERS`] that never appears in error responses.
const FENCING_TOKEN: &str = "Quorate-Fencing-Token";

/// The common response headers, as (name, parameter, description). If a parameter is given, only
/// operations that accept it return the header.
const HEADERS: [(&str, Option<&str>, &str); 5] = [
    (
        "Quorate-Request-Id",
        None,
        "Request ID for correlation with node logs.",
    ),
    (
        "Quorate-Session",
        Some("Quorate-Session"),
        "Updated session token for the next request on the same key.",
    ),
    (
        "Quorate-Explain",
        Some("explain"),
        "Execution trace as JSON, truncated to fit the header.",
    ),
    (
        "Quorate-Degraded",
        Some("degraded"),
        "`one` if the response came from a single replica.",
    ),
    (
        FENCING_TOKEN,
        // Use `degraded` to select the single-key operations: they all accept this parameter, and
        // listings do not.
        Some("degraded"),
        "Fencing token for a write to a linearizable bucket. Strictly increasing per key.",
    ),
];

const DESCRIPTION: &str = "Any node can serve any request.\n\n- Errors are problem documents (RFC \
    9457) with a stable, machine-readable `type`.\n- Status `500` indicates a bug in Quorate and \
    is not listed per operation.\n- Unsupported input is rejected, never ignored. This applies to \
     parameters, bodies, fields,\n  conditions, ranges and all `Quorate-…` headers. `null` and \
     duplicate inputs are also rejected.\n- Clients can supply their own `Quorate-Request-Id`, \
     which the response echoes. Nodes also\n  accept `traceparent` (W3C Trace Context).\n- \
     Quorums, `sloppy` and `ttl` default to the bucket properties.\n- Every `GET` route also \
     supports `HEAD`.\n- `explain` and the routes under `/v1/cluster` are unstable, except for \
     warning codes.";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        description = DESCRIPTION,
        // openapi-generator requires the license's SPDX identifier.
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    paths(
        keys::get_key,
        keys::put_key,
        keys::delete_key,
        keys::set_ttl,
        keys::get_ttl,
        keys::list_keys,
        keys::count_keys,
        keys::delete_prefix,
        batch::execute_batch,
        typed::get_typed_value,
        typed::change_typed_value,
        typed::delete_typed_value,
        locks::acquire_lock,
        locks::renew_lock,
        locks::release_lock,
        buckets::list_buckets,
        buckets::get_bucket,
        buckets::put_bucket,
        buckets::drop_bucket,
        credential::get_credential,
        cluster::get_cluster,
        cluster::get_layout,
        cluster::get_layout_plan,
        cluster::get_layout_progress,
        cluster::get_experiment,
        cluster::put_experiment,
        cluster::repair,
        cluster::get_metrics,
        health::get_health,
        health::get_readiness,
        health::get_openapi,
    ),
    components(schemas(
        problems::ProblemDocument,
        quorate_protocol::Quorum,
        quorate_protocol::OptionalQuorum,
        // These types are part of a node's status. utoipa cannot discover them, because the status
        // schema is not derived.
        quorate_protocol::CertificateValidity,
        quorate_protocol::MaintenanceStatus,
        quorate_protocol::PendingHints,
        quorate_protocol::BackupStatus,
        quorate_protocol::LargestPartitionStats,
        quorate_protocol::NonExpiringKeyStats,
        quorate_protocol::LargestGroupStats,
        quorate_protocol::SlowRequestReport,
        quorate_protocol::TrafficStats,
        quorate_protocol::RedisTraffic,
        quorate_protocol::ThrottledClient,
        quorate_protocol::OverloadStatus,
        quorate_protocol::RedisRejection,
    )),
    tags(
        (name = "keys", description = "Keys and values"),
        (name = "typed", description = "Counters, sets and maps"),
        (name = "locks", description = "Locks"),
        (name = "buckets", description = "Buckets"),
        (name = "credential", description = "Credentials"),
        (name = "cluster", description = "Cluster"),
        (name = "health", description = "Health checks and OpenAPI"),
    ),
    // A node that needs no token accepts requests without one.
    security((), ("token" = [])),
    modifiers(&CommonFieldsModifier),
)]
struct Api;

/// With `QUORATE_UPDATE_DOCS=1` this test rewrites the document and its pages.
#[test]
fn the_documentation_is_current() {
    let document = Api::openapi().to_pretty_json().unwrap() + "\n";
    let pages = reference::render(&serde_json::from_str(&document).unwrap());
    for (name, current) in pages.into_iter().chain([("openapi.json", document)]) {
        let file = format!("{DOCS}{name}");
        if std::env::var_os("QUORATE_UPDATE_DOCS").is_some() {
            std::fs::write(&file, &current).unwrap();
        }
        let committed = std::fs::read_to_string(&file).unwrap_or_default();
        assert!(
            committed == current,
            "docs/reference/{name} is out of date: QUORATE_UPDATE_DOCS=1 cargo test -p \
             quorate-gateway the_documentation"
        );
    }
}

#[test]
fn all_schemas_are_defined() {
    let document = serde_json::to_value(Api::openapi()).unwrap();
    let text = document.to_string();
    for reference in text.split("\"#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(
            document["components"]["schemas"][name].is_object(),
            "{name}"
        );
    }
}

/// Adds the responses, headers and security scheme that all operations share.
struct CommonFieldsModifier;

impl Modify for CommonFieldsModifier {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let components = api.components.get_or_insert_default();
        let token = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        components
            .security_schemes
            .insert("token".to_owned(), token.into());
        components.responses = problems::responses();
        for (name, _, description) in HEADERS {
            let header = HeaderBuilder::from(Header::default()).description(Some(description));
            components
                .headers
                .insert(name.to_owned(), header.build().into());
        }
        for item in api.paths.paths.values_mut() {
            for operation in operations(item) {
                add_common_responses(operation);
            }
            item.head = item.get.as_ref().map(derive_head_operation);
        }
        components.parameters = extract_shared_parameters(api.paths.paths.values_mut());
    }
}

fn operations(item: &mut PathItem) -> impl Iterator<Item = &mut Operation> {
    let all = [
        &mut item.get,
        &mut item.head,
        &mut item.put,
        &mut item.post,
        &mut item.delete,
    ];
    all.into_iter().flatten()
}

/// Adds the common error responses, and the response headers that the operation's parameters
/// enable.
fn add_common_responses(operation: &mut Operation) {
    let responses = &mut operation.responses.responses;
    responses.extend(problems::error_response_references(&INPUT_CHECKS));
    // Add the authentication errors unless the operation is public. Only public operations set
    // `security` (to an empty list).
    if operation.security.is_none() {
        responses.extend(problems::error_response_references(&CLIENT_CHECKS));
    }
    let parameter_names: Vec<&str> = operation
        .parameters
        .iter()
        .flatten()
        .filter_map(|parameter| match parameter {
            RefOr::T(parameter) => Some(parameter.name.as_str()),
            RefOr::Ref(_) => None,
        })
        .collect();
    for response in responses.values_mut() {
        if let RefOr::T(response) = response {
            for (name, enabled_by, _) in HEADERS {
                if enabled_by.is_none_or(|parameter| parameter_names.contains(&parameter)) {
                    response
                        .headers
                        .insert(name.to_owned(), header_reference(name));
                }
            }
        }
    }
}

/// A reference to one of [`HEADERS`].
fn header_reference(name: &str) -> RefOr<Header> {
    RefOr::Ref(Ref::new(format!("#/components/headers/{name}")))
}

/// Derives the `HEAD` operation from a `GET` operation.
fn derive_head_operation(get: &Operation) -> Operation {
    let mut head = get.clone();
    let get_id = get.operation_id.as_deref().unwrap_or_default();
    let id = get_id.strip_prefix("get_").unwrap_or(get_id);
    head.operation_id = Some(format!("head_{id}"));
    head.description = Some("Like `GET`, without the body.".to_owned());
    for response in head.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            response.content.clear();
        }
    }
    head
}

/// Moves parameters that several operations define identically into `components`, and replaces each
/// use with a reference.
fn extract_shared_parameters<'a>(
    items: impl Iterator<Item = &'a mut PathItem>,
) -> BTreeMap<String, RefOr<Parameter>> {
    let mut uses: BTreeMap<String, Vec<&mut RefOr<Parameter>>> = BTreeMap::new();
    for usage in items
        .flat_map(operations)
        .flat_map(|operation| operation.parameters.iter_mut().flatten())
    {
        if let RefOr::T(parameter) = &*usage {
            uses.entry(parameter.name.clone()).or_default().push(usage);
        }
    }
    uses.retain(|_, uses| uses.len() > 1 && uses.iter().all(|usage| **usage == *uses[0]));
    let mut shared = BTreeMap::new();
    for (name, uses) in uses {
        let definition = uses[0].clone();
        for usage in uses {
            *usage = RefOr::Ref(Ref::new(format!("#/components/parameters/{name}")));
        }
        shared.insert(name, definition);
    }
    shared
}
