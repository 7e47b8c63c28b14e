//! Tests values that expire, through HTTP and the CLI.

use std::time::Duration;

use quorate_tests::{Cluster, http, wait_until};

/// How long a value with a TTL of one second may take to disappear. Most of it is a margin for busy
/// machines.
const GONE_WITHIN: Duration = Duration::from_secs(30);

#[test]
fn a_value_expires_on_every_node_and_in_every_interface() {
    let cluster = Cluster::start(3);
    let agent = http();
    let put = |url: &str| {
        let response = agent.put(url).send("soon gone").expect("a response");
        assert_eq!(response.status(), 204, "{url}");
    };
    put(&cluster.url(1, "b", "stays?ttl=1h"));
    let response = agent
        .get(cluster.url(2, "b", "stays"))
        .call()
        .expect("a response");
    assert_eq!(response.status(), 200);
    let expires = response
        .headers()
        .get("quorate-expires")
        .expect("it ends")
        .to_str()
        .expect("text")
        .to_owned();
    assert!(expires.ends_with('Z'), "{expires}");

    cluster.ok(&["bucket", "create", "short", "--ttl", "1s"]);
    put(&cluster.url(1, "short", "by-bucket"));
    put(&cluster.url(1, "short", "kept?ttl=none"));
    cluster.ok(&["put", "b", "by-put", "--ttl", "1s", "soon gone"]);
    for (bucket, key) in [("short", "by-bucket"), ("b", "by-put")] {
        for node in 1..=3 {
            let url = cluster.url(node, bucket, key);
            let gone = || agent.get(&url).call().expect("a response").status() == 404;
            assert!(wait_until(GONE_WITHIN, gone), "{url} is still there");
        }
    }
    let kept = agent
        .get(cluster.url(3, "short", "kept"))
        .call()
        .expect("a response");
    assert_eq!(kept.status(), 200);
    assert!(kept.headers().get("quorate-expires").is_none());

    // An export contains the expiry time, and an import does not extend it.
    let out_path = cluster.dir().join("out");
    let out = out_path.to_str().expect("a path of text");
    cluster.ok(&["export", "b", "--file", out]);
    let exported = std::fs::read_to_string(out).expect("it is there");
    assert!(exported.contains(&expires), "{exported}");
    assert!(!exported.contains("by-put"), "{exported}");
    let deleted = agent.delete(cluster.url(1, "b", "stays")).call();
    assert_eq!(deleted.expect("a response").status(), 204);
    let ended = r#"{"bucket":"b","key":"ended","value":"v","expires":"2001-01-01T00:00:00Z"}"#;
    std::fs::write(out, format!("{exported}{ended}\n")).expect("a file");
    let output = cluster
        .ok(&["import", "--overwrite", out, "-o", "json"])
        .json();
    assert_eq!(
        (&output["stored"], &output["expired"]),
        (&1.into(), &1.into())
    );
    let got = cluster.ok(&["get", "b", "stays", "-o", "json"]);
    assert!(got.text().contains(&expires), "{got:?}");

    let rejected = agent
        .put(cluster.url(1, "b", "never?ttl=11y"))
        .send("x")
        .expect("a response");
    assert!([400, 422].contains(&rejected.status().as_u16()));
    let absent = agent
        .get(cluster.url(1, "b", "never"))
        .call()
        .expect("a response");
    assert_eq!(absent.status(), 404);
}
