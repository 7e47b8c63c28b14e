//! The default settings: clients need a token, and must create their buckets.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use quorate_tests::checker::BOUND;
use quorate_tests::release::{MEMBERS, releases, send, unpack};
use quorate_tests::{
    Cluster, Process, RedisClient, free_address, free_base_port, is_ok, quorate_command,
    wait_until, without_open_settings,
};

use crate::common::{assert_says, run};

fn init(nodes: u16, room: u16) -> Cluster {
    Cluster::init_with_defaults(nodes, room, &["--partitions", "16"])
}

fn start(nodes: u16) -> Cluster {
    let mut cluster = init(nodes, 0);
    cluster.start_all();
    cluster
}

/// The command that runs the first machine, which has several nodes.
fn machine_server(cluster: &Cluster) -> Command {
    let mut server = quorate_command();
    without_open_settings(&mut server)
        .args(["server", "--config"])
        .arg(cluster.client_config().with_file_name("machine-1.toml"));
    server
}

/// Sends a request with the body `body`, and returns the status and the body of the response.
fn request(method: &str, url: &str, token: Option<&str>, body: &str) -> (u16, String) {
    let header = token.map(|token| format!("Bearer {token}"));
    let headers: Vec<_> = header.iter().map(|h| ("Authorization", &**h)).collect();
    let response = send(method, url, &headers, body);
    (response.status().as_u16(), response.into_body())
}

fn status(method: &str, address: &str, path: &str, token: Option<&str>) -> u16 {
    request(method, &format!("http://{address}{path}"), token, "").0
}

/// Checks that a client without a token gets only the probes.
#[track_caller]
fn assert_requires_token(http: &str, redis: &str, token: &str) {
    for (method, path) in [
        ("GET", "/v1/buckets/cart/keys/ada"),
        ("DELETE", "/v1/buckets/cart?confirm=cart"),
        ("GET", "/v1/cluster"),
        ("GET", "/metrics"),
    ] {
        assert_eq!(status(method, http, path, None), 401, "{method} {path}");
    }
    for probe in ["/healthz", "/readyz"] {
        assert_eq!(status("GET", http, probe, None), 200, "{probe}");
    }
    assert_eq!(status("GET", http, "/v1/buckets", Some(token)), 200);

    let mut redis = RedisClient::connect(redis);
    assert_says(&redis.call(&["SET", "k", "v"]), "NOAUTH");
    assert_eq!(redis.call(&["AUTH", token]), "+OK");
    // This also creates the database.
    assert_eq!(redis.call(&["SET", "k", "v"]), "+OK");
}

/// The contents of all files below `dir`.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_tree(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

/// Checks that `file` is private, and that no other file below `dir` contains `token`.
fn assert_only_copy(dir: &Path, file: &Path, token: &str) {
    let holders: Vec<PathBuf> = read_tree(dir)
        .into_iter()
        .filter(|(_, bytes)| String::from_utf8_lossy(bytes).contains(token))
        .map(|(path, _)| path)
        .collect();
    assert_eq!(holders, [file]);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn node_and_machine_ports_require_a_token() {
    let mut cluster = Cluster::init_with_defaults(2, 0, &["--nodes-per-machine", "2"]);
    let redis = free_address();
    let mut server = machine_server(&cluster);
    cluster.start_node_as(1, server.args(["--machine-redis-listen", &redis]));
    cluster.await_node(1);
    cluster.await_node(2);
    let token = cluster.first_token();
    for http in [cluster.machine_address(1), cluster.address(2)] {
        assert_requires_token(&http, &redis, &token);
    }
    let metrics = status("GET", &cluster.address(1), "/metrics", Some(&token));
    assert_eq!(metrics, 403);
    let listed = cluster.ok(&["access", "list", "-o", "json"]).json();
    let [first] = &listed["credentials"].as_array().unwrap()[..] else {
        panic!("not one credential: {listed}");
    };
    assert_eq!(first["name"], "first");
    assert_eq!(first["roles"], serde_json::json!(["write", "buckets"]));

    cluster.stop_node(1, BOUND);
    let file = cluster.dir().join("cluster/client/token.header");
    assert_only_copy(cluster.dir(), &file, &token);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs curl"]
fn init_prints_a_command_that_works_but_not_the_token() {
    let dir = tempfile::Builder::new()
        .prefix("it's $x")
        .tempdir()
        .unwrap();
    let base_port = free_base_port(1);
    let mut init = quorate_command();
    init.arg("init").arg(dir.path().join("cluster"));
    init.args(["--nodes", "1", "--base-port", &base_port.to_string()]);
    let printed = quorate_tests::run(&mut init).expect(0);
    let mut cluster = Cluster::existing(dir, "127.0.0.1", base_port, 1);
    let printed = format!("{}{}", printed.text(), printed.stderr);
    assert!(!printed.contains(&cluster.first_token()));

    cluster.start_all_with(|_, server| _ = without_open_settings(server));
    let curl = printed.lines().find(|line| line.starts_with("curl "));
    let mut shell = Command::new("bash");
    shell.args(["-c", curl.unwrap()]).env("no_proxy", "*");
    let _ = quorate_tests::run(&mut shell).expect(0);
    run(&cluster, 0, "put cart ada milk");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn the_revoked_first_token_stays_revoked() {
    let mut cluster = start(3);
    let token = cluster.first_token();
    let list = |cluster: &Cluster, node, token: &str| {
        status("GET", &cluster.address(node), "/v1/buckets", Some(token))
    };
    for node in 1..=3 {
        assert_eq!(list(&cluster, node, &token), 200, "node {node}");
    }
    let created = cluster.ok(&["access", "create", "shop", "--role", "buckets"]);
    let shop = created.text().trim();
    run(&cluster, 0, "access revoke first");

    // Without its entry, only the revocation list keeps the nodes from adding the token again.
    let mut table = quorate_access::AccessTable::default();
    let grant = quorate_access::Grant {
        roles: [quorate_access::Role::Buckets].into(),
        buckets: Vec::new(),
    };
    let other = table.add_token("other", grant, 0, None, [1; 32]).unwrap();
    replace_credentials(&cluster, &table);
    cluster.kill_nodes(&[1, 2, 3]);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    cluster.start_all();
    for node in 1..=3 {
        assert_eq!(list(&cluster, node, &other), 200, "node {node}");
        assert_eq!(list(&cluster, node, shop), 401, "node {node}");
        assert_eq!(list(&cluster, node, &token), 401, "node {node}");
    }
    assert!(!run(&cluster, 0, "access list").contains("first"));
}

fn replace_credentials(cluster: &Cluster, table: &quorate_access::AccessTable) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let client = quorate_client::Client::connect(cluster.client_config()).await;
        let client = client.unwrap().for_commands();
        let bucket = client.bucket(quorate_protocol::CLUSTER_BUCKET);
        let put = bucket.put(quorate_access::ACCESS_KEY, table.encode());
        put.w(quorate_protocol::Quorum::All).await.unwrap();
    });
}

/// Starts a gateway with default settings. Returns its process, and its HTTP and Redis addresses.
fn start_gateway(cluster: &Cluster, name: &str, roles: &str) -> (Process, String, String) {
    let dir = cluster.dir().join(name);
    let files = dir.to_str().unwrap();
    cluster.ok(&["certificates", "issue", "gateway", files, "--role", roles]);
    let http = free_address();
    let redis = free_address();
    let mut gateway = quorate_command();
    without_open_settings(&mut gateway)
        .args(["gateway", "--http-listen", &http, "--redis-listen", &redis])
        .arg("--config")
        .arg(dir.join("client.toml"));
    let process = Process::start(&mut gateway, cluster.dir(), name);
    (process, http, redis)
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_gateway_requires_tokens_and_exits_if_it_cannot_check_them() {
    let cluster = start(1);
    let (mut blind, ..) = start_gateway(&cluster, "blind", "write,buckets");
    assert_eq!(blind.ended(BOUND).code(), Some(1));
    for words in ["'metrics'", "http_authentication = \"token\"", "\"none\""] {
        assert_says(&blind.log(), words);
    }

    // The node may still know the certificate's previous roles.
    let (gateway, http, redis) = start_gateway(&cluster, "gateway", "write,buckets,metrics");
    let is_ready = wait_until(BOUND, || is_ok(&format!("http://{http}/readyz")));
    assert!(is_ready, "{}", gateway.log());
    assert_requires_token(&http, &redis, &cluster.first_token());
}

#[test]
fn a_missing_bucket_is_reported_with_a_command_that_creates_it() {
    let cluster = start(1);
    let token = cluster.first_token();
    let put = || request("PUT", &cluster.url(1, "cart", "ada"), Some(&token), "milk");
    let (status, problem) = put();
    assert_eq!(status, 404);
    assert_says(&problem, "PUT /v1/buckets/cart");
    assert_says(&problem, "`quorate bucket create cart`");
    let error = run(&cluster, 3, "put cart ada milk");
    assert_says(&error, "`quorate bucket create cart`");
    run(&cluster, 0, "bucket create cart");
    assert_eq!(put().0, 204);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_creation_hides_no_acknowledged_put() {
    let cluster = start(3);
    let token = cluster.first_token();
    let authorization = format!("Bearer {token}");
    let token = Some(token.as_str());
    for round in 0..40 {
        let bucket = format!("b{round}");
        let write_until_created = |node: u16| {
            let url = cluster.url(node, &bucket, &node.to_string());
            // Vary the start, so that some puts arrive after the creation has found no keys.
            thread::sleep(Duration::from_micros(250) * round);
            assert!(wait_until(BOUND, || request("PUT", &url, token, "v").0 == 204));
            url
        };
        thread::scope(|scope| {
            let writers = [2, 3].map(|node| scope.spawn(move || write_until_created(node)));
            let url = format!("{}/v1/buckets/{bucket}", cluster.origin(1));
            let headers = [
                ("Authorization", authorization.as_str()),
                ("Content-Type", "application/json"),
            ];
            let created = send("PUT", &url, &headers, r#"{"kind": "lww"}"#);
            // A conflict means that a put has created the bucket, which hides nothing.
            let is_conflict = created.status() == 409;
            assert!(created.status().is_success() || is_conflict, "{created:?}");
            for url in writers.map(|writer| writer.join().unwrap()) {
                assert_eq!(request("GET", &url, token, ""), (200, "v".to_owned()));
            }
        });
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn data_of_an_earlier_release_requires_both_settings() {
    for release in releases() {
        if !["0.2.0", "0.3.0"].iter().any(|old| release.ends_with(old)) {
            continue;
        }
        let cluster = unpack(&release);
        let node = MEMBERS[0];
        let before = read_tree(cluster.dir());
        let server = |flags: &[&str]| {
            quorate_tests::run(without_open_settings(&mut cluster.server(node)).args(flags))
        };
        for flags in [&["--check-config"][..], &[]] {
            let error = server(flags).expect(1).stderr;
            for words in ["http_authentication = \"token\"", "or \"none\""] {
                assert_says(&error, words);
            }
            for words in ["auto_create_buckets = false", "or true"] {
                assert_says(&error, words);
            }
        }
        let authentication = "--http-authentication=token";
        let error = server(&[authentication]).expect(1).stderr;
        assert_says(&error, "auto_create_buckets");
        assert!(!error.contains("http_authentication"), "{error}");
        let both = [
            authentication,
            "--auto-create-buckets=false",
            "--check-config",
        ];
        let _ = server(&both).expect(0);
        let mut enroll = quorate_tests::quorate_command();
        enroll.arg("enroll").arg(cluster.dir().join("cluster"));
        let refused = quorate_tests::run(enroll.args(["--name", "new", "--host", "127.0.0.1"]));
        assert_ne!(refused.code, Some(0));
        assert_says(&refused.stderr, "auto_create_buckets = false");
        assert!(before == read_tree(cluster.dir()), "a file was changed");
    }
}

/// A machine that has grown has nodes of different ages.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn one_node_with_old_data_keeps_its_whole_machine_from_starting() {
    let mut cluster = Cluster::init_with_defaults(2, 0, &["--nodes-per-machine", "2"]);
    cluster.start_node_as(1, &mut machine_server(&cluster));
    cluster.await_node(2);
    cluster.stop_node(1, BOUND);

    fs::remove_file(cluster.data_dir(2).join("CREATED")).unwrap();
    let before = read_tree(&cluster.data_dir(1));
    let error = quorate_tests::run(&mut machine_server(&cluster))
        .expect(1)
        .stderr;
    assert_says(&error, "node-2/data is from a version before 0.4.0");
    assert!(before == read_tree(&cluster.data_dir(1)), "node-1 has run");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn new_nodes_restart_without_explicit_settings() {
    let mut cluster = init(1, 1);
    cluster.start_all();
    let file = cluster.enroll(2);
    cluster.ok(&["cluster", "join", file.to_str().unwrap()]);
    quorate_tests::changes::complete(&cluster);
    cluster.kill_nodes(&[1, 2]);
    for node in [1, 2] {
        let _ = quorate_tests::run(cluster.server(node).arg("--check-config")).expect(0);
        cluster.start_node(node);
    }
    cluster.await_all();
    let list = |token| status("GET", &cluster.address(2), "/v1/buckets", token);
    assert_eq!(list(None), 401);
    assert_eq!(list(Some(&cluster.first_token())), 200);
}

/// In Kubernetes, `quorate prepare` writes the configuration from a Secret.
#[test]
fn a_container_accepts_the_first_token_without_having_it() {
    let mut cluster = init(1, 0);
    let secret = cluster.dir().join("secret");
    fs::create_dir(&secret).unwrap();
    let files = cluster.dir().join("cluster");
    let ca = fs::read_dir(files.join("ca")).unwrap();
    let sources = ca.map(|entry| entry.unwrap().path());
    for source in sources.chain([files.join("layout.json")]) {
        if source.is_file() {
            fs::copy(&source, secret.join(source.file_name().unwrap())).unwrap();
        }
    }
    let volume = cluster.dir().join("volume");
    let mut prepare = quorate_command();
    prepare.arg("prepare").args([&secret, &volume]);
    let _ = quorate_tests::run(prepare.args(["--name=node-1", "--host=127.0.0.1"])).expect(0);
    let config = volume.join("node-1.toml");
    let mut server = quorate_command();
    without_open_settings(&mut server).args(["server", "--config"]);
    cluster.start_node_as(1, server.arg(&config));
    cluster.ok(&["create-cluster", "--config", config.to_str().unwrap()]);
    cluster.await_node(1);

    let token = cluster.first_token();
    let list = |token| status("GET", &cluster.address(1), "/v1/buckets", token);
    assert_eq!(list(None), 401);
    assert_eq!(list(Some(&token)), 200);
    cluster.stop_node(1, BOUND);
    assert_only_copy(cluster.dir(), &files.join("client/token.header"), &token);
}
