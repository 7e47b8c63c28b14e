//! The TCP and TLS connections of the HTTP and Redis protocols.
//!
//! The generator often shares its cores with the servers, so a request costs only one write and one
//! read, without a task or a channel. A connection carries one request at a time.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit, setrlimit};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use url::Url;

use super::{ErrorKind, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

/// Half of the default `http_idle_timeout`, so that no request races with the server's close.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The minimum free buffer space for a read. A partial response is parsed again after each read.
const READ_BYTES: usize = 64 << 10;
const REDIS_PORT: u16 = 6379;

/// The servers in `--url`, which get requests in turn.
pub(super) struct Endpoints {
    endpoints: Vec<Endpoint>,
    next: Cell<usize>,
}

/// A server and its idle connections.
pub(super) struct Endpoint {
    url: Url,
    addresses: Vec<SocketAddr>,
    source: Option<IpAddr>,
    tls: Option<TlsConnector>,
    /// A stack, so that a low load uses few connections.
    idle: RefCell<Vec<(Connection, Instant)>>,
}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

impl Endpoints {
    pub(super) fn resolve(args: &BenchArgs) -> Result<Endpoints, Failure> {
        // Each request in flight needs a file descriptor. If the limit stays low, the requests
        // above it fail and report the reason.
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        let _ = setrlimit(Resource::Nofile, files);

        let tls = if args.uses_tls() {
            Some(tls_connector(args.ca_file.as_deref())?)
        } else {
            None
        };
        let mut endpoints = Vec::new();
        for url in &args.urls {
            // The library knows the default ports of HTTP and HTTPS.
            let addresses = url
                .socket_addrs(|| Some(REDIS_PORT))
                .map_err(|error| Failure::io(format_args!("resolve {url}"), &error))?;
            endpoints.push(Endpoint {
                url: url.clone(),
                addresses,
                source: args.bind,
                tls: tls.clone(),
                idle: RefCell::default(),
            });
        }
        Ok(Endpoints {
            endpoints,
            next: Cell::new(0),
        })
    }

    /// Returns the server for the next request.
    pub(super) fn choose(&self) -> &Endpoint {
        let index = self.next.get();
        self.next.set((index + 1) % self.endpoints.len());
        &self.endpoints[index]
    }
}

impl Endpoint {
    pub(super) fn url(&self) -> &Url {
        &self.url
    }

    pub(super) fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        let (connection, since) = idle.pop()?;
        if since.elapsed() > IDLE_MAX {
            idle.clear();
            return None;
        }
        Some(connection)
    }

    /// Keeps a connection whose response is complete for a later request.
    pub(super) fn release(&self, connection: Connection) {
        self.idle.borrow_mut().push((connection, Instant::now()));
    }

    pub(super) async fn connect(&self) -> Result<Connection, RequestError> {
        let stream = self.open_stream().await.map_err(|error| {
            let message = format!("failed to connect to {}: {error}", self.url);
            RequestError::new(ErrorKind::Unsent, message)
        })?;
        Ok(Connection {
            stream,
            received: Vec::new(),
        })
    }

    async fn open_stream(&self) -> io::Result<Box<dyn Stream>> {
        let stream = self.open_tcp().await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };
        let host = self.url.host_str().unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(io::Error::other)?;
        // The handshake's state is large, and would otherwise be part of every request's future.
        Ok(Box::new(Box::pin(tls.connect(name, stream)).await?))
    }

    async fn open_tcp(&self) -> io::Result<TcpStream> {
        let Some(source) = self.source else {
            return TcpStream::connect(&self.addresses[..]).await;
        };
        let mut addresses = self.addresses.iter();
        let address = addresses
            .find(|address| address.is_ipv4() == source.is_ipv4())
            .ok_or_else(|| io::Error::other("--bind has another IP version"))?;
        let socket = match source {
            IpAddr::V4(_) => TcpSocket::new_v4()?,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.bind(SocketAddr::new(source, 0))?;
        socket.connect(*address).await
    }
}

impl Connection {
    /// Sends a request, and reads until `parse` finds a complete response. After an error, the
    /// connection must be dropped.
    pub(super) async fn exchange<T>(
        &mut self,
        request: &[u8],
        parse: impl Fn(&[u8]) -> Result<Option<T>, RequestError>,
    ) -> Result<T, RequestError> {
        let lost = |error| RequestError::failed(format_args!("connection lost: {error}"));
        self.stream.write_all(request).await.map_err(lost)?;
        self.stream.flush().await.map_err(lost)?;
        self.received.clear();
        loop {
            self.received.reserve(READ_BYTES);
            let read = self.stream.read_buf(&mut self.received).await;
            if read.map_err(lost)? == 0 {
                return Err(lost(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(response) = parse(&self.received)? {
                return Ok(response);
            }
        }
    }
}

fn tls_connector(ca_file: Option<&Path>) -> Result<TlsConnector, Failure> {
    let loaded = match ca_file {
        Some(_) => rustls_native_certs::load_certs_from_paths(ca_file, None),
        None => rustls_native_certs::load_native_certs(),
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        let reason = loaded.errors.first().map(|error| format!(": {error}"));
        return Err(Failure::new(format!(
            "no CA certificate found{}; pass a PEM file with --ca-file",
            reason.unwrap_or_default()
        )));
    }
    #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(Failure::new)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
