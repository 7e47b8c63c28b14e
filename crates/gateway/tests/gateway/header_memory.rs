//! The memory of headers and of unauthenticated connections is bounded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures_util::future::{join_all, select_all};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_access::Role;
use quorate_gateway::{AccessRules, Limits, RouteScope, ServerTls};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::access::grant;
use crate::common::{TestGateway, VALUE_BYTES_MAX, ready_node};

/// Shorter than the idle timeout, which would also close the connections.
const TIMEOUT: Duration = Duration::from_secs(20);

const KEY: &str = "/v1/buckets/b/keys/k";

/// The request memory holds the headers of far fewer connections.
const ATTACKERS: usize = 40;

const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A listener that requires tokens, with 2 MiB of request memory.
struct Server {
    address: SocketAddr,
    authorization: String,
}

impl Server {
    async fn start(tls: Option<Arc<ServerTls>>) -> Server {
        let limits = Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            body_bytes_max: 2 << 20,
            ..Limits::default()
        };
        let rules = AccessRules {
            requires_token: true,
            ..AccessRules::default()
        };
        let http = TestGateway::with_rules(limits.clone(), rules.clone());
        let token = http.store.token("shop", grant(&[Role::Write], None));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let frontend = http.frontend(limits, rules, Arc::default());
        let never = std::future::pending();
        tokio::spawn(async move {
            frontend
                .serve(listener.into(), tls, RouteScope::All, ready_node(), never)
                .await;
        });
        Server {
            address,
            authorization: format!("Bearer {token}"),
        }
    }

    async fn start_http2() -> (Server, TlsConnector) {
        let dir = tempfile::tempdir().unwrap();
        let issued = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let certificate = dir.path().join("https.pem");
        let key = dir.path().join("https.key");
        std::fs::write(&certificate, issued.cert.pem()).unwrap();
        std::fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
        let tls = ServerTls::load(&certificate, &key).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(issued.cert.der().clone()).unwrap();
        #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
        let mut config = ClientConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let server = Server::start(Some(Arc::new(tls))).await;
        (server, Arc::new(config).into())
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    async fn connect_tls(&self, connector: &TlsConnector) -> TlsStream<TcpStream> {
        let name = "localhost".try_into().unwrap();
        connector.connect(name, self.connect().await).await.unwrap()
    }

    async fn connect_http2(&self, connector: &TlsConnector) -> SendRequest<Body> {
        let stream = TokioIo::new(self.connect_tls(connector).await);
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        sender
    }

    /// An HTTP/1.1 put with a token and 60 KB of headers.
    fn large_put(&self) -> String {
        format!(
            "PUT {KEY} HTTP/1.1\r\nauthorization: {}\r\nx: {}\r\ncontent-length: 1\r\n\r\nv",
            self.authorization,
            "y".repeat(60_000)
        )
    }

    /// An HTTP/2 put with a token and `count` headers in total.
    fn put(&self, count: usize, value_bytes: usize) -> hyper::Request<Body> {
        let mut request = hyper::Request::put(format!("https://localhost{KEY}"))
            .header("authorization", &self.authorization)
            .header("content-length", 1);
        for _ in 2..count {
            request = request.header("x", "y".repeat(value_bytes));
        }
        request.body(Body::from("v")).unwrap()
    }
}

/// Sends an HTTP/1.1 request, and returns the status of its response.
async fn status_of(stream: &mut TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    String::from_utf8_lossy(&head[9..12]).into_owned()
}

/// Waits until the server has closed three quarters of the connections. Returns the others.
async fn await_evictions<S: AsyncRead + Unpin>(mut streams: Vec<S>) -> Vec<S> {
    while streams.len() > ATTACKERS / 4 {
        let reads = streams.iter_mut().map(|stream| {
            Box::pin(async move {
                let _ = stream.read_to_end(&mut Vec::new()).await;
            })
        });
        let closed = timeout(TIMEOUT, select_all(reads)).await;
        let ((), index, _) = closed.expect("the connections exceed the request memory");
        streams.swap_remove(index);
    }
    streams
}

#[tokio::test]
async fn unfinished_http1_headers_are_evicted_and_other_clients_are_served() {
    let server = Server::start(None).await;
    let mut idle = server.connect().await;
    let mut pooled = server.connect().await;
    assert_eq!(status_of(&mut pooled, &server.large_put()).await, "204");

    let unfinished = format!("GET /healthz HTTP/1.1\r\nx: {}", "y".repeat(60_000));
    let mut attackers = Vec::new();
    for _ in 0..ATTACKERS {
        let mut stream = server.connect().await;
        // A probe does not authenticate the connection.
        let probe = status_of(&mut stream, "HEAD /healthz HTTP/1.1\r\n\r\n").await;
        assert_eq!(probe, "200");
        stream.write_all(unfinished.as_bytes()).await.unwrap();
        attackers.push(stream);
    }
    let _remaining = await_evictions(attackers).await;

    let probe = status_of(&mut idle, "GET /healthz HTTP/1.1\r\n\r\n").await;
    assert_eq!(probe, "200");
    assert_eq!(status_of(&mut pooled, &server.large_put()).await, "204");
    let mut new = server.connect().await;
    assert_eq!(status_of(&mut new, &server.large_put()).await, "204");
}

#[tokio::test]
async fn unfinished_http2_headers_are_evicted_and_other_clients_are_served() {
    let (server, connector) = Server::start_http2().await;
    // A HEADERS frame without END_HEADERS. Each byte is a header from the static HPACK table.
    let mut input = PREFACE_AND_SETTINGS.to_vec();
    input.extend([0, 4, 0, 1, 0, 0, 0, 0, 1]);
    input.extend([0x93; 1024]);
    let mut attackers = Vec::new();
    for _ in 0..ATTACKERS {
        let mut stream = server.connect_tls(&connector).await;
        stream.write_all(&input).await.unwrap();
        attackers.push(stream);
    }
    let _remaining = await_evictions(attackers).await;

    let mut sender = server.connect_http2(&connector).await;
    for _ in 0..2 {
        let response = sender.send_request(server.put(3, 60_000)).await.unwrap();
        assert_eq!(response.status(), 204);
    }
}

#[tokio::test]
async fn rejected_headers_pause_an_unauthenticated_http2_connection() {
    let (server, connector) = Server::start_http2().await;
    // The gateway rejects the first count. hyper itself rejects the second, as over 64 KiB.
    for count in [1_800, 2_100] {
        let mut sender = server.connect_http2(&connector).await;
        let began = Instant::now();
        let rejected = sender.send_request(server.put(count, 0));
        let valid = sender.send_request(server.put(2, 0));
        assert_eq!(valid.await.unwrap().status(), 204);
        assert!(began.elapsed() >= Duration::from_secs(1), "{count} headers");
        assert!(!rejected.await.is_ok_and(|it| it.status().is_success()));
    }
}

#[tokio::test]
async fn probes_do_not_pause_an_http2_connection() {
    let (server, connector) = Server::start_http2().await;
    let mut sender = server.connect_http2(&connector).await;
    // A pause after each of them would exceed the timeout.
    let probes = (0..30).map(|_| {
        let probe = hyper::Request::get("https://localhost/healthz");
        sender.send_request(probe.body(Body::empty()).unwrap())
    });
    for response in timeout(TIMEOUT, join_all(probes)).await.unwrap() {
        assert_eq!(response.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn http2_requests_with_over_100_headers_are_rejected() {
    let (server, connector) = Server::start_http2().await;
    let mut sender = server.connect_http2(&connector).await;
    // Before and after the connection is authenticated.
    for (count, status) in [(1_800, 431), (100, 204), (101, 431)] {
        let response = sender.send_request(server.put(count, 0)).await.unwrap();
        assert_eq!(response.status(), status, "{count} headers");
    }
}
