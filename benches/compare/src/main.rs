//! Puts load on etcd, Redis, or Quorate's HTTP and Redis (`resp`) frontends, and
//! measures the CPU time of their processes. Kvrocks gets the load of Redis.
//! `scripts/compare` runs this program, and `quorate bench` for Quorate's own protocol.
//!
//! ```text
//! quorate-compare etcd|redis|http|resp put|get|overwrite LOAD SECONDS ADDRESS,… PID,…
//! quorate-compare etcd|http cas|contended|failover LOAD SECONDS ADDRESS,… PID,…
//! quorate-compare quorate cas|contended LOAD SECONDS CLIENT.TOML PID,…
//! ```
//!
//! LOAD is a number of requests in flight (a closed loop), or a rate such as `2000/s` (an open
//! loop). In an open loop, requests are due at random times, as from independent clients. Latency
//! counts from the time when a request was due.
//!
//! The program first writes the keys for the gets or overwrites. Then it prints the CPU time per
//! request in microseconds, of all these processes together, the median and the 99th percentile of
//! the latency in milliseconds, and the requests per second.
//!
//! With `cas`, each client sends compare-and-sets for its own keys. With `contended`, all clients
//! update one key, and a request includes its gets and retries. `failover` kills the owner or
//! leader, and prints only the seconds until a key was updated again.

mod cas;
mod protobuf;

use std::cell::RefCell;
use std::error::Error;
use std::iter::repeat_n;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper::http::{request, response};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_benches::Distribution;
use quorate_benches::process::{average_us, cpu_time};
use rand::{Rng, RngExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;

use crate::cas::ClientKeyVersions;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The number of keys that gets read. `quorate bench` uses the same number.
const KEYS_READ: usize = 10_000;
/// Puts write random keys from `KEYS_READ` to this number. This limits the memory of Redis.
const KEYS: usize = 1_000_000;
/// The number of keys that overwrites replace. `scripts/compare` passes it to `quorate bench` too.
const KEYS_OVERWRITTEN: usize = 100_000;
const VALUE_BYTES: usize = 1024;
const USE_BENCH: &str = "`quorate bench` measures puts and gets over Quorate's own protocol";
const WARMUP: Duration = Duration::from_secs(1);
/// The maximum number of requests in flight in an open loop. Further ones wait.
const IN_FLIGHT_OPEN: usize = 256;
/// The concurrency while the initial keys are loaded. More can trigger load shedding.
const IN_FLIGHT_PRELOAD: usize = 64;

/// Sends one request at a time.
enum Client {
    /// All clients of a member share one connection, because gRPC carries many requests at a time.
    Etcd(http2::SendRequest<Full<Bytes>>),
    /// Each client has its own connection, here and below.
    Redis(TcpStream),
    /// Sends no `WAIT`: for Quorate's Redis frontend, and for asynchronous Kvrocks.
    Resp(TcpStream),
    /// Quorate's HTTP API.
    Http(http1::SendRequest<Full<Bytes>>),
    /// Quorate's own protocol, only for compare-and-sets. All clients share the connections.
    Quorate(quorate_client::Bucket),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [store, kind, load, seconds, addresses, pids] = &arguments[..] else {
        return Err("six arguments are needed; see the first lines of main.rs".into());
    };
    let pids: Vec<u32> = pids
        .split(',')
        .map(str::parse)
        .collect::<std::result::Result<_, _>>()?;
    if kind == "failover" {
        let time = cas::failover(store, addresses, &pids).await?;
        println!("{:.2}", time.as_secs_f64());
        return Ok(());
    }
    let seconds = Duration::from_secs(seconds.parse()?);
    let rate: Option<f64> = load.strip_suffix("/s").map(str::parse).transpose()?;
    let in_flight = match rate {
        Some(_) => IN_FLIGHT_OPEN,
        None => load.parse()?,
    };
    let mut clients = connect(store, addresses, in_flight).await?;

    let existing = match kind.as_str() {
        "overwrite" => KEYS_OVERWRITTEN,
        "cas" | "contended" => 0,
        _ => KEYS_READ,
    };
    let preload = &Semaphore::new(IN_FLIGHT_PRELOAD);
    let prepared = clients
        .iter_mut()
        .enumerate()
        .map(|(first, client)| async move {
            for key in (first..existing).step_by(in_flight) {
                let _permit = preload.acquire().await?;
                client.put(key).await?;
            }
            Result::Ok(match kind.as_str() {
                "cas" => Some(ClientKeyVersions::write(client, first).await?),
                _ => None,
            })
        });
    let own_keys = try_join_all(prepared).await?;

    let schedule = &rate.map(|rate| Mutex::new(schedule(rate)));
    let latencies_ms = &RefCell::new(Vec::new());
    let clients = clients.iter_mut().zip(own_keys);
    let requests = clients.map(|(client, mut own_keys)| async move {
        loop {
            let due = match schedule {
                Some(schedule) => schedule.lock().await.recv().await.ok_or("no schedule")?,
                None => Instant::now(),
            };
            match kind.as_str() {
                "put" => {
                    client
                        .put(rand::rng().random_range(KEYS_READ..KEYS))
                        .await?
                }
                "overwrite" => client.put(rand::rng().random_range(0..existing)).await?,
                "cas" => {
                    let keys = own_keys.as_mut().ok_or("no keys")?;
                    keys.replace_one(client).await?;
                }
                "contended" => _ = client.update(0).await?,
                _ => client.get(rand::rng().random_range(0..KEYS_READ)).await?,
            }
            latencies_ms
                .borrow_mut()
                .push(due.elapsed().as_secs_f64() * 1e3);
        }
    });
    let measurement = async {
        sleep(WARMUP).await;
        latencies_ms.borrow_mut().clear();
        let before = cpu_time(&pids);
        sleep(seconds).await;
        let used = cpu_time(&pids) - before;
        let latencies_ms: Distribution = latencies_ms.take().into_iter().collect();
        if latencies_ms.count() == 0 {
            return Err("no requests completed".into());
        }
        let requests = latencies_ms.count() as f64;
        println!(
            "{:.1} {:.3} {:.3} {:.0}",
            average_us(used, requests),
            latencies_ms.median(),
            latencies_ms.percentile(99.0),
            requests / seconds.as_secs_f64()
        );
        Result::Ok(())
    };
    tokio::select! {
        // The requests end only with an error.
        failed = try_join_all(requests) => failed.map(|_: Vec<()>| ()),
        measured = measurement => measured,
    }
}

/// Sends the time when each request is due. A thread of its own does this, because tokio's timers
/// round up to the next millisecond.
fn schedule(rate: f64) -> UnboundedReceiver<Instant> {
    let (sender, receiver) = unbounded_channel();
    thread::spawn(move || {
        let mut due = Instant::now();
        while sender.send(due).is_ok() {
            // The gaps between independent events have an exponential distribution.
            let gap = -(1.0 - rand::rng().random::<f64>()).ln() / rate;
            due += Duration::from_secs_f64(gap);
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    });
    receiver
}

/// Returns a client for each request in flight. They use the addresses in equal shares.
async fn connect(store: &str, addresses: &str, in_flight: usize) -> Result<Vec<Client>> {
    if store == "quorate" {
        let bucket = quorate_client::Client::connect(addresses)
            .await?
            .bucket("cas");
        return Ok(repeat_n(bucket, in_flight).map(Client::Quorate).collect());
    }
    let addresses: Vec<&str> = addresses.split(',').collect();
    let mut clients = Vec::new();
    for (first, address) in addresses.iter().enumerate() {
        let share = (first..in_flight).step_by(addresses.len()).len();
        if store == "etcd" {
            let stream = TokioIo::new(tcp(address).await?);
            let (member, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            clients.extend(repeat_n(member, share).map(Client::Etcd));
            continue;
        }
        for _ in 0..share {
            let stream = tcp(address).await?;
            clients.push(match store {
                "redis" => Client::Redis(stream),
                "resp" => Client::Resp(stream),
                _ => {
                    let (node, connection) = http1::handshake(TokioIo::new(stream)).await?;
                    tokio::spawn(connection);
                    Client::Http(node)
                }
            });
        }
    }
    Ok(clients)
}

async fn tcp(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Client {
    /// Writes a random value. Except in asynchronous Kvrocks, two processes then have it.
    async fn put(&mut self, key: usize) -> Result<()> {
        let key = format!("{key:016}");
        let mut value = [0; VALUE_BYTES];
        rand::rng().fill_bytes(&mut value);
        match self {
            Client::Etcd(member) => {
                // A PutRequest in protobuf: field 1 with 16 bytes, and field 2 with 1024.
                let request = [b"\x0a\x10", key.as_bytes(), b"\x12\x80\x08", &value].concat();
                grpc(member, "KV/Put", &request).await?;
            }
            Client::Redis(stream) => {
                // Without a timeout, Kvrocks may leave the last writes before a pause waiting.
                let wait = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n1000\r\n";
                let commands = [&set(&key, &value)[..], wait].concat();
                resp(stream, &commands, b"+OK\r\n:1\r\n".len()).await?;
            }
            Client::Resp(stream) => {
                resp(stream, &set(&key, &value), b"+OK\r\n".len()).await?;
            }
            Client::Http(node) => {
                http(node, "PUT", &key, value.to_vec()).await?;
            }
            Client::Quorate(_) => return Err(USE_BENCH.into()),
        }
        Ok(())
    }

    /// Reads an existing key. etcd reads linearizably. Quorate's read with r=2 promises less.
    async fn get(&mut self, key: usize) -> Result<()> {
        let key = format!("{key:016}");
        match self {
            Client::Etcd(member) => {
                let request = [b"\x0a\x10", key.as_bytes()].concat();
                if grpc(member, "KV/Range", &request).await?.len() < VALUE_BYTES {
                    return Err("etcd has no value for a key".into());
                }
            }
            Client::Http(node) => {
                http(node, "GET", &key, Vec::new()).await?;
            }
            Client::Quorate(_) => return Err(USE_BENCH.into()),
            Client::Redis(stream) | Client::Resp(stream) => {
                let command = format!("*2\r\n$3\r\nGET\r\n$16\r\n{key}\r\n");
                resp(
                    stream,
                    command.as_bytes(),
                    b"$1024\r\n\r\n".len() + VALUE_BYTES,
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// The command `SET` of a Redis client.
fn set(key: &str, value: &[u8]) -> Vec<u8> {
    let begin = format!("*3\r\n$3\r\nSET\r\n$16\r\n{key}\r\n$1024\r\n");
    [begin.as_bytes(), value, b"\r\n"].concat()
}

/// Calls a method of etcd, such as `KV/Put`, and returns the message of the response.
async fn grpc(
    member: &mut http2::SendRequest<Full<Bytes>>,
    method: &str,
    body: &[u8],
) -> Result<Bytes> {
    // Each message of gRPC begins with a zero, if it is not compressed, and with its length.
    let message = [&[0], &(body.len() as u32).to_be_bytes()[..], body].concat();
    let request = Request::post(format!("http://etcd/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::from(message))?;
    let (head, body) = member.send_request(request).await?.into_parts();
    let response = body.collect().await?;
    // If a call fails at once, there are no trailers, and the status is in the header.
    let headers = response.trailers().unwrap_or(&head.headers);
    if headers
        .get("grpc-status")
        .is_none_or(|status| status != "0")
    {
        return Err(format!("etcd returned {headers:?}").into());
    }
    Ok(response.to_bytes().slice(5..))
}

/// Sends a request for a key to Quorate's HTTP API, and reads the response.
async fn http(
    node: &mut http1::SendRequest<Full<Bytes>>,
    method: &str,
    key: &str,
    value: Vec<u8>,
) -> Result<()> {
    let request = Request::builder()
        .method(method)
        .uri(format!("/v1/buckets/http/keys/{key}"));
    send(node, request, value, None).await?;
    Ok(())
}

/// Sends a request to Quorate's HTTP API. Any status but a success or `allowed` is an error.
async fn send(
    node: &mut http1::SendRequest<Full<Bytes>>,
    request: request::Builder,
    value: Vec<u8>,
    allowed: Option<StatusCode>,
) -> Result<response::Parts> {
    let request = request
        .header("host", "localhost")
        .body(Full::from(value))?;
    node.ready().await?;
    let (head, body) = node.send_request(request).await?.into_parts();
    let status = head.status;
    let body = body.collect().await?.to_bytes();
    if !status.is_success() && Some(status) != allowed {
        return Err(format!(
            "Quorate returned {status}: {}",
            String::from_utf8_lossy(&body)
        )
        .into());
    }
    Ok(head)
}

/// Sends commands to Redis, and reads replies of this length.
async fn resp(stream: &mut TcpStream, commands: &[u8], length: usize) -> Result<()> {
    stream.write_all(commands).await?;
    let mut reply = Vec::with_capacity(length);
    while reply.len() < length {
        let read = stream.read_buf(&mut reply).await?;
        // An error, a key without a value, and a write that no replica has confirmed
        let failures = [&b"-"[..], b"$-1", b"+OK\r\n:0"];
        if read == 0 || failures.iter().any(|start| reply.starts_with(start)) {
            return Err(format!("Redis returned {:?}", String::from_utf8_lossy(&reply)).into());
        }
    }
    Ok(())
}
