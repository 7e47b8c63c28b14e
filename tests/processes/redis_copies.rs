//! The values of Redis clients over HTTP, on the command line, in exports and in backups.

use quorate_tests::{RedisClient, http};
use serde_json::{Value as Json, json};

use crate::common::start_redis;

/// 0.30000000000000004 and 1.0715660391465826e-75 need all of their digits.
const WRITES: &[&[u8]] = &[
    b"ZADD ranks -inf \xff inf top 0.30000000000000004 \\x41 1.0715660391465826e-75 tiny 2 two",
    b"RPUSH recent b a b \xff",
    b"PEXPIREAT recent 4000000000000",
    b"INCRBYFLOAT price 0.1",
    b"INCRBYFLOAT price 0.2",
    b"HINCRBYFLOAT prices tea 1.5",
];

const READS: &[&str] = &[
    "ZRANGE ranks 0 -1 WITHSCORES",
    "PTTL ranks",
    "LRANGE recent 0 -1",
    "PEXPIRETIME recent",
    "GET price",
    "HGETALL prices",
];

#[test]
#[ignore = "slow"]
fn lists_sorted_sets_and_floats_are_displayed_and_preserved() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    for line in WRITES {
        let reply = client.call(&line.split(|byte| *byte == b' ').collect::<Vec<_>>());
        assert!(!reply.starts_with('-'), "{reply}");
    }

    let url = format!("{}/v1/buckets/redis-0/crdt/recent", cluster.origin(1));
    let body = http().get(url).call().unwrap().body_mut().read_to_vec();
    let shown: Json = serde_json::from_slice(&body.unwrap()).unwrap();
    assert_eq!(shown["value"], json!({"list": ["b", "a", "b", "\\xff"]}));
    assert_eq!(shown["expires"], "2096-10-02T07:06:40.000Z");
    let shown = cluster.ok(&["get", "redis-0", "ranks"]);
    let scores = json!({
        "\\xff": "-inf",
        "\\x5c783431": "0.30000000000000004",
        "tiny": "1.0715660391465826e-75",
        "top": "inf",
        "two": "2",
    });
    assert_eq!(shown.json(), json!({ "zset": scores }));

    let path = |name| cluster.dir().join(name).display().to_string();
    let lines = path("lines");
    let backups = path("backups");
    cluster.ok(&["export", "redis-0", "--file", &lines]);
    cluster.ok(&["import", &lines, "--bucket", "redis-1"]);
    let again = cluster.ok(&[
        "import",
        "--overwrite",
        &lines,
        "--bucket",
        "redis-1",
        "-o",
        "json",
    ]);
    assert_eq!(again.json()["unchanged"], 4);
    std::fs::create_dir(&backups).unwrap();
    cluster.ok(&["backup", "create", "--to", &backups]);
    let restore = ["backup", "restore", "--from", &backups];
    cluster.ok(&[&restore[..], &["--bucket", "redis-0", "--as", "redis-2"]].concat());

    // The replies are text, so only the exports can distinguish raw bytes.
    let mut content = |database: &str| {
        client.call(&["SELECT", database]);
        let read = |line: &&str| client.call(&line.split(' ').collect::<Vec<_>>());
        let replies: Vec<_> = READS.iter().map(read).collect();
        let bucket = format!("redis-{database}");
        let exported = cluster.ok(&["export", &bucket]).text().replace(&bucket, "");
        // The copy can be changed like the original.
        assert_eq!(client.call(&["INCRBYFLOAT", "price", "0.1"]), "0.4");
        assert_eq!(client.call(&["ZINCRBY", "ranks", "1", "two"]), "3");
        assert_eq!(client.call(&["LPUSH", "recent", "first"]), ":5");
        assert_eq!(client.call(&["LINDEX", "recent", "0"]), "first");
        (replies, exported)
    };
    let original = content("0");
    assert_eq!(content("1"), original);
    assert_eq!(content("2"), original);
}

#[test]
#[ignore = "slow"]
fn an_import_says_why_a_value_is_rejected() {
    let (cluster, _) = start_redis(1, &[]);
    cluster.ok(&["bucket", "create", "redis-0", "--kind", "redis"]);
    let value = json!({"set": (0..50_000).map(|number| number.to_string()).collect::<Vec<_>>()});
    let line = json!({"bucket": "redis-0", "key": "k", "type": "redis", "value": value});
    let path = cluster.dir().join("lines").display().to_string();
    std::fs::write(&path, line.to_string()).unwrap();
    let rejected = cluster.cli(&["import", &path]).expect(1);
    assert!(rejected.stderr.contains("50000 items"), "{rejected:?}");
}

#[test]
#[ignore = "slow"]
fn values_of_the_largest_size_are_imported_and_restored() {
    let (cluster, addresses) = start_redis(1, &["--value-bytes-max", "10000"]);
    let mut client = RedisClient::connect(&addresses[0]);
    let half = "x".repeat(4_999);
    assert_eq!(client.call(&["SETRANGE", "string", "9999", "x"]), ":10000");
    for field in ["a", "b"] {
        assert_eq!(client.call(&["HSET", "hash", field, &half]), ":1");
    }
    let path = |name| cluster.dir().join(name).display().to_string();
    let lines = path("lines");
    let backups = path("backups");
    cluster.ok(&["export", "redis-0", "--file", &lines]);
    cluster.ok(&["import", &lines, "--bucket", "redis-1"]);
    std::fs::create_dir(&backups).unwrap();
    cluster.ok(&["backup", "create", "--to", &backups]);
    let restore = ["backup", "restore", "--from", &backups];
    cluster.ok(&[&restore[..], &["--bucket", "redis-0", "--as", "redis-2"]].concat());
    let content = |bucket| cluster.ok(&["export", bucket]).text().replace(bucket, "");
    assert_eq!(content("redis-1"), content("redis-0"));
    assert_eq!(content("redis-2"), content("redis-0"));

    let value = json!({"string": "x".repeat(10_001)});
    let line = json!({"bucket": "redis-0", "key": "k", "type": "redis", "value": value});
    std::fs::write(&lines, line.to_string()).unwrap();
    let rejected = cluster.cli(&["import", "--overwrite", &lines]).expect(1);
    assert!(rejected.stderr.contains("10001 bytes"), "{rejected:?}");
}
