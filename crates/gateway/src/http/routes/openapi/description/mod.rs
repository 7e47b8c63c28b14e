//! Describes the HTTP API, for the OpenAPI document.
//!
//! The routing table is not that of axum, because keys may contain anything (`table`). So each
//! operation is described by an empty function with `#[utoipa::path]`, in the file of its topic:
//! [`keys`], [`batch`], [`typed`], [`locks`], [`buckets`], [`cluster`] or [`health`]. The
//! function's name becomes the method's name in generated clients.
//!
//! After a change of the API, change the description too:
//!
//! - A new route: write such a function, and add it to `paths` of [`Api`].
//! - A new status: add it to the `responses` of each operation that returns it. If it has a problem
//!   document, add it to the list of the operation in [`problems`], or to [`CLIENT_CHECKS`] if any
//!   route can return it.
//! - A new query parameter: the compiler demands its description in [`parameters`].
//!
//! Then `QUORATE_UPDATE_DOCS=1 cargo test -p quorate-gateway the_documentation` writes the document
//! and its rendering to `docs/reference`. The tests of the API compare every response that they get
//! with the document.
#![expect(dead_code, reason = "these functions and types only describe the API")]

mod batch;
mod buckets;
mod cluster;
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

/// The statuses of every operation that checks who its client is.
const CLIENT_CHECKS: [u16; 5] = [401, 403, 421, 429, 503];

/// The statuses of every operation, for inputs that it does not take.
const INPUT_CHECKS: [u16; 2] = [400, 422];

/// The only one of [`HEADERS`] that no problem has.
const FENCING_TOKEN: &str = "Quorate-Fencing-Token";

/// The headers that any response may have. The second member names a parameter: only operations
/// with this parameter return the header.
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
        // All requests for keys have this parameter, and listings do not.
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
     supports `HEAD`.";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        description = DESCRIPTION,
        // openapi-generator needs the identifier.
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    paths(
        keys::get_key,
        keys::put_key,
        keys::delete_key,
        keys::set_ttl,
        keys::list_keys,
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
        // A node's status contains these. utoipa does not find them, because the schema of the
        // status is not derived.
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

/// Adds what all operations have in common.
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
                complete(operation);
            }
            item.head = item.get.as_ref().map(head_of);
        }
        components.parameters = share_parameters(api.paths.paths.values_mut());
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

/// Adds the problems that every client may get, and the headers that the client can ask for.
fn complete(operation: &mut Operation) {
    let responses = &mut operation.responses.responses;
    responses.extend(problems::references(&INPUT_CHECKS));
    // Only the public operations set `security`. They need no token, so their list is empty.
    if operation.security.is_none() {
        responses.extend(problems::references(&CLIENT_CHECKS));
    }
    let given: Vec<&str> = operation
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
            for (name, asked_by, _) in HEADERS {
                if asked_by.is_none_or(|parameter| given.contains(&parameter)) {
                    response.headers.insert(name.to_owned(), header(name));
                }
            }
        }
    }
}

/// A reference to one of [`HEADERS`].
fn header(name: &str) -> RefOr<Header> {
    RefOr::Ref(Ref::new(format!("#/components/headers/{name}")))
}

/// The `HEAD` operation that belongs to a `GET`.
fn head_of(get: &Operation) -> Operation {
    let mut head = get.clone();
    let id = get.operation_id.as_deref().unwrap_or_default();
    let id = id.strip_prefix("get_").unwrap_or(id);
    head.operation_id = Some(format!("head_{id}"));
    head.description = Some("Like `GET`, without the body.".to_owned());
    for response in head.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            response.content.clear();
        }
    }
    head
}

/// Moves each parameter that several operations have in the same form into the components. Each of
/// these operations then refers to it.
fn share_parameters<'a>(
    items: impl Iterator<Item = &'a mut PathItem>,
) -> BTreeMap<String, RefOr<Parameter>> {
    let mut places: BTreeMap<String, Vec<&mut RefOr<Parameter>>> = BTreeMap::new();
    for place in items
        .flat_map(operations)
        .flat_map(|operation| operation.parameters.iter_mut().flatten())
    {
        if let RefOr::T(parameter) = &*place {
            places
                .entry(parameter.name.clone())
                .or_default()
                .push(place);
        }
    }
    places.retain(|_, places| places.len() > 1 && places.iter().all(|place| **place == *places[0]));
    let share = |(name, places): (String, Vec<&mut RefOr<Parameter>>)| {
        let shared = places[0].clone();
        for place in places {
            *place = RefOr::Ref(Ref::new(format!("#/components/parameters/{name}")));
        }
        (name, shared)
    };
    places.into_iter().map(share).collect()
}
