//! The library `cjson`. The expected texts are those of Valkey 9.1.

use quorate_redis::Reply;
use quorate_script::Pool;

use crate::common::{bulk, error, run, settings};

async fn check(cases: &[(&str, &str)], wrap: impl Fn(&str) -> String) {
    let pool = Pool::new(settings());
    for (input, expected) in cases {
        assert_eq!(
            run(&pool, &wrap(input)).await,
            Ok(bulk(expected)),
            "{input}"
        );
    }
}

#[tokio::test]
async fn values_are_encoded_as_in_redis() {
    let cases = [
        ("nil", "null"),
        ("{}", "{}"),
        ("{true, false, cjson.null, {{}}}", "[true,false,null,[{}]]"),
        ("{1, nil, nil, 4}", "[1,null,null,4]"),
        ("{1, a = {2}}", r#"{"1":1,"a":[2]}"#),
        ("{[1.5] = 1}", r#"{"1.5":1}"#),
        ("{[2^40] = 1}", r#"{"1099511627776":1}"#),
        ("{0.1, 1/3, 1e-7}", "[0.1,0.33333333333333,1e-07]"),
        ("{1e14 - 1, 2^53}", "[99999999999999,9.007199254741e+15]"),
        (r#"'/"\\é\0\8\t\n'"#, r#""\/\"\\é\u0000\b\t\n""#),
        (r"'\12\r\31\127'", r#""\f\r\u001f\u007f""#),
        ("setmetatable({nil, 2}, {__index = error})", "[null,2]"),
    ];
    check(&cases, |value| format!("return cjson.encode({value})")).await;
}

#[tokio::test]
async fn texts_are_decoded_as_in_redis() {
    let cases = [
        (" [ ] ", "{}"),
        ("[null,false ,\ttrue]", "[null,false,true]"),
        (r#"{ "a" : 1, "a" : {"": [2]} }"#, r#"{"a":{"":[2]}}"#),
        ("[-1.5E+2, 0x10, +1, 01]", "[-150,16,1,1]"),
        (r#""\u0041\u00e9\u20AC\ud83d\ude00""#, r#""Aé€😀""#),
        (r#""\u07ff\u0800\uffff""#, "\"\u{7ff}\u{800}\u{ffff}\""),
        (r#""a\\\"/\/\n\u0000""#, r#""a\\\"\/\/\n\u0000""#),
    ];
    let wrap = |text: &str| format!("return cjson.encode(cjson.decode([==[{text}]==]))");
    check(&cases, wrap).await;
}

#[tokio::test]
async fn all_bytes_and_deep_values_come_back() {
    let pool = Pool::new(settings());
    for text in [
        "local s = '' for byte = 0, 255 do s = s .. string.char(byte) end
         return cjson.decode(cjson.encode(s)) == s",
        "local s = ('['):rep(1000) .. 1 .. (']'):rep(1000)
         return cjson.encode(cjson.decode(s)) == s",
        "return cjson.decode('null') == cjson.null and type(cjson.null) == 'userdata'",
    ] {
        assert_eq!(run(&pool, text).await, Ok(Reply::Int(1)), "{text}");
    }
}

#[tokio::test]
async fn wrong_input_is_an_error_of_the_script() {
    let pool = Pool::new(settings());
    for (call, expected) in [
        ("encode()", "bad argument #1 to 'encode'"),
        ("encode(0/0)", "Cannot serialise number"),
        ("encode({[1/0] = 1})", "Cannot serialise number"),
        ("encode(type)", "Cannot serialise function"),
        ("encode({[true] = 1})", "Cannot serialise boolean"),
        ("encode({1, [11] = 2})", "Cannot serialise table"),
        ("encode({[2^31 - 1] = 1})", "Cannot serialise table"),
        ("encode(cycle)", "Cannot serialise, excessive nesting"),
        ("decode(false)", "bad argument #1 to 'decode'"),
        ("decode(('['):rep(1e6))", "Found too many nested"),
        (r#"decode(('{"":'):rep(1e6))"#, "Found too many nested"),
    ] {
        let text = format!("local cycle = {{}} cycle[1] = cycle cjson.{call}");
        let error = error(&pool, &text).await;
        let expected = format!("ERR user_script:1: {expected}");
        assert!(error.starts_with(&expected), "{call}: {error}");
    }
    let texts = r#"|nul|1 2|[1,]|[1|[1}|[,1]|{a:1}|{"a"}|{"a":1,}|"a|"\|"\x"|"\u12"|"\ud83d""#;
    for text in texts.split('|') {
        let error = error(&pool, &format!("cjson.decode([==[{text}]==])")).await;
        assert!(error.contains(": Expected "), "{text}: {error}");
    }
}
