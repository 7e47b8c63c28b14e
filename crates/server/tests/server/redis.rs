//! Redis clients at the frontend of a real cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::common::{Cluster, plans, until};

/// Three nodes with ports for Redis clients.
fn start() -> Cluster {
    let cluster = Cluster::start_with(&plans(3), "redis_listen = \"127.0.0.1:0\"");
    for node in 0..3 {
        until("a node to reach the replicas", || {
            send_request(&cluster, node, "GET a") == "$-1"
        });
    }
    cluster
}

/// Sends all commands, a line each, before it reads a reply. Returns the replies as a client gets
/// them.
fn send_request(cluster: &Cluster, node: usize, commands: &str) -> String {
    let address = cluster.node(node).addresses().redis.unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).unwrap();
    let commands = format!("{commands}\nQUIT\n").replace('\n', "\r\n");
    stream.write_all(commands.as_bytes()).unwrap();
    let mut replies = String::new();
    let _ = stream.read_to_string(&mut replies).unwrap();
    let replies = replies.strip_suffix("+OK\r\n").expect("a response to QUIT");
    replies.replace("\r\n", " ").trim_end().to_owned()
}

#[test]
#[ignore = "slow"]
fn the_commands_of_a_client_take_effect_in_order_on_every_node() {
    let cluster = start();
    let first = send_request(
        &cluster,
        0,
        "SET a 1\nINCR a\nHSET {a}h x 1 y 2\nEXPIRE {a}h 100\nGET a\nBLPOP l 0",
    );
    assert!(first.starts_with("+OK :2 :2 :1 $1 2 -ERR "), "{first}");
    assert_eq!(
        send_request(&cluster, 1, "HLEN {a}h\nTTL a\nTYPE {a}h\nTYPE b"),
        ":2 :-1 +hash +none"
    );
    let transaction = "MULTI\nINCR a\nDEL {a}h\nINCR {a}h\nEXEC";
    assert_eq!(
        send_request(&cluster, 2, transaction),
        "+OK +QUEUED +QUEUED +QUEUED *3 :3 :1 :1"
    );
    cluster.stop();
}

#[test]
#[ignore = "slow"]
fn a_thousand_commands_may_be_sent_before_a_reply_is_read() {
    let cluster = start();
    let commands: Vec<String> = (0..1000).map(|at| format!("INCR {}", at % 10)).collect();
    let replies: Vec<String> = (0..1000).map(|at| format!(":{}", at / 10 + 1)).collect();
    assert_eq!(
        send_request(&cluster, 0, &commands.join("\n")),
        replies.join(" ")
    );
    cluster.stop();
}

#[test]
#[ignore = "slow"]
fn clients_of_all_nodes_may_use_a_new_database_at_the_same_time() {
    let cluster = start();
    for database in 1..=5 {
        let commands = format!("SELECT {database}\nINCR n\nINCR n");
        let cluster = &cluster;
        let commands = &commands;
        let replies: Vec<String> = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..9)
                .map(|client| scope.spawn(move || send_request(cluster, client % 3, commands)))
                .collect();
            clients
                .into_iter()
                .map(|client| client.join().unwrap())
                .collect()
        });
        let mut numbers: Vec<u64> = Vec::new();
        for reply in &replies {
            let mut parts = reply.split(' ');
            assert_eq!(parts.next(), Some("+OK"), "{replies:?}");
            numbers.extend(parts.filter_map(|part| part.strip_prefix(':')?.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        assert_eq!(numbers, (1..=18).collect::<Vec<u64>>(), "{replies:?}");
    }
    cluster.stop();
}

#[test]
#[ignore = "slow"]
fn a_delete_with_a_context_leaves_a_later_value() {
    let cluster = start();
    let path = "redis-0/crdt/k";
    let write = |command: &str| {
        assert_eq!(send_request(&cluster, 0, command), ":1");
        let shown: serde_json::Value = serde_json::from_str(&cluster.get(1, path).body).unwrap();
        shown["context"].as_str().unwrap().to_owned()
    };
    let delete = |context: &str| {
        let headers = [("quorate-context", context)];
        cluster.http(2, "DELETE", path, &headers, "").status
    };
    let first = write("SADD k a");
    let second = write("SADD k b");
    assert_eq!(delete(&first), 412);
    assert_eq!(send_request(&cluster, 0, "SCARD k"), ":2");
    assert_eq!(delete(&second), 204);
    assert_eq!(send_request(&cluster, 0, "SCARD k"), ":0");
}
