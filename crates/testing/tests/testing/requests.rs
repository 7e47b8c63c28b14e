//! Tests request options, typed results and streams against an in-memory cluster.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use quorate_client::{
    Consistency, CrdtValue, Entry, Error, GetAllRequest, GetRequest, Kind, Lock, Range,
    RejectionKind, Watch, WatchEvent,
};
use quorate_testing::Cluster;
use serde::Deserialize;

type TestResult = Result<(), Error>;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn requests_and_streams_are_thread_safe() {
    fn check<T: Send + Sync + Unpin + std::fmt::Debug + 'static>() {}
    check::<(
        GetRequest<i64>,
        GetAllRequest,
        Range<Entry>,
        Watch,
        Lock,
        Error,
    )>();
}

#[tokio::test]
async fn every_read_applies_its_quorum() -> TestResult {
    let cluster = Cluster::start(1);
    let bucket = cluster.client().bucket("b");
    let map = bucket.map("k");
    macro_rules! check {
        ($($request:expr;)*) => {$(
            $request.r(1).pr(1).sloppy(false).timeout(HOUR / 60).await?;
            $request.r("majority").await?;
            let error = $request.r(9).await.unwrap_err();
            assert!(!error.is_timeout());
            assert_eq!(error.rejection(), Some(RejectionKind::Invalid), stringify!($request));
        )*};
    }
    check! {
        bucket.get("k");
        bucket.get_json::<u32>("k");
        bucket.get_all(["k"]);
        bucket.get_all(["k"]).json::<u32>();
        bucket.counter("k").get();
        bucket.set("k").get();
        map.get::<serde_json::Value>();
        map.register("name").get();
        map.flag("admin").get();
        bucket.update_json("n", |_: Vec<u32>| 1);
        bucket.keys();
    }
    Ok(())
}

#[tokio::test]
async fn a_request_overrides_the_client_timeout() {
    let cluster = Cluster::start(1);
    let short = Duration::from_millis(20);
    let bucket = cluster.client().with_timeout(short).bucket("b");
    cluster.pause(1);
    let (get, put, properties) = tokio::join!(
        bucket.get("k"),
        bucket.put("k", "v").timeout(2 * short),
        bucket.properties()
    );
    assert!(put.as_ref().is_err_and(Error::is_timeout));
    let waited = [get.err(), put.err(), properties.err()].map(|error| match error {
        Some(Error::TimedOut { after, .. }) => after,
        other => panic!("{other:?}"),
    });
    assert_eq!(waited, [short, 2 * short, short]);
}

#[tokio::test]
async fn put_accepts_borrowed_values_and_contexts() -> TestResult {
    let cluster = Cluster::start(1);
    let bucket = cluster.client().bucket("b");
    let text = String::from("tea");
    let first = bucket.put("k", text.as_bytes()).await?;
    bucket.put("k", &text[..2]).context(&first).await?;
    let stale = bucket.put("k", &text).if_unchanged(&first).await;
    assert!(stale.unwrap_err().is_condition_failed());
    assert_eq!(bucket.get("k").await?.unwrap().text()?, "te");
    Ok(())
}

#[tokio::test]
async fn a_failed_update_closure_stores_nothing() -> TestResult {
    let cluster = Cluster::start(1);
    let bids = cluster
        .client()
        .ensure_bucket("bids")
        .consistency(Consistency::Linearizable)
        .await?;
    let bid = |amount| {
        bids.update_json("k", move |siblings: Vec<u32>| match siblings.first() {
            Some(&highest) if highest >= amount => Err("outbid"),
            _ => Ok(amount),
        })
    };
    let won = bid(5).meta("by", "ada").return_fencing_token().await?;
    assert_eq!((won.value, won.fencing_token().is_some()), (Ok(5), true));
    let lost = bid(3).explain().await;
    assert_eq!(
        (lost.result?, lost.explanation.is_some()),
        (Err("outbid"), true)
    );
    let object = bids.get("k").await?.unwrap();
    assert_eq!((object.json::<u32>()?, object.one()?.meta.len()), (5, 1));
    Ok(())
}

#[tokio::test]
async fn a_map_fills_optional_fields_without_a_suffix() -> TestResult {
    #[derive(Deserialize)]
    struct Person {
        name: Option<String>,
    }

    let cluster = Cluster::start(1);
    let people = cluster
        .client()
        .ensure_bucket("people")
        .kind(Kind::Map)
        .await?;
    people.map("ada").register("name").set("Ada").await?;
    let error = people.map("ada").remove("name").await.unwrap_err();
    assert!(error.to_string().contains("_register"), "{error}");
    let entry = people.get_entry("ada").await?.unwrap();
    let reads: [Person; 3] = [
        people.map("ada").get().await?,
        entry.json()?,
        CrdtValue::try_from(entry)?.json()?,
    ];
    assert_eq!(reads.map(|person| person.name.unwrap()), ["Ada"; 3]);
    Ok(())
}

#[tokio::test]
async fn only_a_handle_of_the_right_kind_extends_the_ttl() -> TestResult {
    let cluster = Cluster::start(1);
    let sets = cluster
        .client()
        .ensure_bucket("sets")
        .kind(Kind::Set)
        .await?;
    sets.set("k").add("a").ttl(HOUR).await?;
    let expiry = async || sets.get_crdt("k").await.unwrap().unwrap().expires_ms;
    let before = expiry().await;
    assert!(sets.counter("k").get().touch(2 * HOUR).await.is_err());
    assert_eq!(expiry().await, before);
    assert_eq!(sets.set("k").get().touch(2 * HOUR).await?.len(), 1);
    assert!(expiry().await > before);
    Ok(())
}

#[tokio::test]
async fn a_range_resolves_siblings_or_continues_after_them() -> TestResult {
    let cluster = Cluster::start(1);
    let bucket = cluster.client().bucket("b");
    for (key, value) in [("a", 1), ("a", 2), ("b", 7)] {
        bucket.put_json(key, &value).context(None).await?;
    }
    let range = bucket.range().page_size(1).json::<u32>();
    let items: Vec<_> = range.clone().collect().await;
    assert!(matches!(items[..], [Err(Error::Siblings(_)), Ok((_, 7))]));
    let resolved = range.resolve(|siblings| siblings.iter().sum()).await?;
    assert_eq!(resolved, [("a".to_owned(), 3), ("b".to_owned(), 7)]);

    // A late option is a permanent error, which ends the stream.
    let mut keys = bucket.keys();
    keys.try_next().await?;
    let items: Vec<_> = keys.reverse().take(2).collect().await;
    assert!(matches!(items[..], [Err(Error::InvalidRequest { .. })]));
    Ok(())
}

#[tokio::test]
async fn cancelling_next_loses_no_item() -> TestResult {
    let cluster = Cluster::start(1);
    let bucket = cluster.client().bucket("b");
    bucket.put("k", "v").await?;
    cluster.pause(1);
    let mut keys = bucket.keys();
    let mut watch = bucket.watch("k");
    assert!(keys.next().now_or_never().is_none());
    assert!(watch.next().now_or_never().is_none());
    cluster.resume(1);
    assert_eq!(keys.clone().await?, ["k"]);
    assert_eq!(keys.await?, ["k"]);
    let events: Vec<_> = watch.take(2).try_collect().await?;
    assert!(matches!(
        events[..],
        [WatchEvent::Value { .. }, WatchEvent::Ready { .. }]
    ));
    Ok(())
}

#[tokio::test]
async fn try_lock_returns_none_while_the_lock_is_held() -> TestResult {
    let cluster = Cluster::start(1);
    let locks = cluster
        .client()
        .ensure_bucket("locks")
        .consistency(Consistency::Linearizable)
        .await?;
    let lock = locks.lock("k").await?;
    assert!(locks.try_lock("k").await?.is_none());
    lock.release().await?;
    assert!(locks.try_lock("k").await?.is_some());
    assert!(cluster.client().bucket("b").try_lock("k").await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_crdt_update_rejects_an_unused_context() -> TestResult {
    let cluster = Cluster::start(1);
    let maps = cluster.client().ensure_bucket("maps").kind(Kind::Map);
    let map = maps.await?.map("k");
    let tags = map.set("tags");
    let result = tags.add("a").context(None).await;
    assert!(matches!(result, Err(Error::InvalidRequest { .. })));
    tags.add("a").if_unchanged(None).await?;
    tags.remove("a").context(None).await?;
    map.register("name").set("Ada").context(None).await?;
    assert_eq!(tags.get().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_linearizable_bucket_rejects_sloppy_requests() -> TestResult {
    let cluster = Cluster::start(1);
    let bucket = cluster
        .client()
        .ensure_bucket("b")
        .consistency(Consistency::Linearizable)
        .await?;
    for error in [
        bucket.put("k", "v").sloppy(true).await.unwrap_err(),
        bucket.get("k").sloppy(true).await.unwrap_err(),
    ] {
        assert_eq!(error.rejection(), Some(RejectionKind::Invalid));
    }
    assert!(bucket.get("k").sloppy(false).await?.is_none());
    Ok(())
}
