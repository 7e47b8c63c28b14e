//! Tests `quorate dev`, which runs a whole cluster in one process, through HTTP clients and the
//! CLI.

use std::time::{Duration, Instant};

use quorate_tests::{Process, START_MAX, free_base_port, http, quorate_command, run, wait_until};
use rustix::process::Signal;

#[test]
fn a_dev_cluster_serves_http_and_is_found_by_the_cli() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let state = dir.path().join("state");
    let base = free_base_port(3);
    let port = base + 1;
    let ours = |arguments: &[&str]| {
        let mut command = quorate_command();
        command.args(arguments).env("XDG_STATE_HOME", &state);
        command
    };
    let began = Instant::now();
    let mut dev = Process::start(
        &mut ours(&["dev", "--http-port", &port.to_string(), "--redis-port", "0"]),
        dir.path(),
        "dev",
    );
    let url =
        |node: u16, key: &str| format!("http://127.0.0.1:{}/v1/buckets/b/keys/{key}", port + node);
    let agent = http();
    let stored = wait_until(START_MAX, || {
        agent
            .put(url(0, "first"))
            .send("1")
            .is_ok_and(|response| response.status() == 204)
    });
    assert!(
        stored,
        "no put was answered; dev said:\n{}{}",
        dev.stdout(),
        dev.log()
    );
    eprintln!(
        "from `quorate dev` to the first answered put: {:?}",
        began.elapsed()
    );

    // The first put only needed a quorum and one node's HTTP port. The following requests use every
    // node.
    for node in 0..3 {
        let ready = format!("http://127.0.0.1:{}/readyz", port + node);
        assert!(
            wait_until(START_MAX, || {
                let response = agent.get(&ready).call();
                response.is_ok_and(|response| response.status() == 200)
            }),
            "node {node} does not become ready; dev said:\n{}",
            dev.log()
        );
    }

    // Put and get through different nodes.
    let context = |response: &ureq::http::Response<ureq::Body>| {
        let header = response
            .headers()
            .get("quorate-context")
            .expect("a context");
        header.to_str().expect("text").to_owned()
    };
    let body = |mut response: ureq::http::Response<ureq::Body>| {
        response.body_mut().read_to_string().expect("a body")
    };
    assert_eq!(
        agent.get(url(0, "k")).call().expect("a response").status(),
        404
    );
    let put = agent
        .put(url(0, "k"))
        .content_type("text/plain")
        .send("milk")
        .expect("a response");
    assert_eq!(put.status(), 204);
    let got = agent.get(url(1, "k")).call().expect("a response");
    assert_eq!(got.status(), 200);
    assert_eq!(
        got.headers().get("content-type").expect("a type"),
        "text/plain"
    );
    assert_eq!(body(got), "milk");

    // A second put replaces the first one. With an empty context, it becomes a sibling. A put with
    // the context of both replaces both.
    let again = agent.put(url(1, "k")).send("rice").expect("a response");
    assert_eq!(again.status(), 204);
    let got = agent.get(url(1, "k")).call().expect("a response");
    assert_eq!((got.status().as_u16(), body(got)), (200, "rice".to_owned()));
    let _ = agent
        .put(url(1, "k"))
        .header("quorate-context", "none")
        .send("eggs")
        .expect("a response");
    let siblings = agent.get(url(2, "k")).call().expect("a response");
    assert_eq!(siblings.status(), 300);
    assert_eq!(
        siblings
            .headers()
            .get("quorate-siblings")
            .expect("a number"),
        "2"
    );
    let both = context(&siblings);
    let document: serde_json::Value = serde_json::from_str(&body(siblings)).expect("JSON");
    assert_eq!(
        document["siblings"].as_array().map(Vec::len),
        Some(2),
        "{document}"
    );
    let resolved = agent
        .put(url(0, "k"))
        .header("quorate-context", &both)
        .send("milk, eggs")
        .expect("a response");
    assert_eq!(resolved.status(), 204);
    let got = agent.get(url(1, "k")).call().expect("a response");
    assert_eq!(got.status(), 200);
    let read = context(&got);
    assert_eq!(body(got), "milk, eggs");

    // The CLI finds the cluster without any configuration.
    let found = run(&mut ours(&["get", "b", "k"])).expect(0);
    assert_eq!(found.text(), "milk, eggs");
    let deleted = agent
        .delete(url(2, "k"))
        .header("quorate-context", &read)
        .call()
        .expect("a response");
    assert_eq!(deleted.status(), 204);
    assert_eq!(
        agent.get(url(0, "k")).call().expect("a response").status(),
        404
    );
    let _ = run(&mut ours(&["get", "b", "k"])).expect(3);

    // A put with an old context does not restore the deleted value.
    let stale = agent
        .put(url(0, "k"))
        .header("quorate-context", &both)
        .send("again")
        .expect("a response");
    assert_eq!(stale.status(), 204);
    assert_eq!(run(&mut ours(&["get", "b", "k"])).expect(0).text(), "again");

    dev.stop(Duration::from_secs(20));
    assert!(dev.stdout().contains("curl"), "{}", dev.stdout());
    let gone = run(&mut ours(&["get", "b", "k"])).expect(2);
    assert!(gone.stderr.contains("quorate dev"), "{gone:?}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn the_cli_ignores_a_killed_dev_cluster_and_its_data_is_kept() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let state = dir.path().join("state");
    let data_path = dir.path().join("data");
    let data = data_path.to_str().expect("a path in UTF-8");
    let ours = |arguments: &[&str]| {
        let mut command = quorate_command();
        command.args(arguments).env("XDG_STATE_HOME", &state);
        command
    };
    let dev = |name: &str| {
        let port = (free_base_port(3) + 1).to_string();
        Process::start(
            &mut ours(&[
                "dev",
                "--data-dir",
                data,
                "--http-port",
                &port,
                "--redis-port",
                "0",
            ]),
            dir.path(),
            name,
        )
    };
    let mut first = dev("first");
    let found = wait_until(START_MAX, || {
        run(&mut ours(&["put", "b", "k", "kept"])).code == Some(0)
    });
    assert!(found, "dev said:\n{}", first.log());
    first.kill();
    let gone = run(&mut ours(&["get", "b", "k"])).expect(2);
    assert!(gone.stderr.contains("quorate dev"), "{gone:?}");

    let mut second = dev("second");
    let found = wait_until(START_MAX, || {
        run(&mut ours(&["ready", "--timeout", "1s"])).code == Some(0)
    });
    assert!(found, "dev said:\n{}", second.log());
    assert_eq!(run(&mut ours(&["get", "b", "k"])).expect(0).text(), "kept");
    second.signal(Signal::INT);
    assert!(second.ended(Duration::from_secs(20)).success());
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn latency_between_regions_is_simulated() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let state = dir.path().join("state");
    let data_path = dir.path().join("data");
    let data = data_path.to_str().expect("a path in UTF-8");
    let ours = |arguments: &[&str]| {
        let mut command = quorate_command();
        command.args(arguments).env("XDG_STATE_HOME", &state);
        command
    };
    for (arguments, words) in [
        (&["--latency"][..], "--regions"),
        (&["--regions", "eu", "--latency"], "try --regions eu,us,ap"),
        (
            &["--regions", "eu,us", "--latency", "eu:uk=5ms"],
            "(regions: eu, us)",
        ),
        (
            &["--regions", "eu,us", "--latency", "eu:us"],
            "such as eu:us=45ms",
        ),
        (
            &["--regions", "eu,us", "--latency", "eu:us=fast"],
            "invalid duration 'fast'",
        ),
    ] {
        let rejected = run(ours(&["dev"]).args(arguments));
        assert!(
            rejected.code != Some(0) && rejected.stderr.contains(words),
            "{rejected:?}"
        );
    }

    // Two rounds, because in the second one the nodes already have a layout on disk.
    for round in ["first", "second"] {
        let base = free_base_port(3);
        let port = (base + 1).to_string();
        let mut arguments = vec!["dev", "--data-dir", data, "--http-port", &port];
        // Another test may use the usual ports.
        arguments.extend(["--redis-port", "0"]);
        arguments.extend([
            "--regions",
            "eu,us,ap",
            "--latency",
            "eu:us=60ms,us:ap=60ms",
        ]);
        let mut dev = Process::start(&mut ours(&arguments), dir.path(), round);
        let url = format!("http://127.0.0.1:{port}/v1/buckets/b/keys/{round}");
        let agent = http();
        let put = |w: &str| {
            let began = Instant::now();
            let response = agent.put(format!("{url}?w={w}")).send("x");
            response
                .is_ok_and(|response| response.status() == 204)
                .then(|| began.elapsed())
        };
        let mut slow = None;
        let is_stored = wait_until(START_MAX, || {
            slow = put("each_quorum");
            slow.is_some()
        });
        assert!(is_stored, "no put was answered; dev said:\n{}", dev.log());
        // A round trip between `eu` and `ap` takes 220 ms, the default, because the arguments do
        // not set that pair.
        assert!(slow >= Some(Duration::from_millis(220)), "{slow:?}");
        // Some of these writes may be slow on a busy machine, so one fast write is enough.
        let is_local = wait_until(START_MAX, || {
            put("one").is_some_and(|took| took < Duration::from_millis(100))
        });
        assert!(is_local, "no write to its own region was fast");
        let client = format!("{data}/client-us.toml");
        let _ = run(ours(&["get", "b", round]).env("QUORATE_CONFIG", client)).expect(0);
        dev.stop(Duration::from_secs(20));
    }
}

/// The latency makes the nodes slow to connect.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_dev_cluster_serves_puts_once_it_has_printed_its_addresses() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = quorate_command();
    command
        .env("XDG_STATE_HOME", dir.path())
        .env("TMPDIR", dir.path());
    command.args(["dev", "--http-port", "0", "-o", "json"]);
    command.args(["--regions", "eu,us,ap", "--latency"]);
    let dev = Process::start(&mut command, dir.path(), "dev");
    let printed = || serde_json::from_str::<serde_json::Value>(&dev.stdout());
    assert!(wait_until(START_MAX, || printed().is_ok()), "{}", dev.log());
    let printed = printed().expect("JSON");
    let url = printed["nodes"][0]["url"].as_str().expect("a URL");
    let put = http()
        .put(format!("{url}/v1/buckets/b/keys/k?w=2"))
        .send("v");
    assert_eq!(put.expect("a response").status(), 204);
}
