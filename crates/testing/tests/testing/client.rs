//! Tests the methods of the client, against a cluster in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::{Error, Kind, Object, RejectionKind, RemainingTtl, Session, Ttl};
use quorate_testing::Cluster;
use serde_json::{Value, json};
use tokio::task::JoinSet;

type Result = quorate_client::Result<()>;

fn union(siblings: Vec<BTreeSet<u32>>) -> BTreeSet<u32> {
    siblings.into_iter().flatten().collect()
}

#[tokio::test]
async fn a_bucket_of_kind_redis_can_be_created() -> Result {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    client.ensure_bucket("redis-0").kind(Kind::Redis).await?;
    Ok(())
}

#[tokio::test]
async fn siblings_are_an_error_unless_the_program_resolves_them() -> Result {
    let cluster = Cluster::start(3);
    let numbers = cluster.client().bucket("numbers");
    assert_eq!(numbers.get_json::<BTreeSet<u32>>("n").await?, None);
    numbers.put_json("n", &[1]).await?;
    // This client has read that the key is absent, and another one has written it since.
    numbers.put_json("n", &[2]).context(None).await?;

    let error = numbers.get_json::<BTreeSet<u32>>("n").await.unwrap_err();
    let Error::Siblings(found) = error else {
        panic!("{error}");
    };
    assert_eq!((&*found.key, found.siblings.len()), ("n", 2));
    // The resolver may use local variables. Its result is not stored.
    let mut calls = 0;
    let read = numbers.get_json("n").resolve(|siblings| {
        calls += 1;
        union(siblings)
    });
    assert_eq!(read.await?, Some([1, 2].into()));
    assert_eq!(calls, 1);
    assert!(numbers.get("n").await?.expect("it exists").one().is_err());
    // An update stores it.
    numbers.update_json("n", union).await?;
    assert_eq!(numbers.get_json("n").await?, Some(BTreeSet::from([1, 2])));

    // An update can decline to write.
    let raise = |siblings: Vec<u32>| siblings.first().map(|number| number + 1);
    assert_eq!(numbers.update_json("count", raise).await?, None);
    assert!(numbers.get("count").await?.is_none());
    numbers.put_json("count", &1).await?;
    assert_eq!(numbers.update_json("count", raise).await?, Some(2));

    numbers.put("text", "no JSON").await?;
    let read = numbers.get_json::<BTreeSet<u32>>("text").await;
    assert!(matches!(read, Err(Error::Decode { .. })), "{read:?}");
    Ok(())
}

#[tokio::test]
async fn get_all_deserializes_and_resolves_json_values() -> Result {
    let cluster = Cluster::start(3);
    let scores = cluster.client().bucket("scores");
    scores.put_json("ada", &1).await?;
    scores.put_json("bob", &2).await?;
    let all = || scores.get_all(["ada", "bob", "absent"]);
    let expected = |ada: u32, bob: u32| BTreeMap::from([("ada".into(), ada), ("bob".into(), bob)]);
    assert_eq!(all().json::<u32>().await?, expected(1, 2));
    let read = all().json::<String>().await;
    assert!(matches!(read, Err(Error::Decode { .. })), "{read:?}");

    scores.put_json("bob", &3).context(None).await?;
    let read = all().json::<u32>().await;
    assert!(matches!(read, Err(Error::Siblings(_))), "{read:?}");
    let sum = |siblings: Vec<u32>| siblings.iter().sum();
    assert_eq!(all().json().resolve(sum).await?, expected(1, 5));
    Ok(())
}

#[tokio::test]
async fn quorums_are_numbers_or_names() -> Result {
    let cluster = Cluster::start(3);
    let bucket = cluster.client().bucket("b");
    bucket.put("k", "v").w(3).dw("one").await?;
    assert!(bucket.get("k").r("quorum").pr(1).await?.is_some());
    let error = bucket.get("k").r("quorom").await.unwrap_err();
    assert!(matches!(error, Error::InvalidRequest { .. }), "{error}");
    assert!(
        error.to_string().contains("r: invalid quorum 'quorom'"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn invalid_arguments_are_not_sent() -> Result {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let not_json = BTreeMap::from([([1, 2], 3)]);
    let error = client.bucket("b").put_json("k", &not_json).await;
    assert!(
        matches!(error, Err(Error::InvalidRequest { .. })),
        "{error:?}"
    );
    assert_eq!(client.bucket("b").get("k").await?, None);

    let people = client.ensure_bucket("people").kind(Kind::Map).await?;
    let nameless = people.map("ada").counter("");
    let changed = nameless.add(1).await;
    let read = nameless.get().await;
    assert!(
        matches!(changed, Err(Error::InvalidRequest { .. })),
        "{changed:?}"
    );
    assert!(
        matches!(read, Err(Error::InvalidRequest { .. })),
        "{read:?}"
    );
    let error = people.map("ada").remove("visits").await.unwrap_err();
    assert!(error.to_string().contains("_counter"), "{error}");
    let error = people.map("ada").update(&json!({"visits_counter": 1}));
    assert!(matches!(error.await, Err(Error::InvalidRequest { .. })));
    assert_eq!(people.map("ada").get::<Value>().await?, json!({}));
    Ok(())
}

#[tokio::test]
async fn ensure_creates_a_bucket_or_changes_it() -> Result {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let setup = client.ensure_bucket("carts").kind(Kind::Set).n(2);
    let (here, there) = tokio::join!(setup.clone(), setup.clone());
    here?.set("ada").add("milk").await?;
    there?;
    let carts = client.ensure_bucket("carts").default_r("all").await?;
    let changed = carts.properties().await?;
    assert_eq!(changed.kind(), Some(Kind::Set));
    for property in [("n", "2".to_owned()), ("r", "all".to_owned())] {
        assert!(changed.properties().contains(&property), "{changed:?}");
    }
    // Nothing has to be changed.
    setup.default_r("all").await?;
    client.ensure_bucket("carts").await?;
    assert_eq!(carts.properties().await?, changed);
    assert!(carts.set("ada").get().await?.iter().eq(["milk"]));

    // The kind of a bucket with keys never changes.
    for name in ["carts", "plain"] {
        if name == "plain" {
            client.bucket(name).put("k", "v").await?;
        }
        let error = client.ensure_bucket(name).kind(Kind::Map).await;
        let rejection = error.as_ref().err().and_then(Error::rejection);
        assert!(rejection == Some(RejectionKind::Conflict), "{error:?}");
    }
    let half_an_hour = Duration::from_secs(1_800);
    let plain = client
        .ensure_bucket("plain")
        .default_ttl(half_an_hour)
        .await?;
    let ttl = ("ttl", "30m".to_owned());
    assert!(plain.properties().await?.properties().contains(&ttl));
    let error = client
        .ensure_bucket("plain")
        .default_w("some")
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("w: invalid quorum 'some'"),
        "{error}"
    );
    client.drop_bucket(plain.name()).await?;
    for error in [
        plain.properties().await.unwrap_err(),
        plain.get("k").await.unwrap_err(),
        plain.keys().await.unwrap_err(),
        client.bucket("unused").properties().await.unwrap_err(),
    ] {
        assert_eq!(error.rejection(), Some(RejectionKind::BucketNotFound));
    }
    Ok(())
}

#[tokio::test]
async fn a_prefix_is_counted_and_deleted() -> Result {
    let cluster = Cluster::start(3);
    let bucket = cluster.client().bucket("b");
    for number in 0..100 {
        bucket.put(format!("a/{number}"), "x").await?;
    }
    bucket.put("a0", "kept").await?;
    assert_eq!(bucket.count("a/").r("all").await?, 100);
    let empty = bucket.delete_prefix("").await;
    assert!(matches!(empty, Err(Error::InvalidRequest { .. })));
    assert_eq!(bucket.delete_prefix("a/").w("all").await?, 100);
    assert_eq!(bucket.delete_prefix("a/").await?, 0);
    assert_eq!(bucket.keys().await?, ["a0"]);
    Ok(())
}

#[tokio::test]
async fn a_ttl_tells_missing_keys_from_lasting_ones() -> Result {
    let cluster = Cluster::start(3);
    let bucket = cluster.client().bucket("b");
    assert_eq!(bucket.ttl("k").await?, None);
    bucket.put("k", "x").await?;
    assert_eq!(bucket.ttl("k").await?, Some(RemainingTtl::Unlimited));
    bucket.expire("k", Duration::from_secs(3_600)).await?;
    let Some(RemainingTtl::Limited(left)) = bucket.ttl("k").await? else {
        panic!("the key has no TTL");
    };
    assert!((3_000..=3_600).contains(&left.as_secs()), "{left:?}");
    Ok(())
}

#[tokio::test]
async fn listings_return_at_most_the_limit() -> Result {
    let cluster = Cluster::start(3);
    let bucket = cluster.client().bucket("b");
    for key in ["a", "b1", "b2", "b3", "b4", "c"] {
        bucket.put(key, "x").await?;
    }
    assert_eq!(bucket.keys().prefix("b").await?, ["b1", "b2", "b3", "b4"]);
    let some = bucket.keys().after("a").page_size(2);
    assert_eq!(some.clone().limit(3).await?, ["b1", "b2", "b3"]);
    assert_eq!(some.await?.len(), 5);
    assert!(bucket.keys().limit(0).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn counters_sets_and_maps_have_handles() -> Result {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let hits = client.ensure_bucket("hits").kind(Kind::Counter).await?;
    let home = hits.counter("home");
    assert_eq!(home.get().await?, 0);
    assert_eq!(home.add(5).await?, 5);
    let wrong = hits.set("home").get().await;
    assert!(matches!(wrong, Err(Error::Decode { .. })), "{wrong:?}");
    assert_eq!(home.add(-2).await?, 3);
    assert_eq!(home.incr().await?, 4);
    assert_eq!(home.decr().await?, 3);
    assert_eq!(home.get().await?, 3);
    home.delete().await?;
    assert_eq!(home.get().await?, 0);

    let tags = client.ensure_bucket("tags").kind(Kind::Set).await?;
    let post = tags.set("post");
    post.add_all(["rust", "databases", "news"]).await?;
    post.remove_all(["databases", "news"]).await?;
    post.add("quorums").await?;
    post.remove("rust").await?;
    assert!(post.get().await?.iter().eq(["quorums"]));

    let people = client.ensure_bucket("people").kind(Kind::Map).await?;
    let ada = people.map("ada");
    ada.register("name").set("Ada").await?;
    ada.flag("admin").set(true).await?;
    assert_eq!(ada.counter("visits").add(2).await?, 2);
    let address = ada.map("address");
    address.register("city").set("London").await?;
    address.set("floors").add_all(["1", "2"]).await?;
    assert_eq!(ada.register("name").get().await?.as_deref(), Some("Ada"));
    assert!(ada.flag("admin").get().await?);
    assert_eq!(ada.counter("visits").get().await?, 2);
    assert_eq!(address.set("floors").get().await?.len(), 2);

    ada.flag("admin").set(false).await?;
    address.register("city").delete().await?;
    ada.counter("visits").delete().await?;
    assert_eq!(address.register("city").get().await?, None);
    let fields = json!({"name_register": "Ada", "address_map": {"floors_set": ["1", "2"]}});
    assert_eq!(ada.get::<Value>().await?, fields);
    ada.delete().await?;
    assert_eq!(ada.get::<Value>().await?, json!({}));

    // A cart as a type of the program.
    let cart = people.map("cart");
    let pieces = json!({"milk_counter": {"increment": 2}, "eggs_counter": {"increment": 10}});
    cart.update(&pieces).await?;
    cart.counter("milk").incr().await?;
    cart.remove("eggs_counter").await?;
    let pieces: BTreeMap<String, i64> = cart.get().await?;
    assert_eq!(pieces, BTreeMap::from([("milk_counter".to_owned(), 3)]));
    Ok(())
}

fn is_out_of_bounds(error: &Error) -> bool {
    error.rejection() == Some(RejectionKind::ConditionFailed) && !error.is_outcome_unknown()
}

/// The rate limiter of the guide.
#[tokio::test]
async fn five_of_thirty_requests_are_within_the_maximum() -> Result {
    let cluster = Cluster::start(3);
    let requests = cluster
        .client()
        .ensure_bucket("requests")
        .kind(Kind::Counter);
    requests.await?;
    let mut clients = JoinSet::new();
    for number in 0..30 {
        let requests = cluster.client_at(1 + number % 3).bucket("requests");
        let count = requests.counter("192.0.2.7").incr().max(5);
        clients.spawn(async move { count.ttl_if_new(Duration::from_secs(60)).await });
    }
    let responses = clients.join_all().await;
    let (allowed, rejected): (Vec<_>, Vec<_>) = responses.into_iter().partition(|a| a.is_ok());
    assert_eq!(allowed.len(), 5);
    assert!(
        rejected
            .iter()
            .all(|a| a.as_ref().is_err_and(is_out_of_bounds))
    );
    Ok(())
}

#[tokio::test]
async fn a_counter_in_a_map_has_bounds_too() -> Result {
    let cluster = Cluster::start(1);
    let shop = cluster
        .client()
        .ensure_bucket("shop")
        .kind(Kind::Map)
        .await?;
    let shoes = shop.map("shoes").counter("stock");
    assert_eq!(shoes.add(1).max(1).await?, 1);
    assert_eq!(shoes.decr().min(0).await?, 0);
    assert!(is_out_of_bounds(&shoes.decr().min(0).await.unwrap_err()));
    Ok(())
}

/// Programs rely on these texts to correct a mistake.
#[tokio::test]
async fn a_method_for_another_kind_of_bucket_is_rejected_with_the_right_one() -> Result {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let hits = client.ensure_bucket("hits").kind(Kind::Counter).await?;
    let error = hits.put("home", "5").await.unwrap_err().to_string();
    assert!(error.contains("use `Bucket::counter`"), "{error}");
    hits.counter("home").add(1).await?;
    let error = hits.get("home").await.unwrap_err().to_string();
    assert!(error.contains("use `get_crdt`"), "{error}");

    let texts = client.bucket("b");
    let error = texts.counter("home").add(1).await.unwrap_err().to_string();
    assert!(error.contains("bucket not found"), "{error}");
    texts.put("home", "5").await?;
    let error = texts.get_crdt("home").await.unwrap_err().to_string();
    assert!(error.contains("use `get`"), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_set_changes_only_if_nobody_has_changed_it_since() -> Result {
    let cluster = Cluster::start(3);
    let carts = cluster
        .client()
        .ensure_bucket("carts")
        .kind(Kind::Set)
        .await?;
    let cart = carts.set("ada");
    let is_rejected = |error: &Error| error.rejection() == Some(RejectionKind::ConditionFailed);
    cart.add("milk").if_absent().await?;
    let first = carts.get_crdt("ada").await?.expect("it exists").context;
    cart.add("eggs").if_unchanged(first.clone()).await?;
    let late = cart.add("tea").if_unchanged(first.clone()).await;
    assert!(is_rejected(&late.unwrap_err()));
    let late = carts.delete("ada").if_unchanged(first).await;
    assert!(is_rejected(&late.unwrap_err()));
    assert!(is_rejected(&cart.add("tea").if_absent().await.unwrap_err()));
    assert_eq!(cart.get().await?.len(), 2);

    let entry = carts.get_entry("ada").await?.expect("it exists");
    carts.delete("ada").if_unchanged(entry.context).await?;
    assert!(carts.get_entry("ada").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_group_is_read_changed_and_deleted_as_a_whole() -> Result {
    let cluster = Cluster::start(5);
    let orders = cluster
        .client()
        .ensure_bucket("orders")
        .group_by("/")
        .await?;
    for number in 0..30 {
        let key = format!("ada/{number:04}");
        orders.put_json(&key, &json!({ "number": number })).await?;
    }
    orders.put_json("eve/0000", &json!({})).await?;

    let last = orders.range().prefix("ada/").reverse().limit(3);
    let read = last.clone().json::<Value>().await?;
    let expected = [29, 28, 27].map(|n| (format!("ada/{n:04}"), json!({ "number": n })));
    assert_eq!(read, expected);
    // Small pages return the same entries.
    let all = orders.range().prefix("ada/").await?;
    assert_eq!(all.len(), 30);
    assert_eq!(all, orders.range().prefix("ada/").page_size(7).await?);
    assert_eq!(all, orders.range().prefix("ada/").page_bytes(100).await?);
    let middle = orders
        .range()
        .prefix("ada/")
        .start("ada/0010")
        .end("ada/0012");
    assert_eq!(middle.await?, all[10..12]);

    // A batch has no effect if one of its conditions fails.
    let put = |key: &str| orders.put(key, "{}").if_absent();
    let rejected = orders.batch().write(put("ada/0030")).write(put("ada/0029"));
    let error = rejected.await.unwrap_err();
    assert!(error.to_string().contains("'orders/ada/0029'"), "{error}");
    assert!(orders.get("ada/0030").await?.is_none());
    let stored = orders.batch().write(put("ada/0030")).write(put("ada/0031"));
    assert_eq!(stored.await?.len(), 2);
    let elsewhere = orders.batch().write(put("ada/0032")).write(put("eve/0001"));
    let error = elsewhere.await.unwrap_err();
    assert!(error.to_string().contains("same prefix"), "{error}");

    // A batch can write to other buckets with the same groups.
    let stock = cluster
        .client()
        .ensure_bucket("stock")
        .kind(Kind::Counter)
        .group_by("/")
        .await?;
    let take = || stock.counter("ada/tea").add(-1).min(-1);
    let sale = |key: &str| orders.batch().write(put(key)).write(take());
    sale("ada/0032").await?;
    let error = sale("ada/0033").await.unwrap_err();
    assert!(is_out_of_bounds(&error), "{error}");
    assert!(orders.get("ada/0033").await?.is_none());
    orders.delete("ada/0032").await?;

    // Another client changes one of the entries after they were read.
    let read = last.clone().await?;
    orders.put("ada/0029", "{\"new\":true}").await?;
    orders.batch().delete_entries(&read).await?;
    let entries = last.await?;
    let keys: Vec<&str> = entries.iter().map(|entry| &*entry.key).collect();
    assert_eq!(keys, ["ada/0029", "ada/0028", "ada/0027"]);
    Ok(())
}

#[tokio::test]
async fn a_range_returns_every_kind_of_value() -> Result {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let texts = client.bucket("texts");
    texts.put("a", "1").await?;
    texts.put("a", "2").context(None).await?;
    let found = texts.range().await?;
    assert_eq!(Object::try_from(found[0].clone())?.siblings.len(), 2);
    assert!(matches!(found[0].one(), Err(Error::Siblings(_))));

    let hits = client.ensure_bucket("hits").kind(Kind::Counter).await?;
    hits.counter("home").add(5).await?;
    assert_eq!(hits.range().json().await?, [("home".to_owned(), 5)]);
    let carts = client.ensure_bucket("carts").kind(Kind::Set).await?;
    carts.set("ada").add("milk").await?;
    let read = carts.range().json::<Vec<String>>().await?;
    assert_eq!(read[0].1, ["milk"]);
    Ok(())
}

#[tokio::test]
async fn every_kind_of_value_can_expire() -> Result {
    const HOUR: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::start(3);
    let client = cluster.client();
    for kind in [Kind::MultiValue, Kind::Lww, Kind::Counter, Kind::Set] {
        let bucket = client.ensure_bucket(kind.to_string()).kind(kind).await?;
        assert!(
            !bucket.expire("k", HOUR).await?,
            "{kind}: there is no value"
        );
        let write = async |n: u32| match kind {
            Kind::Counter => bucket
                .counter("k")
                .incr()
                .ttl_if_new(n * HOUR)
                .await
                .map(drop),
            Kind::Set => bucket
                .set("k")
                .add("a")
                .ttl_if_new(n * HOUR)
                .await
                .map(drop),
            _ => bucket.put("k", "v").ttl_if_new(n * HOUR).await.map(drop),
        };
        // Returns the expiry time.
        let read = async |touch: Option<Duration>| match kind {
            Kind::Counter | Kind::Set => {
                let show = bucket.get_crdt("k");
                let shown = touch.map_or(show.clone(), |ttl| show.touch(ttl)).await?;
                Ok::<_, Error>(shown.expect("it exists").expires_ms)
            }
            _ => {
                let get = bucket.get("k");
                let found = touch.map_or(get.clone(), |ttl| get.touch(ttl)).await?;
                Ok(found.expect("it exists").siblings[0].expires_ms)
            }
        };
        write(2).await?;
        let first = read(None).await?;
        assert!(first.is_some(), "{kind}");
        write(4).await?;
        assert_eq!(
            read(None).await?,
            first,
            "{kind}: only a new value gets the ttl"
        );
        assert_eq!(read(Some(HOUR)).await?, first, "{kind}: never earlier");
        let touched = read(Some(3 * HOUR)).await?;
        assert!(touched > first, "{kind}");
        assert!(bucket.expire("k", HOUR).extend_only().await?);
        assert_eq!(read(None).await?, touched, "{kind}");
        assert!(bucket.expire("k", HOUR).await?);
        assert!(read(None).await? < first, "{kind}");
        assert!(bucket.persist("k").await?);
        assert_eq!(read(None).await?, None, "{kind}");
        assert_eq!(
            read(Some(HOUR)).await?,
            None,
            "{kind}: it still never expires"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_option_without_an_effect_is_rejected() -> Result {
    const HOUR: Duration = Duration::from_secs(3_600);
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let b = client.ensure_bucket("b").group_by("/").await?;
    let counters = client.ensure_bucket("counters").kind(Kind::Counter).await?;
    let sets = client.ensure_bucket("sets").kind(Kind::Set).await?;
    let counter = counters.counter("k");
    let set = sets.set("k");
    let seen = b.put("k", "before").await?;
    let before = b.get("k").await?;
    let put = || b.put("k", "v");
    let session = Session::new();
    let in_session = client.in_session(&session).bucket("b");
    let later = Ttl::until_ms(4_000_000_000_000);

    let mut taken = Vec::new();
    macro_rules! rejects {
        ($($request:expr;)*) => {$(
            if !matches!($request.await, Err(Error::InvalidRequest { .. })) {
                taken.push(stringify!($request));
            }
        )*};
    }
    rejects! {
        // An option is given twice.
        put().w(3).w(1);
        put().sloppy(false).sloppy(true);
        put().timeout(HOUR / 60).timeout(None);
        put().content_type("a/b").content_type("c/d");
        put().context(seen.clone()).context(None);
        b.get("k").touch(HOUR).touch(HOUR);
        b.get_json::<u32>("k").resolve(|_| 1).resolve(|_| 2);
        b.update_json("n", |_: Vec<u32>| 1).timeout(HOUR / 60).timeout(HOUR / 60);
        b.keys().limit(1).limit(2);
        b.keys().start("a").start("b");
        b.range().prefix("a").prefix("b");
        counter.incr().op_id("a").op_id("b");
        client.ensure_bucket("new").n(1).n(2);
        // An option would replace another one.
        put().if_absent().if_present();
        put().if_match("a:1").if_unchanged(seen.clone());
        put().if_unchanged(None).context(seen.clone());
        put().ttl(HOUR).ttl_if_new(HOUR);
        b.delete("k").context(None).if_present();
        counter.decr().min(0).max(5);
        b.expire("k", later).extend_only();
        // The operation has no use for an option.
        put().r("all");
        b.delete("k").context(seen.clone()).pr(1);
        b.keys().page_bytes(100);
        counter.incr().r("all");
        b.keys().sloppy(true);
        b.keys().limit(0).r("some");
        b.get_all([""; 0]).r("some");
        b.update_json("n", |_: Vec<u32>| None::<u32>).w("some");
        in_session.batch().write(put());
        counter.delete().ttl(HOUR);
        set.add("a").op_id("17");
        set.add("a").as_retry();
        b.batch().write(put()).r("all");
        b.batch().write(put().w("all"));
        b.batch().write(put().timeout(HOUR / 60));
        b.batch().write(in_session.put("k", "v"));
        b.batch().write(set.add("a").return_body());
        b.batch().write(set.add("a").op_id("17"));
    }
    assert_eq!(taken, [""; 0]);
    assert_eq!(b.get("k").await?, before);
    assert_eq!(counters.keys().await?, [""; 0]);
    assert_eq!(sets.keys().await?, [""; 0]);

    // These begin with a read.
    put().if_present().r("all").await?;
    put().ttl_if_new(HOUR).r("all").await?;
    set.remove("a").r("all").await?;
    counter.incr().max(1).r("all").await?;
    let batch = b.batch().write(b.put("g/1", "v"));
    batch.write(b.delete("g/2")).r("all").await?;
    Ok(())
}
