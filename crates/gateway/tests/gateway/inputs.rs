//! An input has its effect, or is rejected. The tests send every header, parameter and member of
//! the OpenAPI document to every route.
//!
//! An input has an effect if it changes the requests to the backend, or the response.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request as HttpRequest, StatusCode};
use bytes::Bytes;
use quorate_gateway::{
    AccessRules, Backend, BoxFuture, Call, Experiment, Limits, MetricsFormat, NodeSet, Probe,
    router,
};
use quorate_protocol::{Header, Quorum, Rejection, Request, Response};
use serde_json::{Value as Json, json};
use tower::ServiceExt as _;

use crate::common::{Store, TestGateway, counter, found, quorum_timeout};

/// Headers that the document does not have as parameters or in responses.
const OTHER_HEADERS: [&str; 5] = [
    "content-encoding",
    "if-unmodified-since",
    "last-event-id",
    "quorate-meta-by",
    "quorate-ttl",
];
/// Headers whose value is a list, which may have several lines.
const LISTS: [&str; 3] = ["if-match", "if-none-match", "quorate-session"];
/// The context of the value `b/k` in [`Store`].
const CONTEXT: &str = "WyJiIiwiayIsWzFdXQ";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum InputLocation {
    Header,
    Query,
    /// A member of the body.
    Member,
    /// A member of the operation in a batch.
    Operation,
}

#[derive(Clone, PartialEq, Debug)]
struct Input {
    place: InputLocation,
    name: String,
    value: Json,
}

impl Input {
    fn new(place: InputLocation, name: &str, value: Json) -> Input {
        let name = name.to_owned();
        Input { place, name, value }
    }

    fn with(&self, value: Json) -> Input {
        Input::new(self.place, &self.name, value)
    }

    fn text(&self) -> String {
        let text = self.value.as_str();
        text.map_or_else(|| self.value.to_string(), str::to_owned)
    }
}

/// A valid value of an input that is not its default.
fn sample(name: &str, schema: &Json) -> Json {
    match name {
        "if-match" => json!("\"other:1\""),
        "if-none-match" | "if_match" | "if_none_match" => json!("*"),
        "if-range" => json!("\"other:1\""),
        "range" => json!("bytes=1-2"),
        "quorate-session" => json!("new"),
        "quorate-context" | "context" => json!(CONTEXT),
        "last-event-id" => json!("aw.AA"),
        "content-encoding" => json!("gzip"),
        "degraded" => json!("one"),
        "kind" => json!("lww"),
        "value_base64" => json!("AP8="),
        "update" => json!({"other_counter": {"increment": 2}}),
        "remove" => json!(["old_set"]),
        "meta" => json!({"by": "ada"}),
        "sloppy" => json!(false),
        _ => match schema["type"].as_str() {
            Some("boolean") => json!(true),
            Some("array") => json!(["other"]),
            Some("string") => json!("2"),
            // A number is also a quorum and a time to live.
            _ => json!(2),
        },
    }
}

/// A method and a path, with the inputs that they need.
#[derive(Clone, Debug)]
struct Case {
    method: String,
    path: String,
    needs: Vec<Input>,
    /// The names of its headers and parameters in the document.
    declared: Vec<String>,
}

struct InputMatrix {
    cases: Vec<Case>,
    inputs: Vec<Input>,
}

impl InputMatrix {
    async fn new() -> InputMatrix {
        let document = TestGateway::new().get("/openapi.json").await.json();
        let mut known = BTreeMap::new();
        let mut cases = Vec::new();
        for (template, operations) in document["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let mut declared = Vec::new();
                for parameter in operation["parameters"].as_array().into_iter().flatten() {
                    let parameter = resolve(&document, parameter);
                    let place = match parameter["in"].as_str().unwrap() {
                        "header" => InputLocation::Header,
                        "query" => InputLocation::Query,
                        _ => continue,
                    };
                    let name = parameter["name"].as_str().unwrap().to_lowercase();
                    known.insert((place, name.clone()), parameter["schema"].clone());
                    declared.push(name);
                }
                for response in operation["responses"].as_object().unwrap().values() {
                    let headers = resolve(&document, response)["headers"].as_object();
                    let names = headers.into_iter().flatten().map(|h| h.0.to_lowercase());
                    for name in names.filter(|n| n.starts_with("quorate-") || n == "content-range")
                    {
                        known.entry((InputLocation::Header, name)).or_default();
                    }
                }
                let body = &operation["requestBody"]["content"]["application/json"]["schema"];
                for (name, schema) in members(&document, body) {
                    known.insert((InputLocation::Member, name.clone()), schema.clone());
                    known.insert((InputLocation::Operation, name), schema);
                }
                for needs in needs(method, template) {
                    cases.push(Case {
                        method: method.to_uppercase(),
                        path: template.replace("{bucket}", "b").replace("{key}", "k"),
                        needs,
                        declared: declared.clone(),
                    });
                }
            }
        }
        known.extend(
            OTHER_HEADERS.map(|name| ((InputLocation::Header, name.to_owned()), Json::Null)),
        );
        let inputs: Vec<Input> = known
            .into_iter()
            .map(|((at, name), schema)| Input::new(at, &name, sample(&name, &schema)))
            .collect();
        assert!(cases.len() > 40 && inputs.len() > 100);
        InputMatrix { cases, inputs }
    }

    /// The inputs that can be added to a request.
    fn inputs_for<'a>(&'a self, case: &'a Case) -> impl Iterator<Item = &'a Input> {
        let fits =
            |input: &&Input| input.place != InputLocation::Operation || case.path == "/v1/batch";
        self.inputs.iter().filter(fits)
    }
}

fn resolve<'a>(document: &'a Json, value: &'a Json) -> &'a Json {
    let reference = value["$ref"].as_str();
    reference.map_or(value, |to| document.pointer(&to[1..]).unwrap())
}

/// The members of a schema and of the schemas in it.
fn members(document: &Json, schema: &Json) -> Vec<(String, Json)> {
    let schema = resolve(document, schema);
    let mut all = Vec::new();
    for (name, member) in schema["properties"].as_object().into_iter().flatten() {
        all.push((name.clone(), member.clone()));
        all.extend(members(document, &member["items"]));
    }
    for variant in schema["oneOf"].as_array().into_iter().flatten() {
        all.extend(members(document, variant));
    }
    all
}

fn inputs_of(place: InputLocation, object: &Json) -> Vec<Input> {
    let inputs = object
        .as_object()
        .unwrap()
        .iter()
        .map(|(name, value)| Input::new(place, name, value.clone()));
    inputs.collect()
}

/// The smallest valid requests of a route: one for each kind of body.
fn needs(method: &str, template: &str) -> Vec<Vec<Input>> {
    let changes = [
        json!({"increment": 1}),
        json!({"add": ["a"]}),
        json!({"update": {"hits_counter": {"increment": 1}}}),
    ];
    match (method, template) {
        ("post", "/v1/buckets/{bucket}/crdt/{key}") => {
            Vec::from(changes.map(|change| inputs_of(InputLocation::Member, &change)))
        }
        ("post", "/v1/batch") => {
            let plain = [
                ("get", json!({})),
                ("put", json!({"value": "v"})),
                ("delete", json!({})),
            ];
            let all = plain.into_iter().chain(changes.map(|one| ("change", one)));
            let operation = |(op, members): (&str, Json)| {
                let common = json!({"op": op, "bucket": "b", "key": "k"});
                let parts =
                    [common, members].map(|part| inputs_of(InputLocation::Operation, &part));
                parts.concat()
            };
            all.map(operation).collect()
        }
        ("put", "/v1/buckets/{bucket}/ttl/{key}") => {
            vec![inputs_of(InputLocation::Query, &json!({"ttl": "1h"}))]
        }
        (_, "/v1/buckets/{bucket}/locks/{key}") => {
            vec![inputs_of(InputLocation::Query, &json!({"id": "a"}))]
        }
        ("post", "/v1/buckets/{bucket}/delete-prefix") => {
            let query = json!({"prefix": "k", "confirm": "b"});
            vec![inputs_of(InputLocation::Query, &query)]
        }
        ("delete", "/v1/buckets/{bucket}") => {
            vec![inputs_of(InputLocation::Query, &json!({"confirm": "b"}))]
        }
        _ => vec![Vec::new()],
    }
}

/// A store that also carries out experiments.
struct Cluster(Store);

impl Backend for Cluster {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        self.0.call(call)
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }

    fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> BoxFuture<'_, Result<Experiment, Rejection>> {
        Box::pin(std::future::ready(Ok(wanted.unwrap_or_default())))
    }
}

/// Everything that a request has caused.
#[derive(PartialEq, Debug)]
struct Outcome {
    status: StatusCode,
    request_id: Option<String>,
    body: Bytes,
    calls: Vec<(Header, Request)>,
}

impl Outcome {
    /// Whether the gateway has rejected the request before the backend saw it.
    fn is_rejected(&self) -> bool {
        matches!(self.status.as_u16(), 400 | 415 | 422) && self.calls.is_empty()
    }
}

impl Case {
    fn request(&self, extra: &[&Input]) -> HttpRequest<Body> {
        let at = |place| {
            let all = self.needs.iter().chain(extra.iter().copied());
            all.filter(move |input| input.place == place)
        };
        let query = at(InputLocation::Query)
            .map(|input| format!("{}={}", input.name, input.text()))
            .collect::<Vec<_>>()
            .join("&");
        let mut request = HttpRequest::builder()
            .method(&*self.method)
            .uri(format!("{}?{query}", self.path))
            .header("content-type", "application/json");
        for input in at(InputLocation::Header) {
            request = request.header(&input.name, input.text());
        }
        // A JSON object could not hold a member twice.
        let texts = |place| -> Vec<String> {
            let text = |input: &Input| format!("\"{}\":{}", input.name, input.value);
            at(place).map(text).collect()
        };
        let mut members = texts(InputLocation::Member);
        if self.path == "/v1/batch" {
            members.push(format!(
                "\"ops\":[{{{}}}]",
                texts(InputLocation::Operation).join(",")
            ));
        }
        let is_bodyless = self.path.contains("/ttl/") || self.path.contains("/locks/");
        let has_body = !members.is_empty() || (self.method == "PUT" && !is_bodyless);
        let body = has_body.then(|| format!("{{{}}}", members.join(",")));
        request.body(body.unwrap_or_default().into()).unwrap()
    }

    /// Sends the request to a new store with one value, and checks that a rejection changes
    /// nothing.
    async fn send(&self, extra: &[&Input], has_quorum: bool) -> Outcome {
        let store = Store::default();
        let backend = Arc::new(Cluster(store.clone()));
        let router = router(
            backend,
            Arc::new(HungMachine),
            Limits::default(),
            AccessRules::default(),
        );
        let http = TestGateway { store, router };
        let put = HttpRequest::put("/v1/buckets/b/keys/k").body(Body::from("value"));
        http.router.clone().oneshot(put.unwrap()).await.unwrap();
        let before = http.store.values("b", "k");
        if !has_quorum {
            http.store
                .script(Response::QuorumTimeout(quorum_timeout(false)));
        } else if self.path.contains("/crdt/") && matches!(&*self.method, "GET" | "HEAD") {
            http.store.script(found(counter(5)));
        }
        let reply = http.send(self.request(extra)).await;
        let mut calls = http.store.calls().split_off(1);
        calls.iter_mut().for_each(|(header, _)| header.trace = None);
        if reply.status.is_client_error() {
            assert_eq!(http.store.values("b", "k"), before, "{self:?} {extra:?}");
            let is_read = matches!(&*self.method, "GET" | "HEAD");
            let has_touched = is_read && calls.iter().any(|(_, call)| call.is_write());
            assert!(
                !has_touched,
                "{self:?} {extra:?} was rejected after a write"
            );
        }
        let id = reply.header("quorate-request-id");
        Outcome {
            status: reply.status,
            // The ids of the gateway have 32 digits, and differ each time.
            request_id: (id.len() != 32).then(|| id.to_owned()),
            body: reply.body,
            calls,
        }
    }

    /// Whether `input` changes the outcome of a request with `others`.
    async fn has_effect(&self, input: &Input, others: &[&Input]) -> bool {
        let all = [others, &[input]].concat();
        for has_quorum in [true, false] {
            let outcome = self.send(&all, has_quorum).await;
            if outcome.is_rejected() || outcome != self.send(others, has_quorum).await {
                return true;
            }
        }
        false
    }

    /// Whether RFC 9110 demands that the route ignores this input, unless it is a get of a range.
    fn needs_range(&self, input: &Input) -> bool {
        let is_head = self.method == "HEAD";
        (input.name == "if-range" || (is_head && input.name == "range"))
            && self.declared.contains(&input.name)
    }

    fn name(&self, inputs: &[&Input]) -> String {
        let all: Vec<String> = self
            .needs
            .iter()
            .chain(inputs.iter().copied())
            .map(|i| format!("{}={}", i.name, i.value))
            .collect();
        format!("{} {} {}", self.method, self.path, all.join(" "))
    }
}

#[track_caller]
fn assert_none(wrong: &[String]) {
    let first = wrong[..wrong.len().min(40)].join("\n");
    assert!(wrong.is_empty(), "{} requests:\n{first}", wrong.len());
}

#[tokio::test]
#[ignore = "slow"]
async fn each_input_has_an_effect_or_is_rejected() {
    let table = InputMatrix::new().await;
    let mut ignored = Vec::new();
    for case in &table.cases {
        assert!(!case.send(&[], true).await.is_rejected(), "{case:?}");
        for input in table.inputs_for(case) {
            if !case.needs_range(input) && !case.has_effect(input, &[]).await {
                ignored.push(case.name(&[input]));
            }
        }
    }
    assert_none(&ignored);
}

#[tokio::test]
async fn a_route_takes_only_the_headers_and_parameters_in_the_document() {
    let table = InputMatrix::new().await;
    let mut taken = Vec::new();
    for case in &table.cases {
        for input in table.inputs_for(case) {
            // The document describes these in sentences.
            let is_described = match &*input.name {
                "quorate-request-id" => true,
                "quorate-meta-by" => case.method == "PUT" && case.path.contains("/keys/"),
                _ => case.declared.contains(&input.name),
            };
            let is_member = matches!(
                input.place,
                InputLocation::Member | InputLocation::Operation
            );
            if !is_member && !is_described && !case.send(&[input], true).await.is_rejected() {
                taken.push(case.name(&[input]));
            }
        }
    }
    assert_none(&taken);
}

#[tokio::test]
#[ignore = "slow"]
async fn null_and_repeated_inputs_are_rejected() {
    let table = InputMatrix::new().await;
    let mut taken = Vec::new();
    for case in &table.cases {
        let is_value = case.method == "PUT" && case.path.contains("/keys/");
        for input in table.inputs_for(case) {
            let is_member = matches!(
                input.place,
                InputLocation::Member | InputLocation::Operation
            );
            if is_member && is_value {
                continue;
            }
            let null = input.with(Json::Null);
            // Elsewhere, `null` is a text, which may be a prefix.
            let is_null_taken = if is_member {
                !case.send(&[&null], true).await.is_rejected()
            } else {
                !case.needs_range(input) && !case.has_effect(&null, &[]).await
            };
            if is_null_taken {
                taken.push(case.name(&[&null]));
            }
            let mut second = input.clone();
            if LISTS.contains(&&*input.name) {
                second.value = json!("!!!");
            }
            if !case.send(&[input, &second], true).await.is_rejected() {
                taken.push(case.name(&[input, &second]));
            }
        }
    }
    assert_none(&taken);
}

#[tokio::test]
#[ignore = "slow"]
async fn no_input_overrides_another_one() {
    let table = InputMatrix::new().await;
    let mut overridden = Vec::new();
    for case in table.cases.iter().filter(|case| case.method != "HEAD") {
        let is_value = case.method == "PUT" && case.path.contains("/keys/");
        let mut taken = Vec::new();
        for input in table.inputs_for(case).filter(|one| !case.needs_range(one)) {
            let is_data = is_value && input.place == InputLocation::Member;
            let is_declared =
                input.place <= InputLocation::Query && case.declared.contains(&input.name);
            if is_declared || !(is_data || case.send(&[input], true).await.is_rejected()) {
                taken.push(input);
            }
        }
        // Otherwise, a route that ignores inputs would keep this test busy for minutes.
        assert!(taken.len() < 30, "{case:?} takes {taken:?}");
        let mut alone = Vec::new();
        for input in &taken {
            alone.push(case.send(&[input], true).await);
        }
        for one in 0..taken.len() {
            for other in 0..one {
                let both = case.send(&[taken[one], taken[other]], true).await;
                // A false condition ends a request, whatever else it asks for.
                if both.is_rejected() || matches!(both.status.as_u16(), 304 | 412) {
                    continue;
                }
                for (lost, kept) in [(one, other), (other, one)] {
                    if both == alone[kept] && !case.has_effect(taken[lost], &[taken[kept]]).await {
                        overridden.push(case.name(&[taken[kept], taken[lost]]));
                    }
                }
            }
        }
    }
    assert_none(&overridden);
}

#[tokio::test]
async fn a_watch_takes_only_a_prefix_and_the_last_id() {
    let table = InputMatrix::new().await;
    let accept = Input::new(InputLocation::Header, "accept", json!("text/event-stream"));
    let mut taken = Vec::new();
    let is_watched = |case: &&Case| {
        let routes = ["/v1/buckets/b/keys", "/v1/buckets/b/crdt"];
        case.method == "GET" && routes.iter().any(|route| case.path.starts_with(route))
    };
    for case in table.cases.iter().filter(is_watched) {
        for input in table.inputs_for(case) {
            let input = match &*input.name {
                "quorate-request-id" => continue,
                "prefix" if case.path.ends_with("/keys") => continue,
                "last-event-id" => input.with(json!("!!!")),
                _ => input.clone(),
            };
            // The body of a watch has no end.
            let http = TestGateway::new();
            let response = http.router.oneshot(case.request(&[&accept, &input])).await;
            let status = response.unwrap().status();
            if !status.is_client_error() || !http.store.calls().is_empty() {
                taken.push(case.name(&[&input]));
            }
        }
    }
    assert_none(&taken);
}

/// The tables cannot see these, because the backend would get the input and not use it.
#[tokio::test]
async fn an_input_that_its_operation_cannot_use_is_rejected() {
    let key = "/v1/buckets/b/keys/k";
    let crdt = "/v1/buckets/b/crdt/k";
    let context = ("quorate-context", CONTEXT);
    let batch = |op: &str| format!(r#"{{"ops": [{{"bucket": "b", "key": "k", {op}}}]}}"#);
    let get = batch(r#""op": "get""#);
    let delete = batch(r#""op": "delete""#);
    let put = batch(r#""op": "put", "value": "v""#);
    let present = batch(r#""op": "delete", "if_match": "*", "context": "none""#);
    let empty = batch(r#""op": "delete", "if_match": """#);
    let seen = r#"{"remove": ["a"], "context": "AQL_"}"#;
    let twice = r#"{"update": {"a_flag": true, "a_flag": false}}"#;
    let mut taken = Vec::new();
    for (method, path, query, headers, body) in [
        ("POST", crdt, "r=all", &[][..], r#"{"increment": 1}"#),
        ("POST", crdt, "pr=1", &[], r#"{"add": ["a"]}"#),
        ("POST", crdt, "r=all", &[], seen),
        ("POST", crdt, "", &[context], r#"{"remove": ["a"]}"#),
        ("POST", crdt, "", &[], r#"{"add": ["a"], "op_id": "17"}"#),
        ("POST", crdt, "", &[], r#"{"increment": 1, "retry": true}"#),
        (
            "POST",
            crdt,
            "",
            &[],
            r#"{"increment": 1, "context": "AQL_"}"#,
        ),
        ("POST", crdt, "", &[], twice),
        ("DELETE", key, "r=all", &[context], ""),
        ("DELETE", key, "", &[context, ("if-match", "*")], ""),
        ("PUT", key, "", &[context, ("if-match", "*")], ""),
        ("PUT", key, "", &[("if-modified-since", "now")], ""),
        ("GET", key, "", &[("range", "bytes=4-3")], ""),
        ("GET", key, "", &[("authorization", "Bearer")], ""),
        ("GET", key, "", &[("quorate-request-id", "two words")], ""),
        ("GET", "/v1/buckets/b/keys", "max_bytes=100", &[], ""),
        ("GET", "/v1/buckets/b/keys", "sloppy=true", &[], ""),
        ("POST", "/v1/batch", "w=all", &[], &get),
        ("POST", "/v1/batch", "r=all", &[], &put),
        ("POST", "/v1/batch", "return_body=true", &[], &delete),
        ("POST", "/v1/batch", "", &[], &present),
        ("POST", "/v1/batch", "", &[], &empty),
    ] {
        let http = TestGateway::new();
        let path = format!("{path}?{query}");
        let reply = http.send_request(method, &path, headers, body).await;
        if !reply.status.is_client_error() || !http.store.calls().is_empty() {
            taken.push(format!("{method} {path} {headers:?} {body}"));
        }
    }
    assert_none(&taken);
}

#[tokio::test]
async fn headers_of_browsers_and_proxies_are_accepted() {
    let headers = [
        ("accept", "text/html,*/*;q=0.8"),
        ("accept-encoding", "gzip, br"),
        ("authorization", "Basic YTpi"),
        ("cache-control", "no-cache"),
        ("cookie", "a=b"),
        ("traceparent", "broken"),
        ("via", "1.1 first"),
        ("via", "1.1 second"),
        ("x-forwarded-for", "192.0.2.7"),
    ]
    .map(|(name, value)| Input::new(InputLocation::Header, name, json!(value)));
    let date = json!("Thu, 01 Jan 1970 00:00:00 GMT");
    let since = Input::new(InputLocation::Header, "if-modified-since", date);
    for case in InputMatrix::new().await.cases {
        let mut all: Vec<_> = headers.iter().collect();
        all.extend((case.method == "GET").then_some(&since));
        let status = case.send(&[], true).await.status;
        assert_eq!(case.send(&all, true).await.status, status, "{case:?}");
    }

    // A proxy may send an empty body in chunks, without its length.
    let http = TestGateway::new();
    for (chunk, status) in [("", 204), ("x", 400)] {
        let chunks = futures_util::stream::iter(["", chunk].map(Ok::<_, std::io::Error>));
        let delete = HttpRequest::delete("/v1/buckets/b/keys/k").body(Body::from_stream(chunks));
        http.send(delete.unwrap()).await.is(status);
    }
}

#[tokio::test]
async fn quorum_names_are_case_insensitive() {
    let http = TestGateway::new();
    http.put("/v1/buckets/b/keys/k?w=QUORUM&degraded=ONE", "v")
        .await
        .is(204);
    assert_eq!(http.store.last_write().1.w, Some(Quorum::Majority));
}

#[tokio::test]
async fn writes_reject_an_idempotency_key() {
    for case in InputMatrix::new().await.cases {
        for name in ["idempotency-key", "x-idempotency-key"] {
            let key = Input::new(InputLocation::Header, name, json!("order-17"));
            let outcome = case.send(&[&key], true).await;
            let is_write = !matches!(&*case.method, "GET" | "HEAD");
            assert_eq!(outcome.is_rejected(), is_write, "{case:?}");
            if is_write {
                assert!(String::from_utf8_lossy(&outcome.body).contains("'op_id'"));
            }
        }
    }
}

/// A ready node in a process that is not ready, so that the parameter `all` has an effect.
struct HungMachine;

impl NodeSet for HungMachine {
    fn probe(&self, probe: Probe) -> Result<(), String> {
        match probe {
            Probe::ProcessReady => Err("another node of the process hangs".to_owned()),
            Probe::NoneHangs | Probe::AnyReady => Ok(()),
        }
    }

    fn metrics(&self, _: MetricsFormat) -> BoxFuture<'_, Result<String, Rejection>> {
        Box::pin(async { Ok(String::new()) })
    }
}
