//! Tests operator tools: status, correlated logs, resource limits, shell completions and
//! manual pages.

use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, Process, http, quorate_command, run, wait_until};
use serde_json::Value;

/// The timeout for steps that take a moment on an idle machine.
const SOON: Duration = Duration::from_secs(30);

#[test]
#[cfg(target_os = "linux")]
fn a_server_disables_transparent_huge_pages() {
    let mut cluster = Cluster::start(1);
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.node(1).id())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

#[test]
fn status_shows_nodes_and_problems() {
    let mut cluster = Cluster::start(3);
    assert!(wait_until(SOON, || cluster
        .cli(&["status", "--check"])
        .code
        == Some(0)));
    let well = cluster.ok(&["status"]);
    for word in [
        "node-1",
        "node-2",
        "node-3",
        "OWNS",
        "33.3%",
        "Cluster is healthy.",
    ] {
        assert!(well.text().contains(word), "{word}: {well:?}");
    }
    assert!(well.text().contains(&cluster.address(2)), "{well:?}");
    let json = cluster.ok(&["status", "-o", "json"]).json();
    assert_eq!(json["nodes"].as_array().map(Vec::len), Some(3), "{json}");
    assert_eq!(json["warnings"], serde_json::json!([]));
    let asked = cluster.cli(&["status", "-o", "json", "--endpoint", &cluster.address(3)]);
    assert_eq!(asked.expect(0).json()["served_by"], "node-3");

    for key in ["a", "b", "c"] {
        cluster.ok(&["put", "letters", key, "v"]);
    }
    let is_exact = |node: &Value| node["keys"] == 3 && node["keys_counted"] == true;
    assert!(
        wait_until(SOON, || {
            let json = cluster.ok(&["status", "-o", "json"]).json();
            json["nodes"].as_array().unwrap().iter().all(is_exact)
        }),
        "not every node has counted three keys"
    );

    cluster.kill_node(3);
    let one = cluster.address(1);
    assert!(wait_until(SOON, || {
        cluster.cli(&["status", "--endpoint", &one, "--check"]).code == Some(1)
    }));
    let down = cluster.ok(&["status", "--endpoint", &one]);
    assert!(down.text().contains("]: node-3"), "{down:?}");
    assert!(!down.text().contains("Cluster is healthy"), "{down:?}");
    // A node without a quorum still serves status requests.
    cluster.kill_node(2);
    assert!(wait_until(SOON, || {
        let alone = cluster.ok(&["status", "--endpoint", &one]);
        alone.text().contains("[node_not_ready]: node-1")
            && alone.text().contains("[node_down]: node-2")
    }));
    cluster.kill_node(1);
    let nobody = cluster.cli(&["status", "--endpoint", &one]).expect(1);
    assert!(nobody.stderr.contains(&one), "{nobody:?}");
}

/// The lines of a log that contain a request's id.
fn lines_about(process: &Process, id: &str) -> Vec<Value> {
    let log = process.log();
    let lines = log.lines().filter(|line| line.contains(id));
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
    lines.map(parse).collect()
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_request_id_is_in_the_logs_of_all_involved_nodes() {
    let cluster = Cluster::init(3);
    let nodes: Vec<Process> = (1..=3)
        .map(|number| {
            let mut server = cluster.server(number);
            server.args(["--log", "debug", "--slow-request-threshold", "1us"]);
            server.env("QUORATE_LOG_FORMAT", "json");
            Process::start(&mut server, cluster.dir(), &format!("node-{number}"))
        })
        .collect();
    // Each expected text is the message of a line, or the step that it reports.
    let has = |process: &Process, id: &str, expected: &[&str]| {
        let lines = lines_about(process, id);
        let is = |line: &Value, text: &str| line["message"] == text || line["step"] == text;
        expected
            .iter()
            .all(|text| lines.iter().any(|line| is(line, text)))
    };
    (1..=3).for_each(|number| cluster.await_node(number));
    let url = format!("{}?w=3", cluster.url(1, "b", "secret-key"));
    let mut id = String::new();
    assert!(wait_until(SOON, || {
        let Ok(reply) = http().put(&url).send("x") else {
            return false;
        };
        let header = reply.headers().get("quorate-request-id");
        id = header
            .expect("every response has it")
            .to_str()
            .expect("text")
            .to_owned();
        // A node forwards writes until it has checked its own directory with the others.
        let is_coordinator = || has(&nodes[0], &id, &["local replica"]);
        reply.status() == 204 && wait_until(Duration::from_secs(2), is_coordinator)
    }));
    assert_eq!(id.len(), 32, "{id}");
    let coordinator = ["put", "local replica", "merge", "responded", "slow request"];
    let expected = [&coordinator[..], &["merge"], &["merge"]];
    for (node, expected) in nodes.iter().zip(expected) {
        assert!(
            wait_until(SOON, || has(node, &id, expected)),
            "{:#?}",
            lines_about(node, &id)
        );
    }
    let lines = lines_about(&nodes[0], &id);
    let slow = lines
        .iter()
        .find(|line| line["message"] == "slow request")
        .expect("one");
    assert_eq!(
        (&slow["operation"], &slow["outcome"]),
        (&"put".into(), &"Written".into())
    );
    assert_eq!(
        (&slow["bucket"], &slow["key_bytes"]),
        (&"b".into(), &10.into())
    );
    assert_eq!(slow["key"], "secret-key", "debug logs contain the key");
    for node in ["node-1", "node-2", "node-3"] {
        let replicas = slow["replicas"].as_str().expect("text");
        assert!(replicas.contains(&format!("{node}=")), "{slow}");
    }
    // Every line of a JSON log is valid JSON.
    for line in nodes[0].log().lines() {
        let _: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn slow_requests_are_logged_without_keys_and_with_a_limit() {
    let mut cluster = Cluster::init(1);
    let mut server = cluster.server(1);
    let node = Process::start(
        server.args(["--slow-request-threshold", "1us"]),
        cluster.dir(),
        "slow",
    );
    let address = cluster.address(1);
    cluster.ok(&["ready", "--endpoint", &address, "--timeout", "60s"]);
    for number in 0..40 {
        let url = cluster.url(1, "b", &format!("secret-{number}"));
        assert_eq!(
            http().put(&url).send("x").expect("a response").status(),
            204
        );
    }
    let log = crate::common::await_log(&node, "slow request", 10);
    let slow = log
        .lines()
        .filter(|line| line.contains("slow request"))
        .count();
    assert!((10..=30).contains(&slow), "{slow} lines:\n{log}");
    assert!(log.contains("key_bytes=8"), "{log}");
    assert!(!log.contains("secret"), "{log}");
    drop(node);
    // By default, a healthy node logs no slow requests.
    cluster.start_node(1);
    cluster.await_all();
    cluster.ok(&["put", "b", "k", "v", "--w", "1"]);
    cluster.node(1).stop(Duration::from_secs(20));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn invalid_log_settings_are_rejected() {
    let cluster = Cluster::init(1);
    let wrong = run(cluster.server(1).args(["--log-format", "xml"])).expect(1);
    assert!(
        wrong.stderr.contains("log_format = \"xml\"") && wrong.stderr.contains("json"),
        "{wrong:?}"
    );
    let wrong = run(cluster
        .server(1)
        .env("QUORATE_SLOW_REQUEST_THRESHOLD", "soon"))
    .expect(1);
    assert!(
        wrong.stderr.contains("QUORATE_SLOW_REQUEST_THRESHOLD") && wrong.stderr.contains("250ms"),
        "{wrong:?}"
    );
    let wrong = run(cluster.server(1).args(["--disk-reserve", "half"])).expect(1);
    assert!(
        wrong.stderr.contains("disk_reserve") && wrong.stderr.contains("5%"),
        "{wrong:?}"
    );
    let checked = run(cluster
        .server(1)
        .args(["--check-config", "--disk-reserve", "7%"]))
    .expect(0);
    assert!(checked.text().contains("7%"), "{checked:?}");
    let wrong = run(quorate_command().args(["dev", "--log-format", "xml"])).expect(2);
    assert!(wrong.stderr.contains("json"), "{wrong:?}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_dev_cluster_can_log_json() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut dev = quorate_command();
    dev.args([
        "dev",
        "--http-port",
        "0",
        "--log",
        "info",
        "--log-format",
        "json",
    ]);
    dev.env("XDG_STATE_HOME", dir.path());
    let mut dev = Process::start(&mut dev, dir.path(), "dev");
    assert!(
        wait_until(SOON, || dev.log().matches("\"started\"").count() == 3),
        "{}",
        dev.log()
    );
    for line in dev.log().lines() {
        let line: Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert!(
            line["level"].is_string() && line["timestamp"].is_string(),
            "{line}"
        );
    }
    dev.stop(Duration::from_secs(20));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_too_low_limit_on_open_files_is_rejected() {
    let cluster = Cluster::init(1);
    let server = cluster.server(1);
    let limited = |limits: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{limits}; exec \"$@\""), "sh"]);
        shell.arg(server.get_program()).args(server.get_args());
        shell.envs(quorate_tests::OPEN_SETTINGS);
        shell
    };
    let rejected = run(&mut limited("ulimit -n 500")).expect(1);
    assert!(
        rejected.stderr.contains("500") && rejected.stderr.contains("1024"),
        "{rejected:?}"
    );
    assert!(!cluster.data_dir(1).join("db").exists(), "nothing was made");
    // If only the soft limit is too low, the node raises it.
    let mut node = Process::start(&mut limited("ulimit -S -n 500"), cluster.dir(), "soft");
    let address = cluster.address(1);
    cluster.ok(&["ready", "--endpoint", &address, "--timeout", "60s"]);
    node.stop(Duration::from_secs(20));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn completions_and_manual_pages_are_generated() {
    let bare = |arguments: &[&str]| run(quorate_command().args(arguments));
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = bare(&["completions", shell]).expect(0);
        for word in ["status", "--endpoint", "check-config"] {
            let word = if shell == "fish" {
                word.trim_start_matches('-')
            } else {
                word
            };
            assert!(script.text().contains(word), "{shell}: {word}");
        }
    }
    let _ = bare(&["completions", "cmd"]).expect(2);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script = dir.path().join("quorate.bash");
    fs::write(&script, bare(&["completions", "bash"]).expect(0).stdout).expect("a file");
    let completed = run(Command::new("bash").arg("-c").arg(format!(
        "set -e; source {}; COMP_WORDS=(quorate stat); COMP_CWORD=1; \
         _quorate quorate stat quorate; echo ${{COMPREPLY[@]}}",
        script.display()
    )))
    .expect(0);
    assert_eq!(completed.text(), "status\n");

    let page = bare(&["man"]).expect(0);
    assert!(page.text().contains(".TH quorate 1"), "{page:?}");
    let pages = dir.path().join("man/man1");
    let text = pages.to_str().expect("UTF-8");
    let written = bare(&["man", "--dir", text, "-o", "json"]).expect(0).json();
    assert!(
        written["pages"].as_array().map_or(0, Vec::len) > 10,
        "{written}"
    );
    for name in ["quorate.1", "quorate-server.1", "quorate-status.1"] {
        let page = fs::read_to_string(pages.join(name)).expect(name);
        assert!(page.contains(".TH quorate"), "{name}: {page}");
    }
    let server = fs::read_to_string(pages.join("quorate-server.1")).expect("a page");
    assert!(
        server.contains("disk") && server.contains("QUORATE_DISK_RESERVE"),
        "keys are in the manual"
    );
}
