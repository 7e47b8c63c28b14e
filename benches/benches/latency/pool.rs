//! A minimal client for HTTP/1.1 and Redis, with a keep-alive pool. It shares the cores with the
//! servers, so a request costs only one write and one read.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::samples::Failure;

/// The connections to one node. By default, a node accepts 2,048 from one address.
const CONNECTIONS_MAX: usize = 2_000;
/// Twice the timeout of the nodes.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Half of the time after which a node closes an idle connection.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The connections from one client to one node.
pub(crate) struct Pool {
    source: Ipv4Addr,
    node: SocketAddr,
    /// The `AUTH` command of a Redis client. `None` for HTTP.
    redis_auth: Option<Vec<u8>>,
    idle: RefCell<Vec<(TcpStream, Instant)>>,
    permits: Semaphore,
}

impl Pool {
    pub(crate) fn new(source: Ipv4Addr, node: SocketAddr, redis_auth: Option<Vec<u8>>) -> Pool {
        Pool {
            source,
            node,
            redis_auth,
            idle: RefCell::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
        }
    }

    /// Sends a request once. It fails at once if all connections are busy.
    pub(crate) async fn send(&self, request: Vec<u8>) -> Result<(), Failure> {
        let _permit = self.permits.try_acquire().or(Err(Failure::NoConnection))?;
        match timeout(TIMEOUT, self.exchange(request)).await {
            // 300 is a value with siblings.
            Ok(Ok(200..=300)) => Ok(()),
            Ok(Ok(status)) => Err(Failure::Status(status)),
            Ok(Err(error)) => Err(Failure::Io(error.kind())),
            Err(_) => Err(Failure::Io(ErrorKind::TimedOut)),
        }
    }

    async fn exchange(&self, request: Vec<u8>) -> io::Result<u16> {
        let mut stream = match self.take_idle() {
            Some(stream) => stream,
            None => self.connect().await?,
        };
        let (status, keep_alive) = self.round_trip(&mut stream, request).await?;
        if keep_alive {
            self.idle.borrow_mut().push((stream, Instant::now()));
        }
        Ok(status)
    }

    async fn round_trip(
        &self,
        stream: &mut TcpStream,
        mut buffer: Vec<u8>,
    ) -> io::Result<(u16, bool)> {
        let parse = if self.redis_auth.is_some() {
            parse_redis
        } else {
            parse_http
        };
        stream.write_all(&buffer).await?;
        buffer.clear();
        loop {
            if stream.read_buf(&mut buffer).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            if let Some(parsed) = parse(&buffer) {
                return Ok(parsed);
            }
        }
    }

    /// The most recently used connection that is still open.
    fn take_idle(&self) -> Option<TcpStream> {
        loop {
            let (stream, since) = self.idle.borrow_mut().pop()?;
            let read = stream.try_read(&mut [0]).map_err(|error| error.kind());
            if read == Err(ErrorKind::WouldBlock) && since.elapsed() < IDLE_MAX {
                return Some(stream);
            }
        }
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        // The kernel finds a free port faster without `bind`.
        if self.source != Ipv4Addr::LOCALHOST {
            socket.bind((self.source, 0).into())?;
        }
        socket.set_nodelay(true)?;
        let mut stream = socket.connect(self.node).await?;
        if let Some(auth) = &self.redis_auth {
            self.round_trip(&mut stream, auth.clone()).await?;
        }
        Ok(stream)
    }
}

/// The status of a response, and whether its connection stays open. `None` if it is incomplete.
fn parse_http(response: &[u8]) -> Option<(u16, bool)> {
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    let head = str::from_utf8(&response[..end]).expect("headers are text");
    let mut length = 0;
    let mut keep_alive = true;
    for line in head.lines() {
        assert_ne!(line, "transfer-encoding: chunked");
        keep_alive &= line != "connection: close";
        if let Some(number) = line.strip_prefix("content-length: ") {
            length = number.parse().expect("a length");
        }
    }
    let status = head["HTTP/1.1 ".len()..][..3].parse().expect("a status");
    (response.len() >= end + 4 + length).then_some((status, keep_alive))
}

/// The same for a Redis reply whose strings have no line breaks. An error counts as 503.
fn parse_redis(reply: &[u8]) -> Option<(u16, bool)> {
    let first = reply
        .strip_suffix(b"\r\n")?
        .split(|byte| *byte == b'\r')
        .next()?;
    let number = || str::from_utf8(&first[1..]).ok()?.parse::<usize>().ok();
    let lines = match first[0] {
        b'*' => 1 + 2 * number()?,
        b'$' => 1 + usize::from(number().is_some()),
        _ => 1,
    };
    let is_complete = reply.split(|byte| *byte == b'\n').count() > lines;
    is_complete.then_some((if first[0] == b'-' { 503 } else { 200 }, true))
}
