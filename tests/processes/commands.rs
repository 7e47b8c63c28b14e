//! Tests the contract of the command line: exit codes, output and errors.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate_tests::{
    Cluster, CommandOutput, Process, START_MAX, free_base_port, is_ok, quorate_command, run,
    wait_until,
};
use rustix::process::Signal;

fn bare(arguments: &[&str]) -> CommandOutput {
    let nowhere = tempfile::tempdir().expect("a temporary directory");
    let mut command = quorate_command();
    command
        .args(arguments)
        .env("XDG_STATE_HOME", nowhere.path());
    run(&mut command)
}

#[test]
fn a_key_is_put_read_resolved_and_deleted() {
    let cluster = Cluster::start(3);
    let cli = |arguments: &[&str]| cluster.cli(arguments);

    assert!(cli(&["get", "b", "k"]).expect(3).stdout.is_empty());
    assert_eq!(
        cli(&["get", "b", "k", "-o", "json"]).expect(3).json()["siblings"],
        serde_json::json!([])
    );
    assert!(cli(&["put", "b", "k", "older"]).expect(0).stdout.is_empty());
    assert!(
        cli(&["put", "b", "k", "first", "--w", "all"])
            .expect(0)
            .stdout
            .is_empty()
    );
    assert_eq!(cli(&["get", "b", "k"]).expect(0).stdout, b"first");

    // A put with an empty context creates a sibling.
    let _ = cli(&[
        "put",
        "b",
        "k",
        "second",
        "--w",
        "all",
        "--context",
        "none",
        "--content-type",
        "text/plain",
        "--meta",
        "by=me",
    ])
    .expect(0);
    let table = cli(&["get", "b", "k"]).expect(6);
    assert!(table.stdout.is_empty(), "{table:?}");
    assert!(
        table.stderr.contains("first") && table.stderr.contains("second"),
        "{table:?}"
    );
    assert!(table.stderr.contains("--context"), "{table:?}");
    let shown = cli(&["get", "b", "k", "-o", "json"]).expect(0).json();
    let siblings = shown["siblings"].as_array().expect("a list");
    assert_eq!(siblings.len(), 2, "{shown}");
    let second = siblings
        .iter()
        .find(|s| s["value"] == "second")
        .expect("the second sibling");
    assert_eq!(second["content_type"], "text/plain");
    assert_eq!(second["meta"]["by"], "me");
    let _ = cli(&["get", "b", "k", "--file", "/dev/null"]).expect(6);

    // A put with the context of both siblings replaces both.
    let context = shown["context"].as_str().expect("a context");
    let stored = cli(&["put", "b", "k", "both", "--context", context, "-o", "json"])
        .expect(0)
        .json();
    assert_eq!(cli(&["get", "b", "k"]).expect(0).stdout, b"both");
    let stale = cli(&["delete", "b", "k", "--context", context]).expect(0);
    assert!(stale.stdout.is_empty());
    assert_eq!(
        cli(&["get", "b", "k"]).expect(0).stdout,
        b"both",
        "a delete removes the values in its context"
    );
    let context = stored["context"].as_str().expect("a context");
    let deleted = cli(&["delete", "b", "k", "--context", context, "-o", "json"])
        .expect(0)
        .json();
    assert_eq!(deleted["deleted"], true);
    let _ = cli(&["get", "b", "k"]).expect(3);

    // Binary values, from a file and from standard input.
    let bytes: Vec<u8> = (0..=255).collect();
    let file = cluster.dir().join("bytes");
    fs::write(&file, &bytes).expect("a file");
    let file = file.to_str().expect("a path in UTF-8");
    let _ = cli(&["put", "b", "file", "--file", file]).expect(0);
    assert_eq!(cli(&["get", "b", "file"]).expect(0).stdout, bytes);
    let copy = cluster.dir().join("copy");
    let _ = cli(&[
        "get",
        "b",
        "file",
        "--file",
        copy.to_str().expect("a path in UTF-8"),
    ])
    .expect(0);
    assert_eq!(fs::read(&copy).expect("it was written"), bytes);
    let mut put = cluster
        .command(&["put", "b", "stdin"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("it starts");
    put.stdin
        .take()
        .expect("a pipe")
        .write_all(&bytes)
        .expect("it reads");
    assert!(put.wait().expect("it ends").success());
    assert_eq!(cli(&["get", "b", "stdin"]).expect(0).stdout, bytes);
    let _ = cli(&["put", "b", "empty", ""]).expect(0);
    assert_eq!(cli(&["get", "b", "empty"]).expect(0).stdout, b"");
    // The user has forgotten the key, and no one types a value.
    let forgotten = cli(&["put", "products/tea", "x"]).expect(2);
    assert!(forgotten.stderr.contains("missing value"), "{forgotten:?}");
    let _ = cli(&["put", "b", "empty", "--file", "-", "--ttl", "60"]).expect(0);

    for line in ["put b file v --if-absent", "delete b k --if-present"] {
        let words: Vec<_> = line.split(' ').collect();
        let _ = cli(&words).expect(4);
        let output = cli(&[words[0], "--help"]);
        let help = output
            .text()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(help.contains("exit code is 4"), "{help}");
    }

    // Exit code 1: the cluster rejects the request. Exit code 2: wrong usage.
    let rejected = cli(&["put", "b", "k", "v", "--w", "4"]).expect(1);
    assert!(rejected.stderr.starts_with("error: "), "{rejected:?}");
    let _ = cli(&["put", "b", "k", "v", "--context", "AAAA"]).expect(1);
    let _ = cli(&["put", "b", "k", "v", "--context", "no base64!"]).expect(2);
    let _ = cli(&["put", "b", "k", "v", "--w", "most"]).expect(2);
    let _ = cli(&["get", "b", "k", "--timeout", "soon"]).expect(2);
    let _ = cli(&["get", "b", &"k".repeat(1025)]).expect(1);

    // HTTP clients see the same data.
    let mut response = quorate_tests::http()
        .get(cluster.url(2, "b", "file"))
        .call()
        .expect("a response");
    assert_eq!(response.body_mut().read_to_vec().expect("a body"), bytes);
    let _ = cli(&["ready", "--timeout", &u64::MAX.to_string()]).expect(0);
    let ready = cli(&["ready", "-o", "json"]).expect(0).json();
    assert_eq!(
        (&ready["nodes"], &ready["layout_version"]),
        (&3.into(), &1.into())
    );
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn directories_are_imported_once_and_verified() {
    let cluster = Cluster::start(3);
    let tree = cluster.dir().join("tree");
    fs::create_dir_all(tree.join("a/b")).expect("a directory");
    fs::write(tree.join("a/b/lib.rs"), "fn main() {}").expect("a file");
    fs::write(tree.join("a/empty"), "").expect("a file");
    fs::write(tree.join("million"), vec![7u8; 1_000_000]).expect("a file");
    fs::write(tree.join("huge"), vec![7u8; 8 * 1024 * 1024 + 1]).expect("a file");
    symlink("a", tree.join("link")).expect("a link");
    let tree = tree.to_str().expect("a path in UTF-8");
    let named = format!("copy={tree}/a");
    let json = |arguments: &[&str], code| {
        let arguments: Vec<&str> = arguments.iter().copied().chain(["-o", "json"]).collect();
        cluster.cli(&arguments).expect(code).json()
    };

    let import = [
        "import",
        "--overwrite",
        "--dir",
        tree,
        "--dir",
        &named,
        "files",
    ];
    let first = json(&import, 1);
    assert_eq!(
        (&first["stored"], &first["unchanged"]),
        (&5.into(), &0.into()),
        "{first}"
    );
    let skipped = &first["problems"]["skipped"];
    assert_eq!(
        (&skipped["value_too_large"], &skipped["symlink"]),
        (&1.into(), &1.into()),
        "{first}"
    );
    let again = json(&import, 1);
    assert_eq!(
        (&again["stored"], &again["unchanged"]),
        (&0.into(), &5.into()),
        "{again}"
    );
    assert_eq!(
        cluster.ok(&["get", "files", "copy/b/lib.rs"]).stdout,
        b"fn main() {}"
    );
    assert_eq!(cluster.ok(&["get", "files", "a/empty"]).stdout, b"");
    let shown = json(&["get", "files", "a/b/lib.rs"], 0);
    assert_eq!(
        shown["siblings"].as_array().map(Vec::len),
        Some(1),
        "{shown}"
    );
    assert_eq!(shown["siblings"][0]["content_type"], "text/plain");

    let verify = [
        "verify", "--dir", tree, "--dir", &named, "files", "--r", "2",
    ];
    assert_eq!(json(&verify, 0)["intact"], 5);
    fs::write(Path::new(tree).join("a/empty"), "no longer").expect("a file");
    let wrong = json(&verify, 1);
    assert_eq!(
        (&wrong["intact"], &wrong["problems"]["failed"]),
        (&3.into(), &2.into()),
        "{wrong}"
    );
    // A second import replaces the values that have changed.
    assert_eq!(json(&import, 1)["stored"], 2);
    assert_eq!(json(&verify, 0)["intact"], 5);

    let _ = cluster
        .cli(&["import", "--overwrite", "--dir", "/nonexistent", "files"])
        .expect(1);
    let _ = cluster.cli(&["import", "--dir", tree]).expect(2);
}

#[test]
fn wrong_usage_exits_with_2_and_every_command_has_help() {
    for command in [
        "dev",
        "init",
        "server",
        "ready",
        "status",
        "get",
        "put",
        "delete",
        "list",
        "import",
        "export",
        "verify",
        "completions",
        "man",
    ] {
        let help = bare(&[command, "--help"]).expect(0);
        assert!(help.text().contains("Usage: quorate"), "{help:?}");
        let _ = bare(&[command, "--no-such-flag"]).expect(2);
    }
    let version = bare(&["--version"]).expect(0);
    assert!(version.text().starts_with("quorate "), "{version:?}");
    let _ = bare(&[]).expect(2);
    let _ = bare(&["frobnicate"]).expect(2);
    let guess = bare(&["cluster", "status"]).expect(2);
    assert!(guess.stderr.contains("`quorate status`"), "{guess:?}");

    let none = bare(&["get", "b", "k"]).expect(2);
    assert!(
        none.stderr.contains("quorate dev") && none.stderr.contains("QUORATE_CONFIG"),
        "{none:?}"
    );
    let missing = bare(&["get", "b", "k", "--config", "/nonexistent/client.toml"]).expect(1);
    assert!(
        missing.stderr.contains("/nonexistent/client.toml"),
        "{missing:?}"
    );
    let _ = bare(&["ready", "--timeout", "200ms"]).expect(2);
}

#[test]
fn init_does_not_overwrite_a_cluster() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let path = temp_dir.path().join("c");
    let dir = path.to_str().expect("a path in UTF-8");
    let base = free_base_port(3);
    let base_text = base.to_string();
    let made = bare(&["init", dir, "--base-port", &base_text, "-o", "json"])
        .expect(0)
        .json();
    let nodes = made["nodes"].as_array().expect("a list");
    assert_eq!(nodes.len(), 3);
    for (number, node) in (1u16..).zip(nodes) {
        let address = format!("127.0.0.1:{}", base + number);
        assert_eq!(
            (&node["quic"], &node["http"]),
            (&address.as_str().into(), &address.as_str().into())
        );
        assert!(Path::new(node["config"].as_str().expect("a path")).is_file());
        assert!(node["data_dir"].is_string() && node["name"].is_string());
    }
    let before = fs::read(Path::new(dir).join("layout.json")).expect("a layout");
    let again = bare(&["init", dir, "--base-port", &base_text]).expect(1);
    assert!(again.stderr.contains(dir), "{again:?}");
    assert_eq!(
        fs::read(Path::new(dir).join("layout.json")).expect("a layout"),
        before,
        "no changes were made"
    );
    let _ = bare(&["init", &format!("{dir}-2"), "--nodes", "0"]).expect(1);
    let small = bare(&["init", &format!("{dir}-3"), "--partitions", "64"]).expect(0);
    assert!(small.stderr.contains("up to 19 nodes"), "{small:?}");
}

#[test]
fn machines_get_the_same_port_unless_they_share_a_host() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().to_str().expect("a path in UTF-8");
    let hosts = "db1,db2,db1";
    let init = bare(&["init", dir, "--host", hosts, "--nodes-per-machine", "2"]).expect(0);
    assert!(init.text().contains("http://127.0.0.1:7399"), "{init:?}");
    assert!(!init.stderr.contains("one core"), "{init:?}");
    let enroll = |host, count| bare(&["enroll", dir, "--host", host, "--nodes", count]).expect(0);
    assert!(enroll("db3", "2").text().contains("http://127.0.0.1:7400"));
    let _ = enroll("db1", "2");
    let _ = enroll("db4", "1");
    let ports = [1, 2, 3, 4, 5, 6].map(|machine| {
        let file = temp_dir.path().join(format!("machine-{machine}.toml"));
        let text = fs::read_to_string(file).expect("a configuration");
        let (_, rest) = text.split_once("machine_http_listen = \"127.0.0.1:")?;
        rest[..4].parse::<u16>().ok()
    });
    assert_eq!(ports[..5], [7400, 7400, 7399, 7400, 7398].map(Some));
    assert_eq!(ports[5], None, "a single node needs no machine address");

    let single = bare(&["enroll", dir, "--host", "db5"]).expect(0);
    assert!(single.stderr.contains("use --nodes 2"), "{single:?}");
}

#[test]
fn init_says_that_it_uses_one_core_per_host() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().to_str().expect("a path in UTF-8");
    let init = bare(&["init", dir, "--host", "db1,db2,db3"]).expect(0);
    assert!(init.stderr.contains("--nodes-per-machine"), "{init:?}");
    let enroll = bare(&["enroll", dir, "--host", "db4"]).expect(0);
    assert!(!enroll.stderr.contains("--nodes"), "{enroll:?}");
}

#[test]
fn ready_reports_the_endpoint_even_if_it_has_not_joined() {
    let mut cluster = Cluster::init_with_capacity(1, 1);
    cluster.enroll(2);
    let address = cluster.address(2);
    let is_waiting = wait_until(START_MAX, || {
        let ready = cluster.cli(&["ready", "--endpoint", &address, "--timeout", "1s"]);
        ready.stderr.contains("node-2 is not ready")
    });
    assert!(is_waiting, "node-2 waits for node-1");

    cluster.start_all();
    let ready = cluster.ok(&["ready", "--endpoint", &address, "-o", "json"]);
    assert_eq!(ready.json()["node"], "node-2");
}

#[test]
fn check_config_hides_passwords_in_urls() {
    let cluster = Cluster::init(1);
    for (url, code) in [
        ("http://ada:hunter2@example.org", 0),
        ("https://ada:hunter2@example.org", 1),
        ("ada:hunter2@example.org", 1),
    ] {
        for format in ["table", "json"] {
            let arguments = ["--check-config", "--otlp-endpoint", url, "-o", format];
            let checked = run(cluster.server(1).args(arguments)).expect(code);
            let output = format!("{}{}", checked.text(), checked.stderr);
            assert!(output.contains("***@example.org"), "{output}");
            assert!(!output.contains("hunter2"), "{output}");
        }
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_node_that_cannot_start_reports_the_reason() {
    let mut cluster = Cluster::init(1);
    let config = cluster.node_config(1);

    let checked = run(cluster.server(1).arg("--check-config")).expect(0);
    assert!(checked.text().contains("node-1"), "{checked:?}");
    let wrong = run(cluster.server(1).args(["--durability", "maybe"])).expect(1);
    assert!(
        wrong.stderr.contains("durability") && wrong.stderr.contains("maybe"),
        "{wrong:?}"
    );
    let wrong = run(cluster
        .server(1)
        .arg("--check-config")
        .env("QUORATE_MAX_SIBLINGS", "0"))
    .expect(1);
    assert!(wrong.stderr.contains("QUORATE_MAX_SIBLINGS"), "{wrong:?}");

    let sound = fs::read_to_string(&config).expect("a configuration");
    fs::write(&config, format!("durabilty = \"os\"\n{sound}")).expect("a configuration");
    let typo = run(&mut cluster.server(1)).expect(1);
    assert!(
        typo.stderr.contains("durabilty") && typo.stderr.contains("durability"),
        "{typo:?}"
    );
    fs::write(&config, &sound).expect("a configuration");

    // Another process uses the node's port.
    let occupied = TcpListener::bind(cluster.address(1)).expect("the port is free");
    let port = run(&mut cluster.server(1)).expect(1);
    assert!(port.stderr.contains(&cluster.address(1)), "{port:?}");
    drop(occupied);

    cluster.start_node(1);
    cluster.await_all();
    // A second process uses the same directory with its own ports.
    let base = free_base_port(2);
    let quic = format!("127.0.0.1:{}", base + 1);
    let http = format!("127.0.0.1:{}", base + 2);
    let second = run(cluster
        .server(1)
        .args(["--quic-listen", &quic, "--http-listen", &http]))
    .expect(1);
    assert!(second.stderr.contains("data"), "{second:?}");
    assert_eq!(
        cluster.ok(&["put", "b", "k", "v", "--w", "1"]).code,
        Some(0),
        "the first process must continue"
    );

    cluster.node(1).stop(Duration::from_secs(20));
    cluster.start_node(1);
    cluster.await_all();
    assert_eq!(cluster.ok(&["get", "b", "k"]).stdout, b"v");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_node_stops_on_either_signal_even_while_it_waits_for_others() {
    for signal in [Signal::TERM, Signal::INT] {
        let cluster = Cluster::init(3);
        let mut alone = Process::start(&mut cluster.server(2), cluster.dir(), "alone");
        let url = format!("http://{}/healthz", cluster.address(2));
        let is_alive = || is_ok(&url);
        assert!(wait_until(START_MAX, is_alive));
        alone.signal(signal);
        let status = alone.ended(Duration::from_secs(20));
        assert!(status.success(), "{signal:?}: {status}");
    }
}

#[test]
fn only_the_owner_can_read_an_export() {
    let cluster = Cluster::start(1);
    cluster.ok(&["put", "b", "k", "v"]);
    let file = cluster.dir().join("b.ndjson");
    cluster.ok(&["export", "b", "--file", file.to_str().unwrap()]);
    let mode = fs::metadata(file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}
