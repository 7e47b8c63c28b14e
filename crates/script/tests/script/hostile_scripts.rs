//! Scripts that attack Lua or the limits. Each fails alone.

use std::time::Duration;

use quorate_redis::Reply;
use quorate_script::{Failure, Pool, Settings};

use crate::common::{ENDLESS, error, owner, response, run, script, settings};

/// Each script fails so, and the same runner then runs another one.
async fn check(settings: Settings, expected: Failure, texts: &[&str]) {
    let pool = Pool::new(settings);
    let mut runner = pool.runner(&owner("a")).await.unwrap();
    for text in texts {
        let result = runner.run(&script(text), &[], &[], &mut response).await;
        assert_eq!(result, Err(expected.clone()), "{text}");
        let next = runner
            .run(&script("return 1"), &[], &[], &mut response)
            .await;
        assert_eq!(next, Ok(Reply::Int(1)), "after {text}");
    }
}

#[tokio::test]
async fn unpack_does_not_overflow() {
    let pool = Pool::new(settings());
    for range in [
        "0, 2147483647",
        "-2147483648, -1",
        "'0', '2147483647'",
        "2^32, 2^32 + 2^31 - 1",
        "0/0, 2147483647",
        "-999999999, 999999999",
    ] {
        let error = error(&pool, &format!("return {{unpack({{}}, {range})}}")).await;
        assert!(error.contains("too many results to unpack"), "{error}");
    }
    let error = error(&pool, "return unpack({},0,2147483647)").await;
    assert!(error.contains("too many results to unpack"), "{error}");
}

#[tokio::test]
async fn a_stack_overflow_ends_only_the_child() {
    let text = "return (''):find(('a*'):rep(2000000))";
    check(settings(), Failure::Crashed, &[text]).await;
}

#[tokio::test]
#[ignore = "asserts latency"]
async fn a_script_ends_at_its_deadline() {
    let time_max = Duration::from_secs(1);
    let settings = || Settings {
        time_max,
        ..settings()
    };
    let texts = [
        ENDLESS,
        "while true do pcall(function() while true do end end) end",
        "local function f() while true do end end return xpcall(f, f)",
        "while true do redis.call('nil') end",
        "rawset(_G, 'select', function() return true end) \
         return ('a'):rep(100):find(('a-'):rep(20) .. 'b')",
        "local s = ('x'):rep(4e6) local t = {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
    ];
    let checks = texts.map(|text| async move {
        check(settings(), Failure::Timeout(time_max), &[text]).await;
    });
    futures_util::future::join_all(checks).await;
    let text = Failure::Timeout(time_max).to_string();
    assert!(text.starts_with("script timed out after 1 s"), "{text}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_script_has_a_limit_of_memory() {
    let texts = [
        "return string.rep('a', 1e9)",
        "local t = {} for i = 1, 1e9 do t[i] = {} end",
        "local t = {} for i = 1, 1e9 do t[i] = redis.call('list', ('x'):rep(1e6) .. i) end",
        "local t = {('x'):rep(1e4)} for i = 1, 30 do t = {t, t} end return cjson.encode(t)",
        "return cjson.encode(('\\0'):rep(2e7))",
        "return cjson.decode('[' .. ('{},'):rep(3e6) .. '1]')",
    ];
    check(settings(), Failure::Memory, &texts).await;
}

#[tokio::test]
async fn the_garbage_of_a_script_does_not_count_for_the_next_one() {
    let pool = Pool::new(settings());
    let text = "local s, t = ('x'):rep(1e6), {} for i = 1, 45 do t[i] = math.random() .. s end";
    for _ in 0..4 {
        assert_eq!(run(&pool, text).await, Ok(Reply::Nil));
    }
}

#[tokio::test]
async fn a_reply_is_counted_before_it_is_copied() {
    let texts = [
        "local o={ok=('x'):rep(8e6)} local t={} for i=1,1000 do t[i]=o end return t",
        "local s=('x'):rep(8e6) local t={} for i=1,1000 do t[i]=s end return t",
        "local s=('x'):rep(8e6) local t={} for i=1,1000 do t[i]=s end return {map=t}",
        "local t = {} t[1] = t return t",
        "local t = {} t.verbatim_string = {string = t} return t",
        "local t = {1} for i = 1, 30 do t = {t, t} end return t",
        "error(('x'):rep(8e6))",
    ];
    check(settings(), Failure::ReplyTooLarge, &texts).await;
}

#[tokio::test]
async fn a_command_is_counted_before_it_is_copied() {
    let words = "local s=('x'):rep(8e6) local t={} for i=1,1000 do t[i]=s end";
    let call = format!("{words} return redis.call(unpack(t))");
    let caught = format!("{words} pcall(redis.call, unpack(t)) return 1");
    check(settings(), Failure::CallTooLarge, &[&call, &caught]).await;
}
