//! Samples of each release, in `tests/releases`. Every later version must be able to read them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value as Json, json};
use ureq::Body;
use ureq::http::Response;

use crate::binary::{quorate_command, run};
use crate::cluster::Cluster;
use crate::{START_MAX, http};

/// The nodes of the sample cluster have addresses of their own, because their layout contains them.
pub const HOST: &str = "127.53.0.1";
/// Its base port.
pub const BASE_PORT: u16 = 7400;
/// Its number of nodes.
pub const NODES: u16 = 3;
/// The buckets of the sample cluster.
const BUCKETS: [&str; 8] = [
    "carts", "counts", "maps", "names", "orders", "redis-0", "sets", "stock",
];

/// The file with the sample cluster, and with a backup of it.
pub const ARCHIVE: &str = "cluster.tar.gz";

/// With this variable, a debug build knows a next level that exists only in tests.
pub const NEXT_LEVEL: &str = "TEST_QUORATE_NEXT_LEVEL";

/// For values that expire: nearly the latest possible expiry time.
const EXPIRY: &str = "2036-01-01T00:00:00Z";

fn redis(key: &str, value: &Json) -> Json {
    json!({"bucket": "redis-0", "key": key, "type": "redis", "value": value})
}

/// Values of every kind, as lines for `quorate import`.
fn lines() -> String {
    let large = "0123456789abcdef".repeat(2_000);
    let lines = [
        json!({"bucket": "names", "properties": {"kind": "lww", "w": "all", "ttl": "3650d"}}),
        json!({"bucket": "counts", "properties": {"kind": "counter", "r": 2}}),
        json!({"bucket": "sets", "properties": {"kind": "set"}}),
        json!({"bucket": "maps", "properties": {"kind": "map", "local_conditions": true}}),
        json!({"bucket": "orders", "properties": {"group_by": "/"}}),
        json!({"bucket": "stock", "properties": {"group_by": "/", "kind": "counter"}}),
        json!({"bucket": "redis-0", "properties": {"kind": "redis", "local_conditions": true}}),
        redis("greeting", &json!({"string": "hello"})),
        redis("langs", &json!({"set": ["de", "en"]})),
        redis("scores", &json!({"zset": {"ada": "1.5"}})),
        redis("steps", &json!({"list": ["one", "two"]})),
        redis("user", &json!({"hash": {"name": "Ada"}})),
        json!({"bucket": "carts", "key": "bytes", "value_base64": "/wD+", "meta": {"by": "me"}}),
        json!({"bucket": "carts", "key": "empty", "value": ""}),
        json!({"bucket": "carts", "key": "large", "value": large, "content_type": "text/plain"}),
        json!({"bucket": "carts", "key": "ends", "value": "late", "expires": EXPIRY}),
        json!({"bucket": "names", "key": "ada", "value": "Ada"}),
        json!({"bucket": "orders", "key": "ada/1", "value": "{}", "meta": {"by": "me"}}),
    ];
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Records the samples of this build in a folder.
///
/// # Panics
/// If a command fails, or a file cannot be written.
pub fn record(samples: &Path) {
    fs::create_dir_all(samples).expect("a writable folder");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut init = quorate_command();
    init.arg("init").arg(dir.path().join("cluster"));
    init.args(["--nodes", &NODES.to_string(), "--host", HOST]);
    let _ = run(init.args(["--base-port", &BASE_PORT.to_string()])).expect(0);
    let mut cluster = Cluster::existing(dir, HOST, BASE_PORT, NODES);
    cluster.start_all();

    let kept = serde_json::to_string_pretty(&fill(&cluster)).expect("JSON");
    fs::write(samples.join("clients.json"), kept + "\n").expect("a writable file");
    let file = samples.join("export.ndjson").display().to_string();
    let mut export = vec!["export", "--file", file.as_str()];
    export.extend(BUCKETS);
    cluster.ok(&export);
    // The messages of this version, which a test of `protocol` compares with its code.
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let messages = root.join("../crates/protocol/tests/golden/messages.txt");
    fs::copy(messages, samples.join("messages.txt")).expect("a copy");
    let backup = cluster.dir().join("backup");
    let to = backup.join("files").display().to_string();
    fs::create_dir_all(&to).expect("a writable folder");
    cluster.ok(&["backup", "create", "--to", &to]);
    let key = cluster.dir().join("cluster/backup.key");
    fs::copy(key, backup.join("backup.key")).expect("a key");

    for number in 1..=NODES {
        cluster.node(number).signal(Signal::TERM);
    }
    for number in 1..=NODES {
        let ended = cluster.node(number).ended(START_MAX);
        assert!(ended.success(), "node {number}: {ended}");
    }
    let pack = ["--create", "--gzip", "--exclude=LOG*"];
    tar(
        &pack,
        &samples.join(ARCHIVE),
        cluster.dir(),
        &["cluster", "backup"],
    );
}

/// Stores values of every kind in a new cluster. Returns what its clients keep: contexts, a session
/// and a token.
fn fill(cluster: &Cluster) -> Json {
    let file = cluster.dir().join("lines");
    fs::write(&file, lines()).expect("a file");
    cluster.ok(&["import", &file.to_string_lossy()]);
    let post = |node: u16, path: &str, body: &Json| {
        let request = http()
            .post(format!("{}{path}", cluster.origin(node)))
            .header("Content-Type", "application/json");
        ok(request.send(body.to_string()).expect("a response"))
    };
    // Each node that changes a counter has its own part of it.
    for node in 1..=NODES {
        post(
            node,
            "/v1/buckets/counts/crdt/views",
            &json!({"increment": node}),
        );
    }
    post(
        1,
        "/v1/buckets/counts/crdt/once",
        &json!({"increment": 5, "op_id": "order 17"}),
    );
    post(
        1,
        "/v1/buckets/counts/crdt/limit?ttl=3650d",
        &json!({"increment": 1, "max": 9}),
    );
    post(
        1,
        "/v1/buckets/sets/crdt/langs",
        &json!({"add": ["de", "en", "fr"]}),
    );
    post(1, "/v1/buckets/sets/crdt/langs", &json!({"remove": ["fr"]}));
    let fields = json!({
        "name_register": "Ada", "visits_counter": {"increment": 7}, "langs_set": {"add": ["en"]},
        "admin_flag": true, "home_map": {"update": {"town_register": "London"}},
    });
    post(1, "/v1/buckets/maps/crdt/ada", &json!({"update": fields}));
    post(
        1,
        "/v1/batch",
        &json!({"atomic": true, "ops": [
            {"op": "put", "bucket": "orders", "key": "ada/2", "value": "two books"},
            {"op": "change", "bucket": "stock", "key": "ada/books", "increment": -2},
        ]}),
    );

    // Siblings, and a deleted key.
    let put = |key: &str, value: &str, context: &str| {
        let url = cluster.url(1, "carts", key);
        let request = http().put(url).header("Quorate-Context", context);
        ok(request.send(value).expect("a response"))
    };
    put("siblings", "milk", "none");
    put("siblings", "bread", "none");
    put("deleted", "old", "none");
    cluster.ok(&["delete", "carts", "deleted"]);

    let url = cluster.url(1, "carts", "siblings");
    let read = http()
        .get(url)
        .header("Quorate-Session", "new")
        .call()
        .expect("a response");
    let token = [
        "access",
        "create",
        "sample",
        "--role",
        "write",
        "--expires",
        "3650d",
    ];
    json!({
        "context": header(&read, "Quorate-Context"),
        "session": header(&read, "Quorate-Session"),
        "token": cluster.ok(&token).text().trim(),
    })
}

fn ok(response: Response<Body>) -> Response<Body> {
    assert!(response.status().is_success(), "{response:?}");
    response
}

fn header(response: &Response<Body>, name: &str) -> String {
    let value = response
        .headers()
        .get(name)
        .unwrap_or_else(|| panic!("no {name} in {response:?}"));
    value.to_str().expect("text").to_owned()
}

/// Everything that a cluster has in the buckets of these lines, in a form that can be compared.
///
/// # Panics
/// If the export fails.
#[must_use]
pub fn exported(cluster: &Cluster, samples: &[Json]) -> Vec<Json> {
    let buckets = samples.iter().filter_map(|line| line["bucket"].as_str());
    let mut arguments = vec!["export"];
    arguments.extend(buckets.collect::<BTreeSet<_>>());
    let export = cluster.ok(&arguments);
    canonical(&export.stdout)
}

/// The lines of an export, with the siblings of each key sorted.
#[must_use]
pub fn canonical(export: &[u8]) -> Vec<Json> {
    let lines = export
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| {
            let mut line: Json = serde_json::from_slice(line).expect("a line of JSON");
            if let Some(siblings) = line.get_mut("siblings").and_then(Json::as_array_mut) {
                siblings.sort_by_key(ToString::to_string);
            }
            line
        });
    lines.collect()
}

/// Whether `now` has everything that `then` has. A later version may add members to objects.
#[must_use]
pub fn has_all(now: &Json, then: &Json) -> bool {
    match (now, then) {
        (Json::Object(now), Json::Object(then)) => then
            .iter()
            .all(|(name, value)| now.get(name).is_some_and(|now| has_all(now, value))),
        (Json::Array(now), Json::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| has_all(now, then))
        }
        _ => now == then,
    }
}

/// Packs files of a directory into a file, or unpacks it.
///
/// # Panics
/// If `tar` fails.
pub fn tar(arguments: &[&str], file: &Path, dir: &Path, names: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args(arguments).arg("--file").arg(file);
    let _ = run(tar.arg("--directory").arg(dir).args(names)).expect(0);
}

/// All files below a directory, with their contents.
///
/// # Panics
/// If they cannot be read.
#[must_use]
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).expect("a readable file");
            found.insert(path, bytes);
        }
    }
    found
}

/// The folders of all releases.
///
/// # Panics
/// If they cannot be read.
#[must_use]
pub fn releases() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("releases");
    let entries = fs::read_dir(dir).expect("the samples of the releases");
    let mut found: Vec<PathBuf> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    found.retain(|path| path.join(ARCHIVE).exists());
    found.sort();
    found
}
