//! A node whose standard error is a full pipe keeps serving, and still exits.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use quorate_tests::{Cluster, START_MAX, run};

const DROPPED: &str = "quorate_process_log_lines_dropped_total";

#[test]
#[ignore = "slow"]
fn a_blocked_log_neither_stops_a_node_nor_prevents_its_exit() {
    let mut cluster = Cluster::init(1);
    let pipe = cluster.dir().join("pipe");
    let _ = run(std::process::Command::new("mkfifo").arg(&pipe)).expect(0);
    // The node holds both ends of the pipe, and never reads it.
    let mut server = cluster.server_after(1, &format!("exec 2<>'{}' >&2", pipe.display()));
    cluster.start_node_as(1, server.args(["--log", "info,quorate_http=debug"]));
    cluster.await_node(1);

    let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
    stream.set_read_timeout(Some(START_MAX)).unwrap();
    let mut responses = BufReader::new(stream.try_clone().unwrap()).lines();
    // Each request logs a line. Together, they exceed the pipe and the queue.
    let batch = "GET /healthz HTTP/1.1\r\n\r\n".repeat(100);
    for _ in 0..200 {
        stream.write_all(batch.as_bytes()).unwrap();
        for _ in 0..100 {
            let body = responses.find(|line| line.as_ref().expect("a response") == "alive");
            assert!(body.is_some());
        }
    }
    cluster.ok(&["put", "b", "k", "v"]);
    assert!(cluster.metric(1, DROPPED).unwrap() > 0);
    cluster.stop_node(1, START_MAX);
}
