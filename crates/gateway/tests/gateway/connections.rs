//! Tests that need real sockets: bodies shorter and longer than announced, chunks, rejections
//! before the body is read, and shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_gateway::{AccessRules, ConnectionStats, Limits, RouteScope, ServerTls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::common::{TestGateway, VALUE_BYTES_MAX, ready_node};

/// The limit for every wait. Nothing takes this long unless it hangs.
const TIMEOUT: Duration = Duration::from_secs(20);

const KEY: &str = "/v1/buckets/b/keys/k";

struct Server {
    http: TestGateway,
    address: SocketAddr,
    traffic: Arc<ConnectionStats>,
    stop: oneshot::Sender<()>,
    ended: JoinHandle<()>,
}

impl Server {
    async fn start() -> Self {
        Server::with(Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            ..Limits::default()
        })
        .await
    }

    async fn with(limits: Limits) -> Self {
        Server::with_tls(limits, None).await
    }

    async fn with_tls(limits: Limits, tls: Option<Arc<ServerTls>>) -> Self {
        let http = TestGateway::with(limits.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let traffic = Arc::new(ConnectionStats::default());
        let stops = async {
            let _ = stopped.await;
        };
        let frontend = http.frontend(limits, AccessRules::default(), traffic.clone());
        let ended = tokio::spawn(async move {
            frontend
                .serve(listener.into(), tls, RouteScope::All, ready_node(), stops)
                .await;
        });
        Server {
            http,
            address,
            traffic,
            stop,
            ended,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends these bytes on a new connection.
    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.unwrap();
        stream
    }

    /// The same from another address, and so as another client.
    async fn send_as_other(&self, bytes: &[u8]) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut stream = socket.connect(self.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream
    }

    /// Sends these bytes and reads until the server closes the connection.
    async fn exchange(&self, bytes: &[u8]) -> String {
        let mut stream = self.send(bytes).await;
        read_to_end(&mut stream).await
    }

    /// Sends these bytes, closes the sending side, and reads until the server closes the
    /// connection.
    async fn send_and_end(&self, bytes: &[u8]) -> String {
        let mut stream = self.send(bytes).await;
        stream.shutdown().await.unwrap();
        read_to_end(&mut stream).await
    }
}

/// Waits until this condition holds for the connections.
async fn until(server: &Server, holds: impl Fn(&ConnectionStats) -> bool) {
    let waiting = async {
        while !holds(&server.traffic) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, waiting).await;
    waited.unwrap_or_else(|_| panic!("{:?}", server.traffic));
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut out = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut out)).await;
    // A reset after the response also counts as the end.
    let _ = read.expect("the server did not close");
    String::from_utf8_lossy(&out).into_owned()
}

/// Reads until the response contains this text.
async fn read_until(stream: &mut TcpStream, wanted: &str) -> String {
    let mut out = String::new();
    let mut buffer = [0; 4096];
    while !out.contains(wanted) {
        let read = tokio::time::timeout(TIMEOUT, stream.read(&mut buffer)).await;
        let count = read.expect("no response").unwrap();
        assert_ne!(count, 0, "closed after {out:?}");
        out.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    out
}

fn put(headers: &str, body: &str) -> Vec<u8> {
    format!("PUT /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n\r\n{body}")
        .into_bytes()
}

/// A put after which the server closes the connection.
fn last_put(headers: &str, body: &str) -> Vec<u8> {
    put(&format!("connection: close\r\n{headers}"), body)
}

#[tokio::test]
async fn put_and_get_on_one_connection() {
    let server = Server::start().await;
    let mut request = put("content-length: 5", "hello");
    request.extend_from_slice(
        b"GET /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
    );
    let response = server.exchange(&request).await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    assert!(response.contains("HTTP/1.1 200 OK"), "{response}");
    assert!(response.ends_with("\r\n\r\nhello"), "{response}");
    let stored = response.split("HTTP/1.1 200").next().unwrap();
    assert!(!stored.contains("content-length"), "{stored}");
}

#[tokio::test]
async fn a_body_shorter_than_announced_stores_nothing() {
    let server = Server::start().await;
    let response = server
        .send_and_end(&put("content-length: 10", "short"))
        .await;
    assert!(!response.contains("HTTP/1.1 2"), "{response}");
    // Chunked bodies without the last chunk, with a chunk that is too short, and with an invalid
    // size.
    for body in ["5\r\nshort\r\n", "a\r\nshort", "zz\r\n"] {
        let response = server
            .send_and_end(&put("transfer-encoding: chunked", body))
            .await;
        assert!(!response.contains("HTTP/1.1 2"), "{response}");
    }
    assert!(server.http.store.calls().is_empty());
}

#[tokio::test]
async fn bytes_after_the_announced_length_are_not_stored() {
    let server = Server::start().await;
    let response = server
        .exchange(&put("content-length: 2", "long\r\n\r\n"))
        .await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    // The server reads the extra bytes as the next request. They are not valid, so it rejects them
    // and closes the connection.
    assert!(response.contains("HTTP/1.1 400 "), "{response}");
    let values = server.http.store.values("b", "k");
    assert_eq!(&values[0].data[..], b"lo");
}

#[tokio::test]
async fn a_chunked_body_is_one_value() {
    let server = Server::start().await;
    let response = server
        .exchange(&last_put(
            "transfer-encoding: chunked",
            "3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n",
        ))
        .await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    assert_eq!(&server.http.store.values("b", "k")[0].data[..], b"hello");
}

#[tokio::test]
async fn a_chunked_body_over_the_limit_stores_nothing() {
    let server = Server::start().await;
    let chunk = format!("190\r\n{}\r\n", "x".repeat(0x190));
    let body = chunk.repeat(VALUE_BYTES_MAX / 0x190 + 1) + "0\r\n\r\n";
    let response = server
        .exchange(&last_put("transfer-encoding: chunked", &body))
        .await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    assert!(
        response.contains("urn:quorate:problem:too-large"),
        "{response}"
    );
    assert!(server.http.store.calls().is_empty());
}

#[tokio::test]
async fn a_too_large_length_is_rejected_before_the_body() {
    let server = Server::start().await;
    let mut stream = server.send(&put("content-length: 1001", "")).await;
    let response = read_until(&mut stream, "too-large").await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");

    let mut stream = server
        .send(&put("content-length: 1001\r\nexpect: 100-continue", ""))
        .await;
    let response = read_until(&mut stream, "too-large").await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn a_client_that_sends_a_rejected_body_gets_the_rejection() {
    let server = Server::start().await;
    let length = 4 * 1024 * 1024;
    let mut stream = server
        .send(&put(&format!("content-length: {length}"), ""))
        .await;
    // This is more than the sockets' buffers hold, so the server has to read it.
    stream.write_all(&vec![b'x'; length]).await.unwrap();
    let response = read_until(&mut stream, "too-large").await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    // The connection can be used again.
    stream
        .write_all(&put("content-length: 1", "y"))
        .await
        .unwrap();
    let response = read_until(&mut stream, "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

#[tokio::test]
async fn continue_is_sent_only_if_the_body_is_needed() {
    let server = Server::start().await;
    let mut stream = server
        .send(&put("content-length: 2\r\nexpect: 100-continue", ""))
        .await;
    read_until(&mut stream, "HTTP/1.1 100 Continue\r\n\r\n").await;
    stream.write_all(b"ok").await.unwrap();
    let response = read_until(&mut stream, "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");

    let request = "PUT /v1/buckets/b/keys/k?w=0 HTTP/1.1\r\nhost: localhost\r\n\
                   content-length: 2\r\nexpect: 100-continue\r\n\r\n";
    let mut stream = server.send(request.as_bytes()).await;
    let response = read_until(&mut stream, "invalid-argument").await;
    assert!(response.starts_with("HTTP/1.1 422 "), "{response}");
    assert_eq!(server.http.store.calls().len(), 1);
}

#[tokio::test]
async fn raw_paths_survive_the_socket() {
    let server = Server::start().await;
    let mut requests = Vec::new();
    for key in ["a//b", "..", "../x", "%2e%2e%2f", "ü", "a%2fb"] {
        let line = format!(
            "PUT /v1/buckets/b/keys/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n"
        );
        requests.extend_from_slice(line.as_bytes());
    }
    requests.extend_from_slice(
        b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
    );
    let response = server.exchange(&requests).await;
    assert_eq!(response.matches("HTTP/1.1 204 ").count(), 6, "{response}");
    for key in ["a//b", "..", "../x", "../", "ü", "a/b"] {
        assert_eq!(server.http.store.values("b", key).len(), 1, "{key}");
    }
}

#[tokio::test]
async fn head_sends_no_body() {
    let server = Server::start().await;
    server
        .exchange(&last_put("content-length: 5", "hello"))
        .await;
    let response = server
        .exchange(
            b"HEAD /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
        )
        .await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert!(response.contains("content-length: 5\r\n"), "{response}");
    assert!(response.ends_with("\r\n\r\n"), "{response}");
}

#[tokio::test]
async fn siblings_are_sent_with_their_length() {
    let server = Server::start().await;
    server.exchange(&last_put("content-length: 3", "one")).await;
    server.exchange(&last_put("content-length: 3", "two")).await;
    for accept in ["application/json", "multipart/mixed"] {
        let get = format!(
            "GET /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\naccept: {accept}\r\n\
             connection: close\r\n\r\n"
        );
        let response = server.exchange(get.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 300 "), "{response}");
        assert!(!response.contains("transfer-encoding"), "{response}");
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(
            head.contains(&format!("content-length: {}", body.len())),
            "{response}"
        );
    }
}

#[tokio::test]
async fn invalid_requests_do_not_affect_other_connections() {
    let server = Server::start().await;
    for rubbish in [
        &b"\x16\x03\x01\x02\x00\x01\x00"[..],
        b"GET\r\n\r\n",
        b"PUT /v1/buckets/b/keys/\xff HTTP/1.1\r\nhost: localhost\r\n\r\n",
        b"GET /v1/buckets/b/keys/k HTTP/9.9\r\n\r\n",
    ] {
        let response = server.exchange(rubbish).await;
        assert!(!response.contains("HTTP/1.1 2"), "{response}");
    }
    let response = server.exchange(&last_put("content-length: 1", "x")).await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    assert_eq!(server.http.store.calls().len(), 1);
}

#[tokio::test]
async fn shutdown_finishes_a_request_and_accepts_no_new_one() {
    let server = Server::start().await;
    let mut idle = server.connect().await;
    // `100 Continue` shows that the request has started.
    let mut busy = server
        .send(&put("content-length: 2\r\nexpect: 100-continue", ""))
        .await;
    read_until(&mut busy, "100 Continue\r\n\r\n").await;
    let mut next = server.send(HEALTH).await;
    let response = read_until(&mut next, "alive\n").await;
    assert!(!response.contains("connection:"), "{response}");
    server.stop.send(()).unwrap();
    while TcpStream::connect(server.address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    // A kept connection still responds to the next request, and announces that it is the last one.
    next.write_all(HEALTH).await.unwrap();
    let response = read_to_end(&mut next).await;
    assert!(
        response.ends_with("alive\n") && response.contains("connection: close\r\n"),
        "{response}"
    );
    assert_eq!(read_to_end(&mut idle).await, "");
    busy.write_all(b"ok").await.unwrap();
    let response = read_to_end(&mut busy).await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    tokio::time::timeout(TIMEOUT, server.ended)
        .await
        .unwrap()
        .unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

const HEALTH: &[u8] = b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n";

#[tokio::test]
async fn a_rejected_connection_gets_the_reason() {
    let server = Server::with(Limits {
        connections_max: 4,
        client_percent: 50,
        ..Limits::default()
    })
    .await;
    let mut first = server.connect().await;
    let _second = server.connect().await;
    until(&server, |traffic| traffic.open() == 2).await;
    let mut third = server.connect().await;
    let response = read_to_end(&mut third).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    assert!(response.contains("retry-after: 1"), "{response}");
    assert_eq!((server.traffic.open(), server.traffic.rejected()), (2, 1));

    // The open connections are served. A new one is accepted when one of them ends.
    first.write_all(HEALTH).await.unwrap();
    read_until(&mut first, "alive").await;
    drop(first);
    until(&server, |traffic| traffic.open() == 1).await;
    let mut next = server.send(HEALTH).await;
    read_until(&mut next, "alive").await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn idle_connections_of_one_client_do_not_block_other_clients() {
    let server = Server::with(Limits {
        connections_max: 200,
        client_percent: 50,
        ..Limits::default()
    })
    .await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(server.connect().await);
    }
    until(&server, |traffic| traffic.rejected() == 200).await;
    assert_eq!(server.traffic.open(), 100);
    let mut other = server.send_as_other(HEALTH).await;
    read_until(&mut other, "alive").await;
}

#[tokio::test]
async fn endless_headers_are_rejected() {
    let server = Server::start().await;
    let mut client = server.send(b"GET /healthz HTTP/1.1\r\n").await;
    let line = format!("x: {}\r\n", "y".repeat(8_000));
    let mut sent = 0;
    // The node responds and closes the connection. So it never holds more than a megabyte.
    while client.write_all(line.as_bytes()).await.is_ok() {
        sent += line.len();
        assert!(sent < 64 << 20, "the node reads headers without limit");
    }
    let many = format!("GET /healthz HTTP/1.1\r\n{}\r\n", "x: y\r\n".repeat(200));
    let response = server.exchange(many.as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
    until(&server, |traffic| traffic.open() == 0).await;
}

#[tokio::test]
#[ignore = "asserts latency"]
async fn a_client_that_does_not_finish_its_request_is_disconnected() {
    let server = Server::with(Limits {
        idle_max: Duration::from_millis(100),
        rate_window: Duration::from_millis(100),
        ..Limits::default()
    })
    .await;
    // The first connection sends nothing, the second stops within a head, and the third is idle
    // after a request.
    let mut silent = server.connect().await;
    let mut half = server.send(b"GET /healthz HT").await;
    let mut idle = server.send(HEALTH).await;
    for connection in [&mut silent, &mut half] {
        assert!(!read_to_end(connection).await.contains("HTTP/1.1 2"));
    }
    assert!(read_to_end(&mut idle).await.ends_with("alive\n"));

    let stalled = server.exchange(&last_put("content-length: 10", "1")).await;
    assert!(stalled.starts_with("HTTP/1.1 408 "), "{stalled}");
    until(&server, |traffic| traffic.open() == 0).await;
    assert!(server.http.store.calls().is_empty());
}

#[tokio::test]
async fn a_client_that_does_not_read_its_response_is_disconnected() {
    let server = Server::with(Limits {
        rate_window: Duration::from_millis(100),
        ..Limits::default()
    })
    .await;
    // This is more than the sockets' buffers hold.
    let value = "x".repeat(Limits::default().value_bytes_max);
    server.http.put(KEY, &value).await.is(204);
    let _client = server
        .send(b"GET /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .await;
    until(&server, |traffic| traffic.timed_out() == 1).await;
    assert_eq!(server.traffic.open(), 0);
}

#[tokio::test]
async fn tls_uses_the_key_share_that_the_client_sends_first() {
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};

    let dir = tempfile::tempdir().unwrap();
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = dir.path().join("c.pem");
    let key = dir.path().join("c.key");
    std::fs::write(&certificate, issued.cert.pem()).unwrap();
    std::fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
    let tls = ServerTls::load(&certificate, &key).unwrap();
    let server = Server::with_tls(Limits::default(), Some(Arc::new(tls))).await;
    let mut roots = RootCertStore::empty();
    roots.add(issued.cert.into()).unwrap();

    for groups in [
        vec![X25519, SECP256R1, SECP384R1],
        vec![SECP256R1, SECP384R1],
        vec![SECP384R1, X25519],
        vec![SECP384R1],
    ] {
        #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
        let mut provider = ring::default_provider();
        provider.kx_groups = groups.clone();
        let config = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let stream = TlsConnector::from(Arc::new(config))
            .connect("localhost".try_into().unwrap(), server.connect().await)
            .await
            .unwrap();
        let negotiated = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
        assert_eq!(negotiated.name(), groups[0].name());
    }
}

/// A client can hold back single responses of an HTTP/2 connection. The node then has nothing to
/// write.
#[tokio::test]
#[ignore = "asserts latency"]
async fn an_http2_client_that_holds_back_responses_is_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let certificate = dir.path().join("c.pem");
    let key = dir.path().join("c.key");
    std::fs::write(&certificate, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let limits = Limits {
        idle_max: Duration::from_millis(100),
        ..Limits::default()
    };
    let tls = ServerTls::load(&certificate, &key).unwrap();
    let server = Server::with_tls(limits, Some(Arc::new(tls))).await;
    server.http.put(KEY, "v").await.is(204);

    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
    let mut config = ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let name = "localhost".try_into().unwrap();
    let stream = connector
        .connect(name, server.connect().await)
        .await
        .unwrap();
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(0)
        .handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = hyper::Request::get("https://localhost/v1/buckets/b/keys/k")
        .body(axum::body::Body::empty())
        .unwrap();
    let response = sender.send_request(request).await.unwrap();
    assert_eq!(response.status(), 200);
    until(&server, |traffic| traffic.timed_out() == 1).await;
    assert_eq!(server.traffic.open(), 0);
}

/// With these limits, one client may hold at most three uploads of [`HELD_BYTES`] in memory.
fn room_for_three_uploads() -> Limits {
    Limits {
        value_bytes_max: 10_000,
        body_bytes_max: 40_000,
        client_percent: 50,
        ..Limits::default()
    }
}

const HELD_BYTES: usize = 5_000;

/// Starts an upload and does not finish it.
async fn begin_upload(server: &Server) -> TcpStream {
    let begun = put("content-length: 10000", &"x".repeat(HELD_BYTES));
    server.send(&begun).await
}

/// A put that exceeds the client's share, because three uploads of this client are in memory.
fn large_put() -> Vec<u8> {
    last_put("content-length: 6000", &"x".repeat(6_000))
}

#[tokio::test]
async fn uploads_below_the_minimum_rate_are_rejected() {
    let server = Server::with(Limits {
        rate_window: Duration::from_millis(200),
        bytes_per_second_min: 1_000,
        ..room_for_three_uploads()
    })
    .await;
    let trickle = async || {
        let (mut response, mut upload) = begin_upload(&server).await.into_split();
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        // Sends single bytes, far below the minimum rate. The whole body would take longer than the
        // test waits.
        let sending = async {
            while upload.write_all(b"x").await.is_ok() {
                pace.tick().await;
            }
            std::future::pending().await
        };
        let mut text = String::new();
        tokio::select! {
            _ = response.read_to_string(&mut text) => text,
            () = sending => unreachable!(),
        }
    };
    let all = async { tokio::join!(trickle(), trickle(), trickle()) };
    let responses = tokio::time::timeout(TIMEOUT, all)
        .await
        .expect("the slow uploads were not rejected");
    for response in [responses.0, responses.1, responses.2] {
        assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    }
    let response = server.exchange(&large_put()).await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

/// Only Linux accepts all addresses of 127.0.0.0/8 without configuration.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn unfinished_uploads_of_one_client_leave_memory_for_others() {
    let server = Server::with(room_for_three_uploads()).await;
    let _uploads = [
        begin_upload(&server).await,
        begin_upload(&server).await,
        begin_upload(&server).await,
    ];
    let rejected = async {
        while !server
            .exchange(&large_put())
            .await
            .starts_with("HTTP/1.1 503 ")
        {}
    };
    let rejected = tokio::time::timeout(TIMEOUT, rejected).await;
    rejected.expect("this client got more than its share");

    let mut other = server.send_as_other(&large_put()).await;
    let response = read_to_end(&mut other).await;
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

/// With the default limits, one client may hold this many unread responses of the maximum size.
#[cfg(target_os = "linux")]
const UNREAD_MAX: usize = 16;

/// Only Linux accepts all addresses of 127.0.0.0/8 without configuration.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn unread_responses_of_one_client_leave_memory_for_others() {
    let limits = Limits::default();
    let size = limits.value_bytes_max;
    let server = Server::with(limits).await;
    // This is more than the sockets' buffers hold.
    let value = "x".repeat(size);
    server.http.put(KEY, &value).await.is(204);
    let get = b"GET /v1/buckets/b/keys/k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let mut unread = Vec::new();
    for _ in 0..UNREAD_MAX {
        unread.push(server.send(get).await);
    }
    until(&server, |traffic| {
        traffic.response_bytes() == UNREAD_MAX * size
    })
    .await;
    let rejected = server.exchange(get).await;
    assert!(rejected.starts_with("HTTP/1.1 503 "), "{rejected}");
    assert!(rejected.contains("retry-after: 1"), "{rejected}");

    let mut other = server.send_as_other(get).await;
    assert!(read_to_end(&mut other).await.ends_with(&value));

    // The memory is free when the clients have read their responses, or are gone.
    assert!(read_to_end(&mut unread[0]).await.ends_with(&value));
    drop(unread);
    until(&server, |traffic| traffic.response_bytes() == 0).await;
}
