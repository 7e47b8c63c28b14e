//! Redis commands whose result could be wrong are rejected, with the command that allows them.

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, free_address, wait_until};

use crate::common::{assert_says, run, start_redis};
use crate::redis_hash_tags::{call, pipeline};

/// Runs the command that an error suggests.
fn follow_hint(cluster: &Cluster, error: &str) {
    let command = error.split('`').nth(1).expect(error);
    run(cluster, 0, command.strip_prefix("quorate ").expect(error));
}

#[test]
#[ignore = "slow"]
fn a_transaction_is_atomic_or_rejected() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let bulk = ["MULTI", "MSET a 5 b 5", "EXPIRE a 600", "EXEC"];
    assert_eq!(pipeline(&mut client, &bulk), "*2 +OK :1");
    // Keyv sends this for `hasMany`, and would turn an error into `false` for every key.
    let lookups = ["MULTI", "EXISTS a", "EXISTS none", "EXEC"];
    assert_eq!(pipeline(&mut client, &lookups), "*2 :1 :0");

    let transfer = ["MULTI", "DECR a", "INCR b", "EXEC"];
    let watched = ["WATCH a", "MULTI", "SET b 0", "EXEC"];
    for lines in [&transfer[..], &watched, &["RENAME a b"]] {
        assert_says(&pipeline(&mut client, lines), "-CROSSSLOT");
    }
    assert_eq!(call(&mut client, "MGET a b"), "*2 5 5");

    follow_hint(&cluster, &pipeline(&mut client, &transfer));
    assert!(wait_until(BOUND, || {
        pipeline(&mut client, &transfer) == "*2 :4 :6"
    }));
    assert_eq!(call(&mut client, "RENAME a b"), "+OK");
}

#[test]
#[ignore = "slow"]
fn a_region_without_the_home_rejects_only_exclusive_commands() {
    let mut cluster = Cluster::init_as(2, 0, &["--regions", "eu,us", "--partitions", "16"]);
    let addresses = [free_address(), free_address()];
    cluster.start_all_with(|number, server| {
        server.args(["--redis-listen", &addresses[usize::from(number) - 1]]);
    });
    let mut client = RedisClient::connect(&addresses[1]);
    assert_eq!(call(&mut client, "INCR n"), ":1");
    cluster.stop_node(1, BOUND);
    assert!(wait_until(BOUND, || {
        cluster.metric(2, "quorate_peers_up") == Some(0)
    }));

    let replies = client.exchange(b"SADD {n}set a\r\nINCR n\r\nGET n\r\n", 3);
    assert_eq!([&replies[0], &replies[2]], [":1", "1"]);
    assert_says(&replies[1], "home region");
    let rejected = call(&mut client, "SET lock v NX");
    assert_says(&rejected, "-NOREPLICAS");

    follow_hint(&cluster, &rejected);
    assert_eq!(call(&mut client, "INCR n"), ":2");
}
