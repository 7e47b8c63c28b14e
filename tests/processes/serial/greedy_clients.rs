//! One client takes as much of a node as it can. The node stays within its memory, and the others
//! are still served.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_tests::{Cluster, http, wait_until};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

/// The address of the greedy client. All others use 127.0.0.1.
const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The maximum time for any wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens this many connections, and sends one request on each, all at the same moment.
async fn send_at_once(to: SocketAddr, count: usize, request: &str) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..count {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((GREEDY, 0).into()).expect("a free port");
        streams.push(socket.connect(to).await.expect("the node accepts"));
    }
    for stream in &mut streams {
        let sent = stream.write_all(request.as_bytes()).await;
        sent.expect("the connection is open");
    }
    streams
}

/// Reads the response to its end. Returns its status, and the number of bytes.
async fn read_response(mut stream: TcpStream) -> (u16, usize) {
    let mut head = Vec::new();
    let mut size = 0;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = tokio::time::timeout(TIMEOUT, stream.read(&mut buffer))
            .await
            .expect("a response in time")
            .expect("a response");
        if read == 0 {
            let head = String::from_utf8_lossy(&head);
            let status = head.split(' ').nth(1).expect("a status");
            return (status.parse().expect("a number"), size);
        }
        head.extend_from_slice(&buffer[..read.min(20 - head.len().min(20))]);
        size += read;
    }
}

/// The most memory that a process has used since its start or the last reset, in bytes.
pub(super) fn peak_memory(process: u32) -> usize {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    kibibytes
        .expect("Linux tells")
        .parse::<usize>()
        .expect("a number")
        << 10
}

#[test]
#[ignore = "measures latency or memory"]
fn large_values_that_are_read_at_once_do_not_fill_the_memory() {
    const VALUE_BYTES: usize = 8 << 20;
    const READS: usize = 160;
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(3, |_, server| {
        // The limit is raised to 64 MiB, the size of the largest response.
        server.env("QUORATE_HTTP_RESPONSE_BYTES_MAX", "1 MiB");
    });
    let value = "x".repeat(VALUE_BYTES);
    for key in 0..8 {
        let url = format!("{}?w=all", cluster.url(1, "b", &key.to_string()));
        assert_eq!(
            http().put(&url).send(&value).expect("a response").status(),
            204
        );
    }
    let gets = (0..8).map(|key| format!(r#"{{"op":"get","bucket":"b","key":"{key}"}}"#));
    let batch = format!(r#"{{"ops":[{}]}}"#, gets.collect::<Vec<_>>().join(","));
    let get = |options: &str| format!("GET /v1/buckets/b/keys/0{options} HTTP/1.1\r\n");
    let to = cluster.address(1).parse().expect("an address");
    let process = cluster.node(1).id();
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().expect("a runtime");
    for (request, body, count) in [
        (get(""), "", READS),
        (get("?r=1"), "", READS),
        (
            "POST /v1/batch HTTP/1.1\r\ncontent-type: application/json\r\n".to_owned(),
            &*batch,
            READS / 8,
        ),
    ] {
        let request = format!(
            "{request}host: localhost\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        fs::write(format!("/proc/{process}/clear_refs"), "5").expect("Linux resets the peak");
        let before = peak_memory(process);
        let (complete, rejected) = runtime.block_on(async {
            let streams = send_at_once(to, count, &request).await;
            let reads = streams
                .into_iter()
                .map(|stream| tokio::spawn(read_response(stream)));
            let mut complete = 0;
            let mut rejected = 0;
            for read in reads.collect::<Vec<_>>() {
                match read.await.expect("no panic") {
                    (200, size) => complete += usize::from(size > VALUE_BYTES),
                    (503, _) => rejected += 1,
                    other => panic!("{other:?}"),
                }
            }
            (complete, rejected)
        });
        let grown = peak_memory(process).saturating_sub(before);
        println!(
            "{complete} values, {rejected} rejections, {} MiB: {request}",
            grown >> 20
        );
        assert!(
            complete > 0 && grown < 512 << 20,
            "grown by {grown} bytes: {request}"
        );
    }
}

#[test]
#[ignore = "measures latency or memory"]
fn requests_waiting_for_a_replica_do_not_block_other_clients() {
    const PLACES: &str = "64";
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::start_with(3, |_, server| {
        server.env("QUORATE_REQUESTS_MAX", PLACES);
    });
    // A node is ready with one of the two others. It rejects these puts at once if it has never
    // reached node 3.
    let reaches_both = || cluster.metric(1, "quorate_peers_up") == Some(2);
    assert!(wait_until(TIMEOUT, reaches_both));
    cluster.node(3).signal(Signal::STOP);

    let puts =
        (0..8).map(|key| format!(r#"{{"op":"put","bucket":"b","key":"{key}","value":"v"}}"#));
    let batch = format!(r#"{{"ops":[{}]}}"#, puts.collect::<Vec<_>>().join(","));
    let request = format!(
        "POST /v1/batch?w=all&timeout=5m HTTP/1.1\r\nhost: localhost\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{batch}",
        batch.len()
    );
    let to = cluster.address(1).parse().expect("an address");
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().expect("a runtime");
    let waiting = runtime.block_on(send_at_once(to, 32, &request));
    let in_flight = |cluster: &Cluster| cluster.metric(1, "quorate_requests_in_flight");
    let is_greedy = wait_until(TIMEOUT, || {
        in_flight(&cluster).is_some_and(|count| count >= 30)
    });
    assert!(is_greedy, "{:?}", in_flight(&cluster));
    let url = format!("{}?w=2", cluster.url(1, "b", "other"));
    for _ in 0..20 {
        assert_eq!(
            http().put(&url).send("v").expect("a response").status(),
            204
        );
    }

    // The places are free again soon after the client has left, although the replica still hangs.
    drop(waiting);
    let is_free = wait_until(Duration::from_secs(20), || in_flight(&cluster) == Some(0));
    assert!(is_free, "{:?}", in_flight(&cluster));
    cluster.node(3).signal(Signal::CONT);
}
