//! Tests the behaviour that users' own tests rely on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_client::{Client, Error, Kind, Object, Quorum, RejectionKind, Session, Sibling};
use quorate_testing::Cluster;

fn texts(fetched: Option<Object>) -> Vec<String> {
    let siblings = fetched.map_or_else(Vec::new, |fetched| fetched.siblings);
    let text = |s: &Sibling| String::from_utf8_lossy(&s.value.data).into_owned();
    let mut all: Vec<String> = siblings.iter().map(text).collect();
    all.sort();
    all
}

#[tokio::test]
async fn a_killed_node_restarts_with_all_its_data() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    client.bucket("b").put("k", "v").w(Quorum::All).await?;
    for node in 1..=3 {
        cluster.stop(node);
    }
    let gone = client
        .bucket("b")
        .get("k")
        .timeout(Duration::from_millis(50))
        .await;
    assert!(matches!(gone, Err(Error::Unreachable { .. })), "{gone:?}");
    cluster.restart(2);
    cluster.restart(3);
    // After a failed connection, a client waits for a moment before it tries the node again.
    let until = Instant::now() + Duration::from_secs(5);
    let read = loop {
        match client.bucket("b").get("k").await {
            Err(error) if Instant::now() > until => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            Ok(read) => break read,
        }
    };
    assert_eq!(texts(read), ["v"]);
    Ok(())
}

/// Both sides of a partition accept writes, and nothing is lost.
#[tokio::test]
async fn both_sides_of_a_partition_leave_siblings() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    cluster.isolate(1);
    let w = Quorum::Count(1);
    cluster
        .client_at(1)
        .bucket("b")
        .put("k", "here")
        .w(w)
        .await?;
    cluster
        .client_at(2)
        .bucket("b")
        .put("k", "there")
        .w(w)
        .await?;
    let alone = cluster.client_at(1).bucket("b").get("k").r(w).await?;
    assert_eq!(texts(alone), ["here"]);
    cluster.reconnect();
    let all = cluster.client().bucket("b").get("k").r(Quorum::All).await?;
    assert_eq!(texts(all), ["here", "there"]);
    Ok(())
}

async fn counted(client: &Client) -> Result<i64, Error> {
    client.bucket("hits").counter("home").get().await
}

#[tokio::test]
async fn counters_work_and_clusters_are_independent() -> Result<(), Error> {
    let one = Cluster::start(3);
    let other = Cluster::start(1);
    for cluster in [&one, &other] {
        let hits = cluster.client().ensure_bucket("hits");
        hits.kind(Kind::Counter).await?;
    }
    let client = one.client();
    for _ in 0..10 {
        client.bucket("hits").counter("home").incr().await?;
    }
    assert_eq!(
        (counted(&client).await?, counted(&other.client()).await?),
        (10, 0)
    );
    Ok(())
}

/// A session reads its own writes, even from a replica that was disconnected when they were made.
/// Its next put replaces them.
#[tokio::test]
async fn a_session_never_reads_less_than_it_has_seen() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let session = Session::new();
    let at = |node| cluster.client_at(node).in_session(&session);
    let one = Quorum::Count(1);
    cluster.isolate(3);
    at(1).bucket("b").put("k", "first").w(one).await?;
    // This node does not have the write yet. Without a session, it returns no value.
    assert_eq!(
        cluster.client_at(3).bucket("b").get("k").r(one).await?,
        None,
        "without a session"
    );
    let alone = at(3)
        .bucket("b")
        .get("k")
        .r(one)
        .timeout(Duration::from_millis(100));
    let alone = alone.await.expect_err("the node lacks the write");
    assert_eq!(
        alone.rejection(),
        Some(RejectionKind::SessionNotSatisfied),
        "{alone}"
    );
    assert!(!alone.is_outcome_unknown());

    cluster.reconnect();
    // The session can continue in another process.
    let session: Session = session.to_string().parse().expect("it was just written");
    let at = |node| cluster.client_at(node).in_session(&session);
    assert_eq!(texts(at(3).bucket("b").get("k").r(one).await?), ["first"]);
    at(3).bucket("b").put("k", "second").w(one).await?;
    assert_eq!(texts(at(2).bucket("b").get("k").r(one).await?), ["second"]);

    cluster.isolate(2);
    at(1).bucket("b").delete("k").await?;
    cluster.reconnect();
    for node in 1..=3 {
        assert_eq!(
            at(node).bucket("b").get("k").r(one).await?,
            None,
            "at node {node}"
        );
    }

    // A write of another client becomes a sibling, because the session has not seen it.
    cluster.client().bucket("b").put("k", "other").await?;
    at(1).bucket("b").put("k", "third").await?;
    assert_eq!(texts(at(2).bucket("b").get("k").await?), ["other", "third"]);
    Ok(())
}

/// A client does not wait for a silent node, and soon stops sending reads to it.
#[tokio::test]
async fn a_silent_node_delays_no_read() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    for key in 0..32 {
        client
            .bucket("b")
            .put(key.to_string(), "v")
            .w(Quorum::All)
            .await?;
    }
    cluster.pause(2);
    // A third of these reads go to the silent node first. The timeout is too long to end them.
    for _ in 0..4 {
        for key in 0..32 {
            let read = client
                .bucket("b")
                .get(key.to_string())
                .timeout(Duration::from_secs(300))
                .await?;
            assert_eq!(texts(read), ["v"]);
        }
    }
    cluster.resume(2);
    let endless = client.bucket("b").get("1").timeout(Duration::MAX).await;
    assert!(endless.unwrap_err().to_string().contains("300s"));
    let all = client.bucket("b").get("1").r(Quorum::All).await?;
    assert_eq!(texts(all), ["v"]);
    Ok(())
}

/// Two nodes do not respond to a read, and one of them is killed. The client then asks the third.
#[tokio::test]
async fn a_read_tries_the_third_node_after_the_second_is_lost() -> Result<(), Error> {
    // Each key has its own order of nodes. Each read has its own cluster, because clients avoid a
    // node that already owes a response to another read.
    let read = |key: u32| async move {
        let cluster = Cluster::start(3);
        let client = cluster.client();
        // Many keys, so that the client is connected to each node. It asks another node only over
        // an open connection.
        for key in 0..24 {
            client
                .bucket("b")
                .put(key.to_string(), "v")
                .w(Quorum::All)
                .await?;
        }
        cluster.pause(1);
        cluster.pause(2);
        let read = client.bucket("b").get(key.to_string()).r(1);
        let read = tokio::spawn(read.timeout(Duration::from_secs(10)).into_future());
        // By now the first node is silent, and the client has also contacted the second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.stop(2);
        read.await.expect("no read panics")
    };
    let mut reads: tokio::task::JoinSet<_> = (0..12).map(read).collect();
    while let Some(read) = reads.join_next().await {
        assert_eq!(texts(read.expect("no read panics")?), ["v"]);
    }
    Ok(())
}

const WRITERS: u64 = 8;
const EACH: u64 = 20;

/// Adds to one number. No merge of two numbers would give the correct sum.
#[tokio::test]
async fn concurrent_updates_of_a_number_count_once_each() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..WRITERS {
        let numbers = cluster.client().bucket("numbers");
        tasks.spawn(async move {
            let add = |all: Vec<u64>| all.into_iter().max().unwrap_or(0) + 1;
            for _ in 0..EACH {
                numbers.update_json("n", add).await?;
            }
            Ok::<_, Error>(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no writer panics")?;
    }
    let all = cluster
        .client()
        .bucket("numbers")
        .get("n")
        .r(Quorum::All)
        .await?;
    assert_eq!(texts(all), [(WRITERS * EACH).to_string()]);
    Ok(())
}

/// Each writer uses only one node, so updates through different nodes conflict and leave siblings.
/// The values can be merged, because each writer has its own count.
#[tokio::test]
async fn the_merged_value_contains_each_update_once() -> Result<(), Error> {
    type Counts = BTreeMap<u64, u64>;
    fn merge(all: Vec<Counts>) -> Counts {
        let mut merged = Counts::new();
        for (writer, count) in all.into_iter().flatten() {
            let known = merged.entry(writer).or_default();
            *known = count.max(*known);
        }
        merged
    }
    let cluster = Cluster::start(3);
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let counts = cluster.client_at(1 + (writer % 3) as u16).bucket("counts");
        tasks.spawn(async move {
            for _ in 0..EACH {
                let add = |all| {
                    let mut merged = merge(all);
                    *merged.entry(writer).or_default() += 1;
                    merged
                };
                counts.update_json("n", add).await?;
            }
            Ok::<_, Error>(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no writer panics")?;
    }
    let counts = cluster
        .client()
        .bucket("counts")
        .update_json("n", merge)
        .await?;
    assert_eq!(counts, (0..WRITERS).map(|writer| (writer, EACH)).collect());
    Ok(())
}

#[tokio::test]
async fn an_update_without_a_primary_adds_a_sibling_or_fails() -> Result<(), Error> {
    for kind in [Kind::MultiValue, Kind::Lww] {
        let cluster = Cluster::start(5);
        let bucket = cluster.client().ensure_bucket("b").kind(kind).await?;
        let keys: Vec<String> = (0..100).map(|number| format!("key-{number}")).collect();
        for key in &keys {
            bucket.put_json(key, &[1]).w(Quorum::All).await?;
        }
        (3..=5).for_each(|node| cluster.stop(node));
        let mut unreadable = None;
        for key in &keys {
            match bucket.get(key).await {
                Ok(found) => assert_eq!(texts(found), ["[1]"]),
                Err(_) => unreadable = Some(key),
            }
        }
        let key = unreadable.expect("all primaries of some key are stopped");

        let if_present = bucket.update_json(key, |mut all: Vec<Vec<u8>>| all.pop());
        assert_eq!(
            if_present.await.unwrap_err().rejection(),
            Some(RejectionKind::Unavailable)
        );
        for item in [2, 3] {
            let append = |all: Vec<Vec<u8>>| [all.concat(), vec![item]].concat();
            let updated = bucket.update_json(key, append).await;
            assert_eq!(updated.is_ok(), kind == Kind::MultiValue, "{updated:?}");
        }
        cluster.restart(3);
        cluster.restart(4);
        let expected: &[&str] = match kind {
            Kind::MultiValue => &["[1]", "[2,3]"],
            _ => &["[1]"],
        };
        let began = Instant::now();
        while !bucket
            .get(key)
            .await
            .is_ok_and(|found| texts(found) == expected)
        {
            assert!(began.elapsed() < Duration::from_secs(60));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}
