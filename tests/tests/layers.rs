//! The modules of a crate form layers. A module imports only from the layers below its own.

use std::fs;
use std::path::{Path, PathBuf};

/// From bottom to top. A layer names its modules, with spaces between them. Modules in the same
/// layer do not import from each other, except in the lowest one.
type Layers = &'static [&'static str];

#[test]
fn node_imports_follow_the_layers() {
    let layers = &[
        "admission api config feature_levels host_stats kinds logging permissions small_map time",
        "cluster",
        "replica",
        "context",
        "anti_entropy gc handoff membership repair schema",
        "coordinator",
        "node",
    ];
    assert_layers("node", &[], layers);
}

/// The parts are below `Replica`, so they can neither name it nor call it. The algorithms above it
/// add methods to it, and the test does not see their calls of each other. `TxnToken` is defined
/// in `txn` only so that its constructor is private there.
#[test]
fn replica_imports_follow_the_layers() {
    let layers = &[
        "TxnToken head session units",
        "rows",
        "disk",
        "acceptors damage hint_store records vnodes",
        "txn",
        "Replica",
        "load merkle read",
        "write",
        "deletion",
        "consensus fuzzing hints loader recovery",
    ];
    assert_layers("node", &["replica"], layers);
}

/// Each access to a row needs its `Family`, and the module `keys` builds the keys of all rows.
#[test]
fn only_replica_rows_uses_column_families_and_builds_row_keys() {
    let rows = ["replica", "rows"].map(str::to_owned);
    let keys = ["replica", "rows", "keys"].map(str::to_owned);
    let mut wrong = Vec::new();
    for (file, path) in modules(&sources_of("node"), &[]) {
        let source = fs::read_to_string(file).expect("the file is readable");
        let code = code_in(&source);
        let mut words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
        let names_family = words.any(|word| word == "Family");
        let imported = imports(&source, &path);
        let builds_key = imported.iter().any(|import| import.starts_with(&keys));
        if (names_family || builds_key) && !path.starts_with(&rows) {
            wrong.push(path.join("::"));
        }
    }
    assert!(wrong.is_empty(), "move this to `replica::rows`: {wrong:#?}");
}

/// The replica's storage is private, except for one read-only accessor behind `Node::storage`.
#[test]
fn node_exposes_its_storage_only_to_the_driver() {
    let mut calls = Vec::new();
    for (file, path) in modules(&sources_of("node"), &[]) {
        if path.first().is_some_and(|folder| folder == "replica") {
            continue;
        }
        let source = fs::read_to_string(file).expect("the file is readable");
        let code = code_in(&source);
        for accessor in [".storage()", ".storage_for_driver()"] {
            calls.extend(code.matches(accessor).map(|_| path.join("::")));
        }
    }
    assert_eq!(calls, ["node::status"], "add a method to `Replica` instead");
}

/// These modules share the request table of one `Coordinator`, whose types are the lowest layer.
/// The test sees imports, but not calls of the coordinator's methods.
#[test]
fn coordinator_imports_follow_the_layers() {
    let layers = &[
        "ATTEMPTS_MAX BucketCheck Coordinator KeyRead KeyReadResult RequestContext RequestKind \
         RequestState Subrequest Timer",
        "completion request_log requirements session validation waiting",
        "admin dispatch list ownership read",
        "operations",
        "key_request write",
        "responses explain locality prefetch reservations timers",
        "destination",
        "paths",
        "consensus forward layout_change routing",
    ];
    assert_layers("node", &["coordinator"], layers);
}

/// These modules add methods to one `NodeContext`, whose types are the lowest layer. The test sees
/// imports, but not calls of these methods.
#[test]
fn context_imports_follow_the_layers() {
    let layers = &[
        "freshness runs",
        "NodeContext Peer Waiter",
        "backlog lag_probe reconcile stream_page timeouts tombstone_count",
        "buckets clocks completeness health jobs layouts parked peers regions replicas scheduler",
        "stability succession",
        "consensus pending_requests records reverts",
        "commit_reports lifecycle",
    ];
    assert_layers("node", &["context"], layers);
}

#[test]
fn only_kinds_and_feature_levels_refer_to_value_kinds() {
    let names_kind = |file: &Path| {
        let code = code_in(&fs::read_to_string(file).expect("the file is readable"))
            .replace("BucketKind::default", "");
        let words = "ValueKind BucketKind:: crdt::Kind crdt::datatypes Redis redis Lww lww";
        words.split(' ').any(|word| code.contains(word))
    };
    let mut all = modules(&sources_of("node"), &[]);
    all.retain(|(file, _)| names_kind(file));
    all.sort();
    let naming: Vec<String> = all.iter().map(|(_, path)| path.join("::")).collect();
    assert_eq!(naming, ["feature_levels", "kinds"]);
}

#[test]
fn protocol_imports_follow_the_layers() {
    let layers = &[
        "backoff capacity codec duration erasure fair_queue flow node_set lifecycle principal \
         keyspaces log_limiter quoting revocations text timestamp",
        "certificate_times health ids layouts expiry notify overload quorum redis_traffic \
         latency lock regions repair top trace value",
        "bucket_group key_change ownership",
        "consensus",
        "coverage explanation openapi options quorum_timeout status",
        "bucket write",
        "error_details listing maintenance retry",
        "request response",
        "bounded",
        "message",
        "addresses certificates hello",
    ];
    assert_layers("protocol", &[], layers);
}

#[test]
fn report_imports_follow_the_layers() {
    let layers = &[
        "addresses alteration fixtures latency machines moves nodes warning",
        "availability keyspace_purge regions staged stalls",
        "health progress",
        "overview",
        "local",
    ];
    assert_layers("report", &[], layers);
}

/// Several modules add methods to `Client` and `Bucket`. The test does not see calls of these.
#[test]
fn client_imports_follow_the_layers() {
    let layers = &[
        "context crdt_serde local rejection dispatch_error value",
        "budget config latency liveness op_id quorum session ttl",
        "error regions",
        "client_metrics entry explain routing",
        "link",
        "client dial",
        "bucket failover",
        "connect retry",
        "execute",
        "requests",
        "fencing options stream",
        "bucket_properties listing watch writes",
        "reads",
        "crdt json lock prefixes",
        "value_path",
        "counter",
        "batch handles",
        "internal",
    ];
    assert_layers("client", &[], layers);
}

#[test]
fn crdt_imports_follow_the_layers() {
    assert_layers(
        "crdt",
        &[],
        &["base", "datatypes lww multi_value redis", "grouping json"],
    );
    let base = &[
        "wire",
        "expiry field format op_id retention sync timestamp totals",
        "context operation",
        "value write",
        "baselines difference properties shared_expiry",
        "index",
        "rules",
        "lazy_index whole",
    ];
    assert_layers("crdt", &["base"], base);
    let datatypes = &[
        "chunk targets",
        "counter item",
        "trim view",
        "late limits obsolete",
        "increment",
        "change visible",
        "expiry snapshots",
        "apply",
        "index",
    ];
    assert_layers("crdt", &["datatypes"], datatypes);
    let redis = &[
        "epoch key_name version",
        "item",
        "cell visibility",
        "state",
        "no_data resets snapshots",
        "prune",
        "writer",
        "execute",
        "index",
    ];
    assert_layers("crdt", &["redis"], redis);
}

#[test]
fn gateway_imports_follow_the_layers() {
    assert_layers("gateway", &[], &["shared", "http redis"]);
    let shared = &[
        "backend call listener min_rate resource_pool run_queue tls",
        "access limits",
        "connections quotas",
        "notify",
    ];
    assert_layers("gateway", &["shared"], shared);
    let http = &[
        "connection_memory hints node_set simd_base64 slices tags",
        "connection http2_input problem",
        "request",
        "response",
        "gateway",
        "routes",
        "authentication http2",
        "dispatch",
        "router",
        "serve",
    ];
    assert_layers("gateway", &["http"], http);
}

#[test]
fn redis_frontend_imports_follow_the_layers() {
    let layers = &["budget stats", "store", "pubsub", "execution", "connection"];
    assert_layers("gateway", &["redis"], layers);
    let store = &[
        "databases encoding errors response_memory watched",
        "context",
        "caller",
        "client",
        "buckets",
        "keys",
        "commands",
    ];
    assert_layers("gateway", &["redis", "store"], store);
    let pubsub = &[
        "keyspace subscriber",
        "receivers",
        "tenants",
        "channels",
        "subscriptions",
    ];
    assert_layers("gateway", &["redis", "pubsub"], pubsub);
    let execution = &[
        "read_set scan scripts",
        "watch",
        "across_hash_tags transaction",
        "batch",
        "queues",
        "executor",
        "pipeline",
    ];
    assert_layers("gateway", &["redis", "execution"], execution);
    let connection = &[
        "atomicity info multi",
        "frontend",
        "inbox session",
        "dispatch",
        "serve",
    ];
    assert_layers("gateway", &["redis", "connection"], connection);
}

#[test]
fn server_imports_follow_the_layers() {
    let layers = &[
        "feature_levels host",
        "config",
        "observe setup",
        "start_error",
        "clients",
        "node standalone_gateway",
        "machine",
        "dev",
    ];
    assert_layers("server", &[], layers);
    let node = &[
        "event machine_context removal revocations routes saturated_flows",
        "handle requests supervision",
        "environment",
        "data_dir host_sample peers",
        "backups certificates start",
        "driver",
        "serve",
    ];
    assert_layers("server", &["node"], node);
    let peers = &[
        "address_book clients own_address table",
        "dialback",
        "gossip",
        "links",
        "tasks",
    ];
    assert_layers("server", &["node", "peers"], peers);
    let machine = &[
        "slots",
        "address routing",
        "serving",
        "shared",
        "node_thread",
        "running_node",
    ];
    assert_layers("server", &["machine"], machine);
}

/// The parts are below `Driver`, so they can neither name it nor call it. The modules above it add
/// methods to it, and the test does not see their calls of each other.
#[test]
fn driver_imports_follow_the_layers() {
    let layers = &[
        "clock warnings",
        "addresses markers notify quic_clients roster timers top traffic urgency",
        "monitor new_layouts processes send_queues",
        "Driver Stop",
        "inputs",
        "membership outgoing",
        "hello submit",
        "incoming",
    ];
    assert_layers("server", &["node", "driver"], layers);
}

/// The world names no workload or fault, and workloads and faults do not name each other.
#[test]
fn sim_imports_follow_the_layers() {
    let layers = &[
        "REQUESTS_SENT REQUESTS_SUCCEEDED Report clients fault_model focus formats history losses \
         network oracle profile random requests sessions topology types",
        "id_chunks record_rows",
        "world",
        "faults workloads",
        "checkers",
        "simulation",
        "main",
    ];
    assert_layers("sim", &[], layers);
}

#[test]
fn import_parser_handles_every_import_syntax() {
    let source = "use crate::{a::X, b::{Y, Z}};\nuse super::c;\n// crate::comment\n\
        fn f() { super::super::d::g(crate::E) }\n#[cfg(test)]\nmod tests { use crate::t; }";
    let paths = imports(source, &["m".to_owned(), "n".to_owned()]);
    let found: Vec<String> = paths.iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["a::X", "b::Y", "b::Z", "m::c", "d::g", "E"]);
}

/// Checks the modules of a crate, or those in one of its folders. A name that the crate's root or
/// the folder exports again is above all layers, unless a layer names it.
fn assert_layers(name: &str, folder: &[&str], layers: Layers) {
    let layer_of = |module: &str| {
        layers
            .iter()
            .position(|layer| layer.split(' ').any(|member| member == module))
    };
    // The member of the folder to which a path leads.
    let member = |path: &[String]| match path.split_at_checked(folder.len()) {
        Some((first, [member, ..])) if first == folder => Some(member.clone()),
        _ => None,
    };
    let mut found = Vec::new();
    let mut wrong = Vec::new();
    for (file, path) in modules(&sources_of(name), &[]) {
        let Some(module) = member(&path) else {
            continue;
        };
        let own = layer_of(&module).unwrap_or_else(|| panic!("add `{module}` to a layer"));
        let source = fs::read_to_string(&file).expect("the file is readable");
        for import in imports(&source, &path).iter().filter_map(|to| member(to)) {
            let is_below = layer_of(&import).is_some_and(|layer| layer < own || layer == 0);
            if import != module && !is_below {
                wrong.push(format!("{} imports {import}", path.join("::")));
            }
        }
        found.push(module);
    }
    let members = layers.iter().flat_map(|layer| layer.split(' '));
    for module in members.filter(|name| name.starts_with(char::is_lowercase)) {
        assert!(found.iter().any(|one| one == module), "`{module}` is gone");
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn sources_of(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../crates/{name}/src"))
}

/// The source files in a directory and below it, each with the path of its module. Files of tests
/// are left out.
fn modules(dir: &Path, parent: &[String]) -> Vec<(PathBuf, Vec<String>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).expect("the folder is readable") {
        let file = entry.expect("the entry is readable").path();
        let name = file.file_stem().expect("it has a name").to_string_lossy();
        let path = match &*name {
            "arbitrary" | "tests" => continue,
            "lib" | "mod" => parent.to_vec(),
            name => [parent, &[name.to_owned()]].concat(),
        };
        if file.is_dir() {
            all.extend(modules(&file, &path));
        } else if file.extension().is_some_and(|extension| extension == "rs") {
            all.push((file, path));
        }
    }
    all
}

/// A source file without its comments and tests.
fn code_in(source: &str) -> String {
    let code = source.split("#[cfg(test)]\nmod tests {").next();
    let lines = code
        .unwrap_or_default()
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    code.replace("#[cfg(test)]\nuse crate::arbitrary::*;", "")
}

/// The paths within the crate that the code of a module names.
fn imports(source: &str, module: &[String]) -> Vec<Vec<String>> {
    let code = code_in(source);
    let mut found = Vec::new();
    let mut rest = &code[..];
    while !rest.is_empty() {
        if rest.starts_with("crate::") || rest.starts_with("super::") {
            read_paths(&mut rest, module.to_vec(), &mut found);
        } else if take_word(&mut rest).is_empty() {
            rest = &rest[rest.chars().next().map_or(0, char::len_utf8)..];
        }
    }
    found
}

/// Reads a path, or a group of paths in braces, that continues `path`.
fn read_paths(rest: &mut &str, mut path: Vec<String>, found: &mut Vec<Vec<String>>) {
    if rest.starts_with('{') {
        while !rest.starts_with('}') {
            *rest = rest[1..].trim_start();
            if !rest.starts_with('}') {
                read_paths(rest, path.clone(), found);
                *rest = &rest[rest.find([',', '}']).expect("the group ends")..];
            }
        }
        *rest = &rest[1..];
        return;
    }
    match take_word(rest) {
        "crate" => path.clear(),
        "super" => _ = path.pop(),
        word => path.push(word.to_owned()),
    }
    match rest.strip_prefix("::") {
        Some(further) => {
            *rest = further;
            read_paths(rest, path, found);
        }
        None => found.push(path),
    }
}

fn take_word<'a>(rest: &mut &'a str) -> &'a str {
    let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    word
}
