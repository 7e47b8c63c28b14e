//! A QUIC client tries to fill the memory of a node over many connections.

use bytes::Bytes;
use quorate_protocol::Request;
use quorate_tests::{Cluster, START_MAX, http};

use super::greedy_clients::peak_memory;
use crate::client_limits::{RawClient, assert_named, assert_served, frame, get, issue};

/// Runs `abuse` on 32 connections, beside a light client whose frames are large, too.
fn assert_bounded(limit: &str, abuse: impl Fn(&mut RawClient)) {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_MEMORY_BYTES", "512 MiB");
    });
    let [greedy, light] = ["greedy", "light"].map(|name| issue(&cluster, name));
    let url = cluster.url(1, "b", "large");
    let value = "x".repeat(8 << 20);
    assert_eq!(http().put(&url).send(&value).unwrap().status(), 204);
    let mut held = Vec::new();
    for number in 0..32 {
        let mut client = RawClient::connect(&cluster, &greedy).expect("below the limit");
        abuse(&mut client);
        held.push(client);
        if number % 8 == 7 {
            assert_served(&light, &number.to_string(), &value[..100_000]);
        }
    }
    let peak = peak_memory(cluster.node(1).id());
    println!("peak: {} MiB", peak >> 20);
    assert!(peak < 512 << 20, "{} MiB", peak >> 20);
    assert_named(&mut cluster, limit);
}

#[test]
#[ignore = "measures latency or memory"]
fn unfinished_frames_do_not_fill_the_memory() {
    let mut large = frame(2, get("k")).to_vec();
    large.resize(32 << 20, 0);
    let large = Bytes::from(large);
    assert_bounded("request memory", |client| {
        let sender = client.connection.sender();
        sender.send(large.clone()).unwrap();
        let is_mostly_sent = async {
            while sender.sent_bytes() < 20 << 20 {
                tokio::task::yield_now().await;
            }
        };
        client.runtime.block_on(async {
            tokio::select! {
                sent = tokio::time::timeout(START_MAX, is_mostly_sent) => sent.unwrap(),
                _rejection = client.connection.recv() => {}
            }
        });
    });
}

#[test]
#[ignore = "measures latency or memory"]
fn unread_responses_do_not_fill_the_memory() {
    assert_bounded("response memory", |client| {
        for id in 2..5 {
            client.connection.send(frame(id, get("large"))).unwrap();
        }
        assert!(client.call(Request::Describe).is_some());
    });
}

/// Node 1 has no replica of some keys, and does not know the size of their values.
#[test]
#[ignore = "measures latency or memory"]
fn unread_responses_to_forwarded_gets_do_not_fill_the_memory() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(3, |_, server| {
        server.env("QUORATE_MEMORY_BYTES", "512 MiB");
    });
    cluster.ok(&["bucket", "create", "b", "--n", "2"]);
    let [greedy, light] = ["greedy", "light"].map(|name| issue(&cluster, name));
    let keys = 8;
    let value = "x".repeat(8 << 20);
    for key in 0..keys {
        let url = cluster.url(1, "b", &format!("large-{key}"));
        assert_eq!(http().put(&url).send(&value).unwrap().status(), 204);
    }
    let mut held = Vec::new();
    for number in 0..16 {
        let mut client = RawClient::connect(&cluster, &greedy).expect("below the limit");
        for id in 2..100 {
            let request = get(&format!("large-{}", id % keys));
            client.connection.send(frame(id, request)).unwrap();
        }
        client.call(Request::Describe);
        held.push(client);
        assert_served(&light, &number.to_string(), "small");
    }
    let peaks = [1, 2, 3].map(|node| peak_memory(cluster.node(node).id()) >> 20);
    println!("peaks: {peaks:?} MiB");
    assert!(peaks.iter().all(|peak| *peak < 512), "{peaks:?} MiB");
    assert_named(&mut cluster, "response memory");
}
