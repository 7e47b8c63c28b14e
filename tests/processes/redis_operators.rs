//! Observability of Redis clients: metrics, the log and `quorate status`.

use std::net::TcpStream;

use quorate_tests::{Cluster, START_MAX, free_address, http, wait_until};

use crate::common::{await_log, call_redis, start_gateway, start_redis};

fn commands_total(command: &str, outcome: &str) -> String {
    format!(r#"quorate_redis_commands_total{{command="{command}",outcome="{outcome}"}}"#)
}

#[test]
#[ignore = "slow"]
fn rejected_commands_are_in_the_metrics_the_log_and_the_status() {
    let (mut cluster, addresses) = start_redis(1, &[]);
    let address = addresses[0].clone();
    let _idle: Vec<_> = (0..20).map(|_| TcpStream::connect(&address)).collect();
    let _ = call_redis(&address, &"BLPOP jobs secret\r\n".repeat(1_000));
    let _ = call_redis(&address, "SET a 1\r\nNONSENSE secret\r\nMORE-NONSENSE\r\n");
    let counted = |command, outcome| cluster.metric(1, &commands_total(command, outcome));
    assert_eq!(counted("blpop", "unsupported"), Some(1_000));
    assert_eq!(counted("unknown", "unsupported"), Some(2));
    assert_eq!(counted("set", "ok"), Some(1));
    assert!(cluster.metric(1, "quorate_redis_connections") >= Some(20));
    assert!(cluster.metric(1, "quorate_http_connections") < Some(20));
    assert!(cluster.metric(1, "quorate_redis_received_bytes_total") > Some(15_000));
    assert!(cluster.metric(1, "quorate_redis_sent_bytes_total") > Some(15_000));

    let status = || cluster.ok(&["status"]).text().to_owned();
    let named = "1000 BLPOP (unsupported), 2 UNKNOWN (unsupported).";
    let is_named = wait_until(START_MAX, || status().contains(named));
    assert!(is_named, "{}", status());
    // Otherwise any client could hold up an update.
    assert!(
        status().contains("info[redis_commands_rejected]"),
        "{}",
        status()
    );

    let log = await_log(cluster.node(1), "rejected Redis command;", 2);
    let logged = log.matches("rejected Redis command;");
    assert_eq!(logged.count(), 2, "{log}");
    assert!(log.contains("server for job queues"), "{log}");
    assert!(!log.contains("'secret'"), "a value is in the log: {log}");
}

#[test]
#[ignore = "slow"]
fn a_modern_client_handshake_is_not_counted_as_a_rejection() {
    let (cluster, addresses) = start_redis(1, &[]);
    let commands = "CLIENT MAINT_NOTIFICATIONS ON\r\nCLIENT LIST\r\n";
    let replies = call_redis(&addresses[0], commands);
    assert!(replies.starts_with("-ERR unknown subcommand"), "{replies}");
    assert!(replies.contains(" addr=127."), "{replies}");
    let counted = cluster.metric(1, &commands_total("client", "invalid"));
    assert_eq!(counted, Some(1));
}

#[test]
#[ignore = "slow"]
fn a_gateway_counts_its_own_redis_clients() {
    let cluster = Cluster::start(1);
    let redis = free_address();
    let options = ["--redis-listen", &redis];
    let (_gateway, address) = start_gateway(&cluster, &["read"], &options);
    let _ = call_redis(&redis, "XADD a * b c\r\n");
    let metrics = http()
        .get(format!("http://{address}/metrics"))
        .call()
        .unwrap()
        .body_mut()
        .read_to_string()
        .unwrap();
    let line = format!("{} 1\n", commands_total("xadd", "unsupported"));
    assert!(metrics.contains(&line), "{metrics}");
}

#[test]
#[ignore = "slow"]
fn each_frontend_logs_its_rejected_connections_once_with_the_setting() {
    let (mut cluster, addresses) = start_redis(1, &["--http-connections-max", "20"]);
    let redis = addresses[0].clone();
    for address in [redis, cluster.address(1)] {
        let connect = |_| TcpStream::connect(&address).unwrap();
        let mut clients: Vec<TcpStream> = (0..50).map(connect).collect();
        // The frontend has handled all others before it rejects the last one.
        let last = clients.pop().unwrap();
        last.set_read_timeout(Some(START_MAX)).unwrap();
        assert_ne!(std::io::read_to_string(last).unwrap(), "");
    }
    let log = await_log(cluster.node(1), "set http_client_percent", 2);
    let logged = log
        .lines()
        .filter(|l| l.contains("http_client_percent"))
        .filter(|line| line.contains("127.0.0.1"));
    assert_eq!(logged.count(), 2, "{log}");
}
