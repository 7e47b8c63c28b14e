//! The port for Redis clients: tokens, versions of the protocol, and malformed requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_access::Role;
use quorate_gateway::{AccessRules, Limits, RedisStats, serve_redis};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::access::grant;
use crate::common::Store;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Port {
    store: Store,
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    ended: JoinHandle<()>,
}

impl Port {
    async fn start(requires_token: bool) -> Port {
        let store = Store::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let rules = AccessRules {
            requires_token,
            ..AccessRules::default()
        };
        let stops = async {
            let _ = stopped.await;
        };
        let backend = Arc::new(store.clone());
        let stats = Arc::new(RedisStats::default());
        let serving = serve_redis(
            listener,
            None,
            backend,
            Limits::default(),
            rules,
            stats,
            stops,
        );
        Port {
            store,
            address,
            stop,
            ended: tokio::spawn(serving),
        }
    }

    /// Sends these bytes, and returns all replies until the port closes the connection.
    async fn ask(&self, commands: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(commands.as_bytes()).await.unwrap();
        read_to_end(&mut stream).await
    }
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut replies = String::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut replies)).await;
    let _ = read
        .expect("the port did not close the connection")
        .unwrap();
    replies
}

#[tokio::test]
async fn clients_need_a_token_with_the_right_role() {
    let port = Port::start(true).await;
    let refused = port.ask("PING\r\nGET a\r\nAUTH wrong\r\nQUIT\r\n").await;
    let lines: Vec<&str> = refused.lines().collect();
    assert_eq!(lines[..2], ["-NOAUTH Authentication required."; 2]);
    assert!(lines[2].starts_with("-WRONGPASS "), "{refused}");

    let reader = port
        .store
        .token("reader", grant(&[Role::Read], Some("redis-0")));
    let commands =
        format!("AUTH {reader}\r\nGET a\r\nSELECT 1\r\nGET a\r\nRESET\r\nGET a\r\nQUIT\r\n");
    let replies = port.ask(&commands).await;
    let lines: Vec<&str> = replies.lines().collect();
    assert_eq!(lines[..3], ["+OK", "$-1", "+OK"], "{replies}");
    assert!(lines[3].starts_with("-NOPERM "), "{replies}");
    assert_eq!(lines[4..6], ["+RESET", "-NOAUTH Authentication required."]);

    let hello = format!("HELLO 3 AUTH default {reader}\r\nGET a\r\nQUIT\r\n");
    let replies = port.ask(&hello).await;
    assert!(replies.starts_with("%7\r\n"), "{replies}");
    assert!(replies.ends_with("_\r\n+OK\r\n"), "{replies}");
}

#[tokio::test]
async fn strangers_cannot_send_much() {
    let port = Port::start(true).await;
    let replies = port.ask("*2\r\n$4\r\nAUTH\r\n$1000000\r\n").await;
    assert!(replies.starts_with("-ERR Protocol error"), "{replies}");
}

#[tokio::test]
async fn a_malformed_request_ends_only_its_connection() {
    let port = Port::start(false).await;
    for wrong in ["*1\r\n$-5\r\n", "*x\r\n", "*1\r\n:5\r\n", "*99999999\r\n"] {
        let replies = port.ask(&format!("PING\r\n{wrong}")).await;
        let error = replies.strip_prefix("+PONG\r\n-ERR Protocol error");
        assert!(error.is_some(), "{wrong:?}: {replies}");
    }
    assert_eq!(port.ask("PING\r\nQUIT\r\n").await, "+PONG\r\n+OK\r\n");
}

#[tokio::test]
async fn idle_connections_close_when_the_port_stops() {
    let port = Port::start(false).await;
    let mut idle = TcpStream::connect(port.address).await.unwrap();
    idle.write_all(b"PING\r\n").await.unwrap();
    let mut pong = [0; 7];
    let _ = idle.read_exact(&mut pong).await.unwrap();
    port.stop.send(()).unwrap();
    assert_eq!(read_to_end(&mut idle).await, "");
    tokio::time::timeout(TIMEOUT, port.ended)
        .await
        .unwrap()
        .unwrap();
}
