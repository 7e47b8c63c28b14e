//! Sends commands and any bytes through the real frontend to three real nodes in memory.
//!
//! - Neither the frontend nor a node panics, and the connection ends after its last byte.
//! - After any commands, `RESET` leads back to a connection that works.
//!
//! The nodes keep their data between inputs, so a finding may need earlier inputs to repeat.

#![no_main]

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use arbitrary::{Result, Unstructured};
use libfuzzer_sys::fuzz_target;
use quorate_client::Client;
use quorate_gateway::{AccessRules, Backend, BoxFuture, Limits, RedisFrontend, SharedRedisState};
use quorate_protocol::{Header, Request, Response};
use quorate_redis::Command;
use quorate_testing::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

const KEYS: &str = "a a b c";
const ARGS: &str = "a b c 0 1 -1 2 3 60 * [a-c]? NX XX GT GET EX PX KEEPTTL MATCH COUNT TYPE hash \
    SETNAME INFO LOAD EXISTS FLUSH 9007199254740992 9223372036854775807 -9223372036854775808";
const SCRIPTS: [&str; 3] = [
    "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))",
    "for i = 1, 3 do redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2)) end error('x')",
    "redis.setresp(3) return {redis.pcall(ARGV[1], unpack(ARGV, 2))}",
];

struct MockBackend {
    client: Client,
    _cluster: Cluster,
}

impl Backend for MockBackend {
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(self.client.forward(header, request))
    }

    fn ready(&self) -> std::result::Result<(), String> {
        Ok(())
    }
}

static FRONTEND: LazyLock<(Runtime, SocketAddr)> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let address = runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let cluster = Cluster::start(3);
        let nodes = Arc::new(MockBackend {
            client: cluster.client(),
            _cluster: cluster,
        });
        let limits = Limits::default();
        let rules = AccessRules::default();
        let stats = Arc::default();
        let frontend = RedisFrontend::new(nodes, limits, rules, stats, SharedRedisState::default());
        let never = std::future::pending();
        tokio::spawn(async move { frontend.serve(listener.into(), None, never).await });
        address
    });
    (runtime, address)
});

fn one_of<'a>(list: &'static str, input: &mut Unstructured<'a>) -> Result<&'a [u8]> {
    if input.ratio(7, 8)? {
        return Ok(input
            .choose_iter(list.split(' ').collect::<Vec<_>>())?
            .as_bytes());
    }
    let len = input.arbitrary::<u8>()?;
    input.bytes(len.into())
}

/// Appends a command of the table with any arguments, sometimes inside a script.
fn command(input: &mut Unstructured<'_>, out: &mut Vec<u8>) -> Result<()> {
    let names = Command::all().map(|command| command.name.as_bytes());
    let name = input.choose_iter(names.filter(|name| name != b"quit").collect::<Vec<_>>())?;
    let mut argv = match input.int_in_range(0..=7)? {
        0 => vec![name],
        1 => vec![name, one_of(ARGS, input)?],
        2 => {
            let script = input.choose(&SCRIPTS)?.as_bytes();
            vec![b"eval", script, b"1", one_of(KEYS, input)?, name]
        }
        _ => vec![name, one_of(KEYS, input)?],
    };
    for _ in 0..*input.choose(&[0, 0, 1, 1, 2, 2, 3, 4])? {
        argv.push(one_of(ARGS, input)?);
    }
    out.extend(format!("*{}\r\n", argv.len()).bytes());
    for arg in argv {
        out.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
    }
    Ok(())
}

/// Returns all replies.
async fn call(bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(FRONTEND.1).await.unwrap();
    let mut replies = Vec::new();
    // After a malformed request, the frontend may close the connection before it has read
    // everything.
    let _ = stream.write_all(bytes).await;
    let _ = stream.shutdown().await;
    let _ = stream.read_to_end(&mut replies).await;
    replies
}

fuzz_target!(init: quorate_script::run_if_child(), |input: &[u8]| {
    if let [0..64, bytes @ ..] = input {
        FRONTEND.0.block_on(call(bytes));
        return;
    }
    let mut input = Unstructured::new(input);
    let mut bytes = Vec::new();
    while !input.is_empty() && command(&mut input, &mut bytes).is_ok() {}
    bytes.extend(b"RESET\r\nECHO end\r\n");
    let replies = FRONTEND.0.block_on(call(&bytes));
    let bytes = bytes.escape_ascii();
    let text = replies.escape_ascii();
    assert!(replies.ends_with(b"+RESET\r\n$3\r\nend\r\n"), "{bytes}\n{text}");
});
