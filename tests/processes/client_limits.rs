//! One credential reaches a limit. Other credentials, probes and administration still work, and
//! `status` names the offender.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::ClientConfig;
use quorate_crdt::Operation;
use quorate_protocol::{
    Action, Change, Get, Header, KeyWrite, Message, Options, Rejection, Request, RequestId,
    Response, Write,
};
use quorate_redis::KeyCommand;
use quorate_tests::{Cluster, RedisClient, START_MAX, is_ok, quorate_command, run, wait_until};
use quorate_transport::{Connection, Endpoint, ExpectedPeer, TransportSettings};
use tokio::runtime::Runtime;

use crate::common::await_log;

/// A QUIC client that makes progress only during calls.
pub(crate) struct RawClient {
    pub(crate) connection: Connection,
    pub(crate) runtime: Runtime,
}

impl RawClient {
    /// Connects to node 1, or returns `None` if it is rejected. It accepts no large responses.
    pub(crate) fn connect(cluster: &Cluster, config: &str) -> Option<RawClient> {
        let credentials = ClientConfig::load(config).unwrap().credentials().unwrap();
        let tuning = TransportSettings {
            max_idle: 10 * START_MAX,
            handshake_timeout: START_MAX,
            max_large_frames: 0,
            ..TransportSettings::default()
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        let connection = runtime.block_on(async {
            let endpoint = Endpoint::dialler(&credentials, tuning).unwrap();
            let address = cluster.address(1).parse().unwrap();
            endpoint.dial(address, ExpectedPeer::AnyNode).await.ok()
        })?;
        let mut client = RawClient {
            connection,
            runtime,
        };
        client.call(Request::Describe)?;
        Some(client)
    }

    /// The response, or `None` if the connection is closed.
    pub(crate) fn call(&mut self, request: Request) -> Option<Response> {
        self.connection.send(frame(1, request)).ok()?;
        self.runtime.block_on(async {
            loop {
                let frames = tokio::time::timeout(START_MAX, self.connection.recv()).await;
                for frame in frames.expect("a response in time")? {
                    if let Ok(Message::Response(RequestId(1), response)) = Message::decode(&frame) {
                        return Some(response);
                    }
                }
            }
        })
    }
}

pub(crate) fn frame(id: u64, request: Request) -> Bytes {
    Message::Request(RequestId(id), Header::default(), request).encode()
}

pub(crate) fn get(key: &str) -> Request {
    Request::Get(Get::new("b", key, Options::default()))
}

/// Issues a certificate, and returns the path of its configuration.
pub(crate) fn issue(cluster: &Cluster, name: &str) -> String {
    let dir = cluster.dir().join(name).display().to_string();
    cluster.ok(&["certificates", "issue", name, &dir, "--role", "write"]);
    format!("{dir}/client.toml")
}

/// Writes and reads a value with this certificate.
pub(crate) fn assert_served(config: &str, key: &str, value: &str) {
    for arguments in [&["put", "b", key, value][..], &["get", "b", key]] {
        let _ = run(quorate_command().args(arguments).args(["--config", config])).expect(0);
    }
}

/// Asserts that the status and the log name the credential `greedy`.
pub(crate) fn assert_named(cluster: &mut Cluster, limit: &str) {
    let text = format!("'greedy' reached its limit of {limit}");
    let notes = || cluster.ok(&["status", "-o", "json"]).json()["notes"].to_string();
    let is_named = wait_until(Duration::from_secs(20), || notes().contains(&text));
    assert!(is_named, "{}", notes());
    await_log(cluster.node(1), r#"limit reached client="greedy""#, 1);
}

fn token(cluster: &Cluster, name: &str) -> String {
    let created = cluster.ok(&["access", "create", name, "--role", "write"]);
    created.text().trim().to_owned()
}

/// Opens an HTTP connection, and returns it if a read was served.
fn connect_http(cluster: &Cluster, token: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
    let get = format!("GET /v1/buckets/b/keys/k HTTP/1.1\r\nauthorization: Bearer {token}\r\n\r\n");
    stream.write_all(get.as_bytes()).ok()?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line).ok()?;
    line.starts_with("HTTP/1.1 404").then_some(stream)
}

fn connect_redis(address: &str, token: &str) -> Option<RedisClient> {
    let mut client = RedisClient::connect(address);
    client.try_call(&["AUTH", token]).ok()?;
    (client.try_call(&["PING"]).ok()? == "+PONG").then_some(client)
}

#[test]
fn probes_and_other_tokens_work_at_the_connection_limit() {
    let (mut cluster, redis) = Cluster::start_for_redis(1, |server| {
        server.env("QUORATE_HTTP_CONNECTIONS_MAX", "20");
        server.env("QUORATE_HTTP_CLIENT_PERCENT", "100");
    });
    let [greedy, light] = ["greedy", "light"].map(|name| token(&cluster, name));
    let held: Vec<_> = (0..30)
        .filter_map(|_| connect_http(&cluster, &greedy))
        .collect();
    let held_redis: Vec<_> = (0..30)
        .filter_map(|_| connect_redis(&redis[0], &greedy))
        .collect();
    assert_eq!((held.len(), held_redis.len()), (20, 20));
    let _idle: Vec<_> = (0..100)
        .map(|_| TcpStream::connect(cluster.address(1)).unwrap())
        .collect();

    for path in ["healthz", "readyz", "metrics", "v1/cluster"] {
        let url = format!("http://{}/{path}", cluster.address(1));
        assert!(is_ok(&url), "{url}");
    }
    assert_eq!(RedisClient::connect(&redis[0]).call(&["PING"]), "+PONG");
    assert!(connect_http(&cluster, &light).is_some());
    assert!(connect_redis(&redis[0], &light).is_some());
    assert_named(&mut cluster, "connections");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn per_credential_share_is_configurable_for_all_protocols() {
    let (cluster, redis) = Cluster::start_for_redis(1, |server| {
        server.env("QUORATE_HTTP_CONNECTIONS_MAX", "20");
        server.env("QUORATE_QUIC_CONNECTIONS_MAX", "20");
        server.env("QUORATE_CREDENTIAL_PERCENT", "20");
    });
    let token = token(&cluster, "a");
    let config = issue(&cluster, "b");
    let http: Vec<_> = (0..6)
        .filter_map(|_| connect_http(&cluster, &token))
        .collect();
    let redis: Vec<_> = (0..6)
        .filter_map(|_| connect_redis(&redis[0], &token))
        .collect();
    let quic: Vec<_> = (0..6)
        .filter_map(|_| RawClient::connect(&cluster, &config))
        .collect();
    assert_eq!([http.len(), redis.len(), quic.len()], [4; 3]);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn commands_and_other_certificates_work_at_the_quic_connection_limit() {
    let mut cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_QUIC_CONNECTIONS_MAX", "30");
    });
    let [greedy, light] = ["greedy", "light"].map(|name| issue(&cluster, name));
    let held: Vec<_> = (0..35)
        .filter_map(|_| RawClient::connect(&cluster, &greedy))
        .collect();
    // The connections of earlier commands may still count.
    assert!((24..=30).contains(&held.len()), "{}", held.len());
    assert_served(&light, "k", "v");
    let cli = cluster.client_config().display().to_string();
    let _held: Vec<_> = (0..25)
        .filter_map(|_| RawClient::connect(&cluster, &cli))
        .collect();
    assert_named(&mut cluster, "connections");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_certificate_has_the_rate_limit_of_a_token() {
    let mut cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_HTTP_REQUESTS_PER_SECOND_MAX", "10");
    });
    let [greedy, light] = ["greedy", "light"].map(|name| issue(&cluster, name));
    let mut client = RawClient::connect(&cluster, &greedy).unwrap();
    let rejected = Some(Response::Rejected(Rejection::Overloaded));
    assert!((0..200).any(|_| client.call(get("k")) == rejected));
    assert_served(&light, "k", "v");
    assert_named(&mut cluster, "http_requests_per_second_max");
}

/// The request that a standalone gateway sends for a Redis command.
fn redis_write(key: &str, command: &str, reply_bytes_max: u32) -> Request {
    let command = KeyCommand::parse(command).unwrap();
    let change = Action::Change(Change {
        operations: vec![Operation::Redis(command).encode()],
        ..Change::default()
    });
    let mut write = Write::one(KeyWrite::new("redis-0", key, change));
    write.options.response_bytes_max = Some(reply_bytes_max);
    Request::Write(write)
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_pop_is_rejected_without_effect_if_the_response_memory_is_full() {
    let (cluster, redis) = Cluster::start_for_redis(1, |server| {
        server.env("QUORATE_MEMORY_BYTES", "512 MiB");
    });
    let mut redis = RedisClient::connect(&redis[0]);
    let mut gateway = RawClient::connect(&cluster, &issue(&cluster, "gateway")).unwrap();
    let value = "x".repeat(2 << 20);
    for number in 0..100 {
        let key = number.to_string();
        assert_eq!(redis.call(&["SET", &key, &value]), "+OK");
        let pop = redis_write(&key, "GETDEL", (2 << 20) + 1_000);
        gateway.connection.send(frame(1, pop)).unwrap();
        // The client accepts no large frames, so it receives only the response of a failed pop.
        // Otherwise, this write with the same request id shows that the pop has finished.
        let response = gateway.call(redis_write(&key, "APPEND y", 1_000)).unwrap();
        if !matches!(response, Response::Keys(_)) {
            assert!(number > 0, "{response:?}");
            assert_eq!(response, Response::Rejected(Rejection::Overloaded));
            let length = redis.call(&["STRLEN", &key]);
            assert!(length[1..].parse::<usize>().unwrap() >= value.len());
            return;
        }
    }
    panic!("the response memory did not fill up");
}
