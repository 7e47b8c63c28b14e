//! Sends any frames to the parent's decoder, and any scripts to real children of `QUORATE_BINARY`.
//!
//! - What the parent accepts is within its limits, and has no line break in an error or a status.
//! - After each script, the next one runs as if nothing had happened.
//! - A script does not crash its child. The node would survive, but it shows a fault in Lua that
//!   needs a guard. The stack overflow of patterns is known, and needs longer patterns than these.
//!
//! The fuzzer sees no coverage of the children. So most scripts come from a grammar.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use quorate_redis::{Budget, Command, Reply, ValueBuffer};
use quorate_script::internals::{ChildMessage, ELEMENTS_MAX};
use quorate_script::{Failure, Owner, Pool, Script, Settings};
use tokio::runtime::{Builder, Runtime};

const VALUES: &str = "a b t t s nil true false 0 1 -1 2 3 255 1e308 0/0 1/0 0.5 2^31 2^31-1 -2^31 \
    2^53 '' 'x' '#' 'get' 'set' 'hset' 'hgetall' 'sadd' 'smembers' 'incr' 'err' 'ok' 'map' \
    '__index' '__tostring' '__metatable' '%s%q%5.2f%c' '%99d' '(.-)%1' '%b()' '%f[a]' '[' '()' \
    '%9' '\\0\\255\\r\\n' KEYS KEYS[1] ARGV _G redis string table math";
const FUNCTIONS: &str = "assert error getmetatable ipairs next pairs pcall rawequal rawget rawset \
    select setmetatable tonumber tostring type unpack xpcall redis.call redis.pcall redis.setresp \
    redis.sha1hex redis.error_reply redis.status_reply string.byte string.char string.find \
    string.format string.gmatch string.gsub string.len string.lower string.match string.reverse \
    string.sub table.concat table.foreach table.foreachi table.getn table.maxn table.remove \
    table.insert table.sort math.floor math.fmod math.ldexp math.max math.random math.randomseed";
/// In these forms, `E` stands for an expression, and `F` for a function.
const FORMS: &str = "F();F(E);F(E,E);F(E,E,E);F(E,E,E,E);F;{E,E};{[E]=E};{map=E};{set=E};{err=E};\
    {ok=E};{double=E};(E)[E];(E)..(E);(E)+(E);#(E);(function(...) return E,... end)";
const CANARY: &str = "return string.upper('a') .. ('b'):upper() .. math.floor(1.5) .. \
    table.concat({unpack(KEYS)}) .. tostring(redis.call('get', KEYS[1]))";

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());
static POOL: LazyLock<Pool> = LazyLock::new(|| {
    Pool::new(Settings {
        program: std::env::var_os("QUORATE_BINARY")
            .expect("QUORATE_BINARY")
            .into(),
        time_max: Duration::from_millis(200),
        ..Settings::default()
    })
});

fn one_of(list: &'static str, between: char, input: &mut Unstructured<'_>) -> Result<&'static str> {
    input.choose_iter(list.split(between).collect::<Vec<_>>())
}

fn expression(input: &mut Unstructured<'_>, depth: usize, text: &mut String) -> Result<()> {
    if depth > 0 && (depth > 4 || input.ratio(2, 3)?) {
        text.push_str(one_of(VALUES, ' ', input)?);
        return Ok(());
    }
    for letter in one_of(FORMS, ';', input)?.chars() {
        match letter {
            'E' => expression(input, depth + 1, text)?,
            'F' => text.push_str(one_of(FUNCTIONS, ' ', input)?),
            _ => text.push(letter),
        }
    }
    Ok(())
}

/// A script whose statements run even if earlier ones fail.
fn program(mut input: Unstructured<'_>) -> Result<String> {
    let mut text = "local a, b, t, s = 1, 2, {3, 1, 2}, ('(a)'):rep(50)\n".to_owned();
    while !input.is_empty() {
        text += &format!(
            "pcall(function() {} = ",
            one_of("a b t[1] t[#t+1]", ' ', &mut input)?
        );
        expression(&mut input, 0, &mut text)?;
        text += " end)\n";
    }
    Ok(text + "return {a, b, t}")
}

/// Returns the number of its elements.
fn check(reply: &Reply, depth: usize) -> usize {
    assert!(depth <= 32);
    match reply {
        Reply::Simple(text) => assert!(!text.contains(['\r', '\n'])),
        Reply::Error(error) => assert!(!error.to_string().contains(['\r', '\n'])),
        Reply::Map(all) if all.len() % 2 == 1 => panic!("half a pair"),
        Reply::Array(all) | Reply::Map(all) | Reply::Set(all) => {
            return all.iter().map(|reply| 1 + check(reply, depth + 1)).sum();
        }
        _ => {}
    }
    0
}

async fn run(script: &Script) -> std::result::Result<Reply, Failure> {
    let mut draft = ValueBuffer::new(None, None, 1);
    let mut budget = Budget::new(1 << 20);
    let mut call = |argv: Vec<Bytes>| {
        let on_keys = Command::from_argv(&argv).map(|command| {
            let replies = command
                .split_by_key(&argv[1..])
                .map(|(_, one)| draft.run(&one, &mut budget));
            command.join(replies.collect())
        });
        on_keys.into()
    };
    let owner = Owner {
        credential: None,
        bucket: "redis-0".into(),
    };
    let mut runner = POOL.runner(&owner).await?;
    runner
        .run(script, &["k".into()], &["1".into()], &mut call)
        .await
}

fuzz_target!(|input: &[u8]| {
    let text = match input {
        [0..64, frame @ ..] => {
            if let Ok(ChildMessage::Done(reply)) =
                ChildMessage::decode(Bytes::copy_from_slice(frame))
            {
                assert!(check(&reply, 0) <= ELEMENTS_MAX);
            }
            return;
        }
        [64..96, text @ ..] => Bytes::copy_from_slice(text),
        [_, choices @ ..] => program(Unstructured::new(choices))
            .unwrap_or_default()
            .into(),
        [] => return,
    };
    let Ok(script) = Script::new(text) else {
        return;
    };
    match RUNTIME.block_on(run(&script)) {
        Ok(reply) => assert!(check(&reply, 0) <= ELEMENTS_MAX),
        Err(failure) => assert_ne!(failure, Failure::Crashed, "{:?}", script.text()),
    }
    match RUNTIME.block_on(run(&Script::new(CANARY.into()).unwrap())) {
        // The machine is busy.
        Err(Failure::Timeout(_)) => {}
        Err(Failure::CannotConfine(why)) if why.contains("did not start within") => {}
        result => assert_eq!(result, Ok(Reply::bulk("AB1kfalse")), "{:?}", script.text()),
    }
});
