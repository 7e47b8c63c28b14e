//! Puts, gets and deletes over HTTP and the native protocol.

use quorate_client::{Client, Quorum};

use crate::common::{Cluster, run};

#[test]
fn every_node_returns_a_stored_value() {
    let cluster = Cluster::start(3);
    let put = cluster.http(
        0,
        "PUT",
        "b/keys/k",
        &[("Content-Type", "text/plain")],
        "milk",
    );
    assert_eq!((put.status, put.context.is_some()), (204, true), "{put:?}");
    for at in 0..3 {
        let got = cluster.get(at, "b/keys/k");
        assert_eq!((got.status, got.body.as_str()), (200, "milk"));
    }
    run(async {
        let client = cluster.client().await;
        let read = client
            .bucket("b")
            .get("k")
            .r(Quorum::All)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(read.siblings.len(), 1);
        assert_eq!(read.siblings[0].value.data, "milk");
        assert_eq!(
            read.siblings[0].value.content_type.as_deref(),
            Some("text/plain")
        );
        client
            .bucket("b")
            .delete("k")
            .context(read.context)
            .await
            .unwrap();
        assert_eq!(client.bucket("b").get("k").await.unwrap(), None);
    });
    assert_eq!(cluster.get(2, "b/keys/k").status, 404);
}

#[test]
fn a_put_replaces_the_value_of_an_earlier_one() {
    let cluster = Cluster::start(3);
    for (at, body) in [(0, "one"), (0, "two"), (1, "three"), (2, "four")] {
        let put = cluster.put(at, "b/keys/k?w=all", body);
        assert_eq!(put.status, 204);
        let got = cluster.get(at, "b/keys/k");
        assert_eq!((got.status, got.body.as_str()), (200, body));
    }
    let got = cluster.get(0, "b/keys/k?r=all");
    assert_eq!((got.status, got.body.as_str()), (200, "four"));
}

/// An absent key has a context too. So a value that is created after the read is not lost.
#[test]
fn values_that_were_not_read_stay_as_siblings_until_a_put_replaces_both() {
    let cluster = Cluster::start(3);
    let absent = cluster.get(0, "b/keys/k");
    assert_eq!(absent.status, 404);
    let context = [("Quorate-Context", absent.context.as_deref().unwrap())];
    for (at, headers, body) in [(0, &[][..], "one"), (1, &context, "two")] {
        assert_eq!(
            cluster.http(at, "PUT", "b/keys/k", headers, body).status,
            204
        );
    }
    let both = cluster.get(2, "b/keys/k");
    assert_eq!(both.status, 300, "{both:?}");
    run(async {
        let client = cluster.client().await;
        let read = client.bucket("b").get("k").await.unwrap().unwrap();
        let mut values: Vec<_> = read.siblings.iter().map(|s| s.value.data.clone()).collect();
        values.sort();
        assert_eq!(values, ["one", "two"]);
        let own = client
            .bucket("b")
            .put("k", "both")
            .context(read.context)
            .w(Quorum::All)
            .await
            .unwrap();
        // The context of the put covers only that write.
        client
            .bucket("b")
            .put("k", "later")
            .context(own)
            .await
            .unwrap();
    });
    let one = cluster.get(0, "b/keys/k");
    assert_eq!((one.status, one.body.as_str()), (200, "later"));
    let headers = [("Quorate-Context", one.context.as_deref().unwrap())];
    assert_eq!(
        cluster.http(1, "DELETE", "b/keys/k", &headers, "").status,
        204
    );
    assert_eq!(cluster.get(2, "b/keys/k").status, 404);
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_no_replica_forwards_requests() {
    let cluster = Cluster::start(5);
    run(async {
        let client = cluster.client().await;
        // For each node, some of these keys have their replicas elsewhere.
        for key in 0..40 {
            client
                .bucket("b")
                .put(format!("k{key}"), format!("v{key}"))
                .await
                .unwrap();
        }
    });
    for at in 0..5 {
        for key in 0..40 {
            let path = format!("b/keys/k{key}");
            let got = cluster.get(at, &path);
            assert_eq!(
                (got.status, got.body),
                (200, format!("v{key}")),
                "k{key} through node {at}"
            );
        }
        let path = format!("b/keys/through-{at}");
        assert_eq!(cluster.put(at, &path, "x").status, 204);
    }
}

#[test]
#[ignore = "slow"]
fn large_and_empty_values_come_back_whole() {
    let cluster = Cluster::start(3);
    let large: Vec<u8> = (0..8 << 20).map(|i: usize| (i % 251) as u8).collect();
    run(async {
        let client = cluster.client().await;
        client.bucket("b").put("empty", "").await.unwrap();
        client
            .bucket("b")
            .put("large", large.clone())
            .w(Quorum::All)
            .await
            .unwrap();
        let read = client
            .bucket("b")
            .get("large")
            .r(Quorum::All)
            .await
            .unwrap()
            .unwrap();
        assert!(
            read.siblings[0].value.data == large,
            "the value was changed"
        );
        let read = client.bucket("b").get("empty").await.unwrap().unwrap();
        assert!(read.siblings[0].value.data.is_empty());

        let error = client
            .bucket("b")
            .put("over", vec![0; (8 << 20) + 1])
            .await
            .unwrap_err();
        assert!(
            !error.is_outcome_unknown() && error.to_string().contains("limit"),
            "{error}"
        );
    });
}

#[test]
fn impossible_requests_are_rejected_with_the_reason() {
    let cluster = Cluster::start(3);
    assert_eq!(cluster.put(0, "b/keys/k?w=4", "x").status, 422);
    assert_eq!(cluster.put(0, "b/keys/k?w=many", "x").status, 400);
    run(async {
        let client: Client = cluster.client().await;
        let error = client.bucket("b").put("k", "x").w(4).await.unwrap_err();
        assert!(!error.is_outcome_unknown(), "{error}");
        let error = client
            .bucket("b")
            .put("k", "x")
            .context("Pw".parse::<quorate_client::Context>().unwrap())
            .await
            .unwrap_err();
        assert!(error.to_string().contains("context"), "{error}");
        assert_eq!(client.bucket("b").get("k").await.unwrap(), None);
    });
}

#[test]
fn altered_and_foreign_contexts_are_rejected() {
    let ours = Cluster::start(1);
    let theirs = Cluster::start(1);
    let context = |cluster: &Cluster, path: &str| {
        let stored = cluster.put(0, path, "x");
        stored.context.expect("the response to a put has a context")
    };
    let good = context(&ours, "b/keys/k");
    // Change a character in the middle, because every character there is significant.
    let (head, tail) = good.split_at(20);
    let altered = match tail.strip_prefix('A') {
        Some(rest) => format!("{head}B{rest}"),
        None => format!("{head}A{}", &tail[1..]),
    };
    let bad = [
        ("altered", altered),
        ("truncated", good[..good.len() - 4].to_owned()),
        ("of another key", context(&ours, "b/keys/other")),
        ("of another bucket", context(&ours, "c/keys/k")),
        ("of another cluster", context(&theirs, "b/keys/k")),
        ("made up", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA".to_owned()),
    ];
    for (what, context) in &bad {
        for method in ["PUT", "DELETE"] {
            let rejected = ours.http(0, method, "b/keys/k", &[("Quorate-Context", context)], "");
            assert_eq!(
                rejected.status, 400,
                "{method} with one {what}: {rejected:?}"
            );
            assert!(
                rejected.body.contains("urn:quorate:problem:bad-context"),
                "{rejected:?}"
            );
            assert!(
                rejected.body.contains("invalid causal context"),
                "{rejected:?}"
            );
        }
        let read = ours.get(0, "b/keys/k");
        assert_eq!(
            (read.status, read.body.as_str()),
            (200, "x"),
            "after one {what}"
        );
    }
    let good = ours.http(0, "DELETE", "b/keys/k", &[("Quorate-Context", &good)], "");
    assert_eq!(good.status, 204, "{good:?}");
}
