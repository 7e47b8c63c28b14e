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
use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use quorate_client::Client;
use quorate_gateway::{
    AccessRules, Backend, BoxFuture, Call, Limits, RedisFrontend, SharedRedisState,
};
use quorate_redis::{Command, ExecutionMode};
use quorate_testing::Cluster;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

const KEYS: &str = "a a b c";
const ARGS: &str = "a b c 0 1 -1 2 3 60 * [a-c]? NX XX GT GET EX PX KEEPTTL MATCH COUNT TYPE hash \
    SETNAME INFO LOAD EXISTS FLUSH 9007199254740992 9223372036854775807 -9223372036854775808";
/// Each script receives a command in `ARGV`. The first two replace its key with the declared one.
const SCRIPTS: [&str; 3] = [
    "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 3))",
    "for i = 1, 3 do redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 3)) end error('x')",
    "redis.setresp(3) return {redis.pcall(ARGV[1], unpack(ARGV, 2))}",
];

/// The size of the random tail that the mutator writes. It encodes about ten commands.
const TAIL_BYTES: usize = 96;

struct MockBackend {
    client: Client,
    _cluster: Cluster,
}

impl Backend for MockBackend {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| self.client.forward(header, request))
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
        tokio::spawn(async move {
            frontend
                .serve(listener.into(), None, Vec::new(), never)
                .await
        });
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
    // Long arguments are rare, because they leave little input for further commands.
    let len_max = *input.choose(&[2, 4, 16, 255])?;
    let len = input.int_in_range(0..=len_max)?;
    input.bytes(len)
}

/// Chooses any command except `QUIT`. Favours those that the frontend executes itself, such as
/// `MULTI` and `SUBSCRIBE`, because the `commands` target covers the others.
fn choose_command(input: &mut Unstructured<'_>) -> Result<&'static Command> {
    let is_frontend_only: bool = input.arbitrary()?;
    let commands: Vec<_> = Command::all()
        .filter(|command| command.name != "quit")
        .filter(|command| !is_frontend_only || matches!(command.run, ExecutionMode::Frontend(_)))
        .collect();
    input.choose_iter(commands)
}

/// Chooses the number of arguments after the name. It is usually valid, because a sequence such as
/// `WATCH`, `MULTI`, `EXEC` has no effect unless all of its commands are accepted.
fn argument_count(command: &Command, input: &mut Unstructured<'_>) -> Result<u8> {
    if input.ratio(1, 16)? {
        return input.int_in_range(0..=5);
    }
    let required = command.arity.unsigned_abs() - 1;
    if command.arity > 0 {
        return Ok(required);
    }
    Ok(required + input.choose(&[0, 0, 0, 1, 1, 2, 3, 4])?)
}

/// Appends a command of the table with any arguments, sometimes inside a script.
fn command(input: &mut Unstructured<'_>, out: &mut Vec<u8>) -> Result<()> {
    let command = choose_command(input)?;
    let mut argv = vec![command.name.as_bytes()];
    let starts_with_key = !command.keys(&[Bytes::new()]).is_empty();
    for index in 0..argument_count(command, input)? {
        let is_key = index == 0 && starts_with_key;
        argv.push(one_of(if is_key { KEYS } else { ARGS }, input)?);
    }
    if input.ratio(1, 8)? {
        let script = input.choose(&SCRIPTS)?.as_bytes();
        argv.splice(..0, [b"eval", script, b"1", one_of(KEYS, input)?]);
    }
    out.extend(format!("*{}\r\n", argv.len()).bytes());
    for arg in argv {
        out.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
    }
    Ok(())
}

/// Appends a command, or sometimes a transaction, which single commands rarely form by chance.
fn command_or_transaction(input: &mut Unstructured<'_>, out: &mut Vec<u8>) -> Result<()> {
    if input.ratio(15, 16)? {
        return command(input, out);
    }
    if input.arbitrary()? {
        out.extend(b"WATCH a\r\n");
    }
    out.extend(b"MULTI\r\n");
    for _ in 0..input.int_in_range(1..=3)? {
        command(input, out)?;
    }
    out.extend(b"EXEC\r\n");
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
    while !input.is_empty() && command_or_transaction(&mut input, &mut bytes).is_ok() {}
    bytes.extend(b"RESET\r\nECHO end\r\n");
    let replies = FRONTEND.0.block_on(call(&bytes));
    let bytes = bytes.escape_ascii();
    let text = replies.escape_ascii();
    assert!(replies.ends_with(b"+RESET\r\n$3\r\nend\r\n"), "{bytes}\n{text}");
});

// Half of the mutations keep a short prefix and append random commands. libFuzzer's own mutations
// change few bytes, so most of a run repeats commands that have already been tried.
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    let mut rng = StdRng::seed_from_u64(seed.into());
    if rng.random() {
        return fuzzer_mutate(data, size, size_max);
    }
    let start = rng.random_range(0..=size.min(size_max).min(TAIL_BYTES / 2));
    let end = size_max.min(start + TAIL_BYTES);
    rng.fill(&mut data[start..end]);
    end
});
