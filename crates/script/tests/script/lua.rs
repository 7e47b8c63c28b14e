//! The Lua environment of ordinary scripts.

use quorate_redis::Reply;
use quorate_script::{Failure, Pool, Script};

use crate::common::{bulk, error, owner, response, run, script, settings};

async fn check(cases: &[(&str, Reply)]) {
    let pool = Pool::new(settings());
    for (text, expected) in cases {
        assert_eq!(run(&pool, text).await.as_ref(), Ok(expected), "{text}");
    }
}

fn list(words: &[&str]) -> Reply {
    Reply::Array(words.iter().copied().map(bulk).collect())
}

#[tokio::test]
async fn values_are_converted_as_in_redis() {
    let mixed = vec![Reply::Int(1), Reply::Nil, Reply::Int(1), Reply::ok()];
    let empty_digest = "da39a3ee5e6b4b0d3255bfef95601890afd80709";
    check(&[
        ("", Reply::Nil),
        (
            "return {1.9, false, true, {ok='OK'}, nil, 2}",
            Reply::Array(mixed),
        ),
        (
            "return redis.call('list', KEYS[1], ARGV[2], 1.5, 2)",
            list(&["k", "60", "1.5", "2"]),
        ),
        ("return server.call('map', 'f', 'v')", list(&["f", "v"])),
        ("return redis.call('nil') == false", Reply::Int(1)),
        ("return redis.call('ok')", Reply::ok()),
        ("return redis.call('double')", bulk("1.5")),
        ("return redis.pcall('x').err", bulk("WRONGTYPE not this")),
        (
            "return select(2, pcall(redis.call, 'x'))",
            bulk("WRONGTYPE not this"),
        ),
        ("return redis.sha1hex('')", bulk(empty_digest)),
        ("return {ok='a\\r\\n+b'}", Reply::Simple("a  +b".into())),
        ("return {unpack({'a', 'b', 'c'}, 2)}", list(&["b", "c"])),
        (
            "return select(2, xpcall(error, function() return 7 end))",
            Reply::Int(7),
        ),
    ])
    .await;
}

#[tokio::test]
async fn scripts_can_use_resp3() {
    let map = || Reply::Map(vec![bulk("f"), bulk("v")]);
    check(&[
        ("return {map={f='v'}}", map()),
        ("return {set={a=true}}", Reply::Set(vec![bulk("a")])),
        ("return {double=1.5}", Reply::Double(1.5)),
        ("return {double=2}", Reply::Double(2.0)),
        ("return {big_number='12'}", bulk("12")),
        (
            "return {verbatim_string={format='txt', string='a'}}",
            bulk("a"),
        ),
        ("redis.setresp(3) return redis.call('map', 'f', 'v')", map()),
        (
            "redis.setresp(3) return redis.call('set', 'a').set.a",
            Reply::Bool(true),
        ),
        (
            "redis.setresp(3) return redis.call('double')",
            Reply::Double(1.5),
        ),
        (
            "redis.setresp(3) return redis.call('nil') ~= nil",
            Reply::Bool(false),
        ),
        (
            "redis.setresp(3) return redis.call('pairs', 'a', 1, 'b', 2)[2][1]",
            bulk("b"),
        ),
        ("return redis.call('pairs', 'a', 1, 'b', 2)[3]", bulk("b")),
        // The next script begins with RESP2 again.
        ("return redis.call('true')", Reply::Int(1)),
    ])
    .await;
}

#[tokio::test]
async fn ordinary_patterns_work() {
    let date = "return {string.match('2026-12-25T18:45:37Z', \
                '(%d+)-(%d+)-(%d+)T(%d+):(%d+):(%d+)')}";
    let uuid = "return ('123e4567-e89b-12d3-a456-426614174000'):find('^%x+%-%x+%-%x+%-%x+%-%x+$')";
    let parts = "local n = 0 for _ in ('abc,'):rep(5000):gmatch('[^,]+') do n = n + 1 end return n";
    check(&[
        (date, list(&["2026", "12", "25", "18", "45", "37"])),
        (uuid, Reply::Int(1)),
        (parts, Reply::Int(5000)),
    ])
    .await;
}

#[tokio::test]
async fn commands_and_replies_can_have_thousands_of_elements() {
    let call = "return redis.call('count', unpack(redis.call('many'), 1, 7990))";
    check(&[
        (
            "return redis.call('many')",
            Reply::Array(vec![bulk("x"); 20_000]),
        ),
        (call, Reply::Int(7990)),
        (
            "local t = {} for i = 1, 7999 do t[i] = i end return redis.call('count', unpack(t))",
            Reply::Int(7999),
        ),
        (
            "return #redis.call('list', ('x'):rep(8e6))[1]",
            Reply::Int(8_000_000),
        ),
    ])
    .await;
}

#[tokio::test]
async fn errors_say_what_is_wrong() {
    let pool = Pool::new(settings());
    let absent = "ERR user_script:1: Script attempted to access nonexistent global variable";
    for (text, expected) in [
        ("return redis.error_reply('MY_1 words')", "MY_1 words"),
        ("return redis.error_reply('my words')", "ERR my words"),
        ("error({err='MY words'})", "MY words"),
        ("error({})", "ERR unknown error"),
        ("redis.call('x') return 1", "WRONGTYPE not this"),
        ("redis.call()", "ERR Please specify at least one argument"),
        (
            "redis.call('list', {})",
            "ERR Lua redis lib command arguments must be",
        ),
        (
            "redis.call('list', nil)",
            "ERR Lua redis lib command arguments must be",
        ),
        (
            "redis.setresp(4)",
            "ERR user_script:1: RESP version must be 2 or 3",
        ),
        ("redis.sha1hex()", "ERR bad argument"),
        ("#!lua\nerror('x')", "ERR user_script:2: x script: "),
        ("return nope", absent),
        (
            "x = 1",
            "ERR user_script:1: Attempt to modify a readonly table",
        ),
        (
            "type(1) type = 1",
            "ERR user_script:1: Attempt to modify a readonly table",
        ),
    ] {
        let error = error(&pool, text).await;
        assert!(error.starts_with(expected), "{text}: {error}");
    }
    let names = "load loadstring loadfile dofile require print os io debug coroutine newproxy \
                 getfenv setfenv collectgarbage";
    for name in names.split(' ') {
        let error = error(&pool, &format!("return {name}")).await;
        assert!(error.starts_with(absent), "{error}");
    }
}

#[tokio::test]
async fn a_text_that_is_not_lua_does_not_compile() {
    let pool = Pool::new(settings());
    let mut runner = pool.runner(&owner("a")).await.unwrap();
    let child = runner.process_id();
    let long = format!("'{}", "é".repeat(100_000));
    for text in ["x x", "s", "\x1bLuaQ\0", &long, &"(".repeat(100_000)] {
        let failure = runner.compile(&script(text)).await.unwrap_err();
        assert!(
            failure.to_string().starts_with("Error compiling script"),
            "{failure}"
        );
    }
    assert_eq!(runner.compile(&script("while true do end")).await, Ok(()));
    assert_eq!(runner.process_id(), child);
}

#[test]
fn the_first_line_can_have_flags() {
    assert!(script("return 1").may_write());
    assert!(script("#!lua flags=\nreturn 1").may_write());
    assert!(!script("#!lua flags=allow-oom,no-writes\r\nreturn 1").may_write());
    for (text, expected) in [
        ("#!lua", "Invalid script shebang"),
        ("#!js\n", "Unexpected engine in script shebang: #!js"),
        ("#!lua name=x\n", "Unknown lua shebang option: name=x"),
        ("#!lua flags=x\n", "Unexpected flag in script shebang: x"),
    ] {
        let failure = Script::new(text.into()).unwrap_err();
        assert_eq!(failure, Failure::Shebang(expected.to_owned()));
    }
}

#[tokio::test]
async fn scripts_do_not_share_state() {
    let pool = Pool::new(settings());
    let mut runner = pool.runner(&owner("a")).await.unwrap();
    let child = runner.process_id();
    // It looks for its own traces, and then changes every table that it can reach.
    let vandal = script(
        "local seen, traces = {}, 0
         local pairs, type, rawget, rawset, meta = pairs, type, rawget, rawset, getmetatable
         local function visit(t)
             if type(t) == 'table' and not seen[t] then
                 seen[t] = true
                 if rawget(t, 'trace') then traces = traces + 1 end
                 for _, member in pairs(t) do visit(member) end
                 visit(meta(t))
             end
         end
         visit({_G, redis, string, table, math, cjson, KEYS, ARGV})
         visit({meta(''), meta(1), meta(type), meta(cjson.null)})
         local text = string.upper('a') .. ('b'):upper() .. cjson.encode({1})
         local reply = {traces, text, redis.call('count', 1)}
         for t in pairs(seen) do
             for key in pairs(t) do rawset(t, key, nil) end
             rawset(t, 'trace', true)
         end
         return reply",
    );
    for _ in 0..3 {
        let expected = Reply::Array(vec![Reply::Int(0), bulk("AB[1]"), Reply::Int(1)]);
        assert_eq!(
            runner.run(&vandal, &[], &[], &mut response).await,
            Ok(expected)
        );
    }
    assert_eq!(runner.process_id(), child);
}

#[tokio::test]
async fn a_script_cannot_choose_the_random_numbers_of_the_next_one() {
    let pool = Pool::new(settings());
    let text = "local a = {math.random(1e9), math.random(1e9)} math.randomseed(1) return a";
    run(&pool, text).await.unwrap();
    assert_ne!(run(&pool, text).await, run(&pool, text).await);
}

#[tokio::test]
async fn a_child_runs_more_scripts_than_it_keeps() {
    let pool = Pool::new(settings());
    let mut runner = pool.runner(&owner("a")).await.unwrap();
    for number in (0..600).chain((0..600).rev()) {
        let script = script(&format!("return {number}"));
        let reply = runner.run(&script, &[], &[], &mut response).await;
        assert_eq!(reply, Ok(Reply::Int(number)));
    }
}
