//! Watches over HTTP: the form of the stream, shared reads, and the budget of a client.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::common::{Cluster, plans, until};

const EVENTS: (&str, &str) = ("accept", "text/event-stream");

/// Less than the timer of a watcher, so that only a notification can be in time.
const SOON: Duration = Duration::from_secs(25);

/// An open watch.
struct Stream(BufReader<TcpStream>);

impl Stream {
    fn open(cluster: &Cluster, at: usize, path: &str, headers: &str) -> Stream {
        until("the node to be ready", || cluster.ready(at).status == 200);
        let mut socket = TcpStream::connect(&cluster.report.nodes[at].http).unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        // The response to a request of HTTP/1.0 has no chunks.
        let request = format!(
            "GET /v1/buckets/{path} HTTP/1.0\r\nhost: localhost\r\naccept: text/event-stream\r\n\
             {headers}\r\n"
        );
        socket.write_all(request.as_bytes()).unwrap();
        Stream(BufReader::new(socket))
    }

    /// Skips to the next line that contains this text, and returns the line.
    fn until(&mut self, text: &str) -> String {
        let began = Instant::now();
        let mut lines = (&mut self.0)
            .lines()
            .map(Result::unwrap)
            .take_while(|_| began.elapsed() < SOON);
        let found = lines.find(|line| line.contains(text));
        found.unwrap_or_else(|| panic!("the stream has no {text}"))
    }
}

fn metric(cluster: &Cluster, at: usize, series: &str) -> u64 {
    let text = cluster.page(at, "/metrics").body;
    let mut values = text.lines().filter_map(|line| line.strip_prefix(series));
    values.next().unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "slow"]
fn a_stream_resumes_at_another_node_with_any_well_formed_id() {
    let cluster = Cluster::start(3);
    cluster.put(0, "b/keys/k", "one");
    let mut stream = Stream::open(&cluster, 0, "b/keys/k", "accept-encoding: gzip, zstd\r\n");
    assert!(stream.until("data: {").contains(r#""value":"one""#));
    let id = stream.until("id: aw.").replace("id: ", "");
    let broken = [EVENTS, ("last-event-id", "?")];
    assert_eq!(cluster.http(1, "GET", "b/keys/k", &broken, "").status, 400);
    // The second is the session of another key. No node accepts the third.
    let ids = [&*id, &id.replace("aw.", "azI."), "aw.AAAA", ""];
    for id in ids {
        let header = format!("last-event-id: {id}\r\n");
        let mut stream = Stream::open(&cluster, 1, "b/keys?prefix=k", &header);
        assert!(stream.until("data: {").contains(r#""value":"one""#), "{id}");
        stream.until("event: ready");
    }
}

#[test]
fn a_watch_rejects_the_parameters_of_other_requests() {
    let cluster = Cluster::start(1);
    let long = format!("b/keys?prefix={}", "k".repeat(1_025));
    for path in ["b/keys/k?r=1", "b/keys/k?prefix=k", "b/keys?limit=1", &long] {
        let reply = cluster.http(0, "GET", path, &[EVENTS], "");
        assert_eq!(reply.status, 400, "{reply:?}");
    }
}

#[test]
#[ignore = "slow"]
fn watchers_of_one_key_share_their_reads_and_leave_nothing_behind() {
    let cluster = Cluster::start(3);
    let mut streams: Vec<_> = (0..100)
        .map(|_| Stream::open(&cluster, 0, "b/keys/k", ""))
        .collect();
    streams
        .iter_mut()
        .for_each(|s| drop(s.until("event: ready")));
    let reads = || {
        metric(
            &cluster,
            0,
            r#"quorate_requests_total{operation="get",outcome="ok"}"#,
        )
    };
    for number in 0..5 {
        let value = format!("value {number}");
        cluster.put(1, "b/keys/k", &value);
        streams.iter_mut().for_each(|s| drop(s.until(&value)));
    }
    // Each of three replicas notifies. Each first poll and a slow machine may add some checks.
    assert!((5..50).contains(&reads()), "{}", reads());
    assert_eq!(metric(&cluster, 0, "quorate_http_watches "), 100);
    drop(streams);
    until("the nodes to have no listeners", || {
        let gauges = [
            "quorate_http_watches ",
            "quorate_notify_long_polls ",
            "quorate_notify_backlog_bytes ",
        ];
        (0..3).all(|at| gauges.iter().all(|name| metric(&cluster, at, name) == 0))
    });
}

#[test]
#[ignore = "slow"]
fn a_watch_ends_if_its_values_exceed_the_budget_of_its_client() {
    let settings = "value_bytes_max = 65536\nhttp_response_bytes_max = 1048576\n";
    let cluster = Cluster::start_with(&plans(3), settings);
    let mut stream = Stream::open(&cluster, 0, "b/keys", "");
    stream.until("event: ready");
    for number in 0..10 {
        cluster.put(0, &format!("b/keys/{number}"), &"x".repeat(60_000));
    }
    stream.until("event: problem");
    assert!(stream.until("data: {").contains(r#""status":503"#));
    assert_eq!(metric(&cluster, 0, "quorate_http_watches_failed_total "), 1);
    // The client's other requests and smaller watches are unaffected.
    assert_eq!(cluster.get(0, "b/keys/1").status, 200);
    Stream::open(&cluster, 0, "b/keys?prefix=1", "").until("event: ready");
}
