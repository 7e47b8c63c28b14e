//! `INFO`: what it shows to whom, and what it costs.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_access::Role;
use quorate_gateway::{AccessRules, Limits, Outcome, RedisFrontend, RedisStats, SharedRedisState};
use quorate_protocol::{Listing, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::access::grant;
use crate::common::Store;

/// Starts a frontend. Each of its databases has three keys.
async fn start(stats: Arc<RedisStats>) -> (Store, SocketAddr) {
    let store = Store::default();
    store.script(Response::Listed(Listing {
        keys: ["a", "b", "c"].map(String::from).into(),
        ..Listing::default()
    }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let backend = Arc::new(store.clone());
    let rules = AccessRules::default();
    let limits = Limits::default();
    let never = std::future::pending();
    let reported = vec![Arc::clone(&stats)];
    let frontend = RedisFrontend::new(backend, limits, rules, stats, SharedRedisState::default());
    tokio::spawn(async move { frontend.serve(listener.into(), None, reported, never).await });
    (store, address)
}

async fn send_request(address: SocketAddr, commands: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let commands = format!("{commands}\r\nQUIT\r\n");
    stream.write_all(commands.as_bytes()).await.unwrap();
    let mut replies = String::new();
    let _ = stream.read_to_string(&mut replies).await.unwrap();
    replies
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn info_has_the_fields_that_tools_read() {
    let stats = Arc::new(RedisStats::default());
    for outcome in Outcome::ALL {
        stats.count("set", outcome);
    }
    for is_hit in [true, true, false] {
        stats.count_key_read(is_hit);
    }
    let (_store, address) = start(stats).await;
    let info = send_request(address, "INFO all").await;
    for line in [
        "connected_clients:1",
        "blocked_clients:0",
        "maxmemory_policy:noeviction",
        "loading:0",
        "total_connections_received:1",
        "keyspace_hits:2",
        "keyspace_misses:1",
        "total_error_replies:5",
        "cmdstat_set:calls=4,usec=nan,usec_per_call=nan,rejected_calls=2,failed_calls=3",
        "db15:keys=3,expires=nan,avg_ttl=nan",
    ] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line}: {info}");
    }
    let used = info.lines().find_map(|l| l.strip_prefix("used_memory:"));
    assert!(used.unwrap().parse::<u64>().unwrap() > 1 << 20, "{info}");
}

#[tokio::test]
async fn info_shows_only_what_the_token_allows() {
    let (store, address) = start(Arc::default()).await;
    // The frontend remembers the numbers of keys from now on.
    assert!(send_request(address, "INFO").await.contains("db0:keys=3"));
    let reader = store.token("reader", grant(&[Role::Read], Some("redis-1")));
    let info = send_request(address, &format!("AUTH {reader}\r\nINFO all")).await;
    let databases: Vec<&str> = info.lines().filter(|line| line.starts_with("db")).collect();
    assert_eq!(databases, ["db1:keys=3,expires=nan,avg_ttl=nan"]);
    assert!(!info.contains("Commandstats"), "{info}");
    let watcher = store.token("watcher", grant(&[Role::Metrics], None));
    let info = send_request(address, &format!("AUTH {watcher}\r\nINFO all")).await;
    assert!(info.contains("# Commandstats") && !info.contains(":keys="));
}

#[tokio::test]
async fn many_names_of_sections_cause_no_more_work() {
    let (store, address) = start(Arc::default()).await;
    let info = send_request(address, "INFO SERVER memory").await;
    assert_eq!((info.matches("# ").count(), store.calls().len()), (2, 0));
    let mut command = "*10001\r\n$4\r\nINFO".to_owned();
    (0..10_000).for_each(|_| write!(command, "\r\n$8\r\nkeyspace").unwrap());
    let info = send_request(address, &command).await;
    assert_eq!((info.matches("# ").count(), store.calls().len()), (1, 16));
}

#[tokio::test]
async fn a_node_that_is_not_ready_does_not_look_empty() {
    let (store, address) = start(Arc::default()).await;
    store.unready("starting");
    let info = send_request(address, "INFO").await;
    assert!(info.contains("loading:1") && info.contains("db0:keys=nan"));
    assert!(store.calls().is_empty());
}
