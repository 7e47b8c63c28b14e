use super::*;

fn rejection_kind(operation: Operation, query: &str) -> ProblemKind {
    Problem::from(parse(operation, Some(query)).unwrap_err()).kind()
}

#[test]
fn every_parameter_of_a_put_is_read() {
    let query = "w=2&pw=one&dw=all&timeout=1m30s&sloppy=false&return_body=true&explain=false";
    assert_eq!(
        parse(Operation::Put, Some(query)),
        Ok(Params {
            options: Options {
                w: Some(Quorum::Count(2)),
                pw: Some(Quorum::Count(1)),
                dw: Some(Quorum::All),
                sloppy: Some(false),
                return_body: true,
                ..Options::default()
            },
            timeout_ms: 90_000,
            ..Params::default()
        })
    );
}

#[test]
fn an_empty_query_has_the_defaults() {
    for query in [None, Some(""), Some("&"), Some("&&&")] {
        assert_eq!(parse(Operation::Get, query), Ok(Params::default()));
    }
}

#[test]
fn a_get_acquires_a_reservation_and_a_put_releases_it() {
    for (operation, before_write) in [(Operation::Get, true), (Operation::Put, false)] {
        let options = parse(operation, Some("reservation=7")).unwrap().options;
        assert_eq!(options.reservation, Some(7));
        assert_eq!(options.before_write, before_write);
    }
    for bad in ["reservation=", "reservation=-1", "reservation=4294967296"] {
        assert_eq!(
            rejection_kind(Operation::Get, bad),
            ProblemKind::BadParameter
        );
    }
}

#[test]
fn quorum_values_are_validated() {
    let r = |value: &str| parse(Operation::Get, Some(&format!("r={value}"))).map(|p| p.options.r);
    assert_eq!(r("quorum"), Ok(Some(Quorum::Majority)));
    assert_eq!(r("Quorum"), Ok(Some(Quorum::Majority)));
    assert_eq!(r("local_quorum"), Ok(Some(Quorum::Local)));
    assert_eq!(r("each_quorum"), Ok(Some(Quorum::Each)));
    assert_eq!(r("200"), Ok(Some(Quorum::Count(200))));
    assert_eq!(r("%32"), Ok(Some(Quorum::Count(2))));
    for impossible in ["r=0", "r=00", "r=201", "r=256", "r=99999999999999999999999"] {
        assert_eq!(
            rejection_kind(Operation::Get, impossible),
            ProblemKind::InvalidArgument,
            "{impossible}"
        );
    }
    for bad in [
        "r=", "r", "r=two", "r=-1", "r=+2", "r=%2B2", "r=1.0", "r=2%20", "r=%D9%A3",
    ] {
        assert_eq!(
            rejection_kind(Operation::Get, bad),
            ProblemKind::BadParameter,
            "{bad}"
        );
    }
    assert_eq!(
        rejection_kind(Operation::Put, "w=0"),
        ProblemKind::InvalidArgument
    );
    assert!(parse(Operation::Put, Some("pw=0&dw=0")).is_ok());
    assert!(parse(Operation::Get, Some("pr=0")).is_ok());
}

#[test]
fn timeout_values_are_validated() {
    let ms = |value: &str| {
        parse(Operation::Get, Some(&format!("timeout={value}"))).map(|p| p.timeout_ms)
    };
    assert_eq!(ms("250ms"), Ok(250));
    assert_eq!(ms("2s"), Ok(2_000));
    assert_eq!(ms("2"), Ok(2_000));
    assert_eq!(ms("1.5"), Ok(1_500));
    assert_eq!(ms("1us"), Ok(1));
    assert_eq!(ms("5m"), Ok(300_000));
    for impossible in ["0s", "0", "301s", "5m1ns", "1h30m", "1000years"] {
        let query = format!("timeout={impossible}");
        assert_eq!(
            rejection_kind(Operation::Get, &query),
            ProblemKind::InvalidArgument,
            "{impossible}"
        );
    }
    for bad in [
        "",
        "+2",
        "fast",
        "-1s",
        "99999999999999999999s",
        "9999999999999999y",
        "s",
    ] {
        let query = format!("timeout={bad}");
        assert_eq!(
            rejection_kind(Operation::Get, &query),
            ProblemKind::BadParameter,
            "{bad}"
        );
    }
}

#[test]
fn ttl_values_are_validated() {
    let ttl =
        |value: &str| parse(Operation::Put, Some(&format!("ttl={value}"))).map(|p| p.lifetime);
    assert_eq!(ttl("1h"), Ok(Some(ExpirySpec::Ms(3_600_000))));
    assert_eq!(ttl("60"), Ok(Some(ExpirySpec::Ms(60_000))));
    assert_eq!(ttl("none"), Ok(Some(ExpirySpec::Unlimited)));
    let if_new = parse(Operation::Change, Some("ttl_if_new=1m")).unwrap();
    assert_eq!(if_new.lifetime, Some(ExpirySpec::MsIfNew(60_000)));
    for both in ["ttl=1m&ttl_if_new=1m", "ttl_if_new=1m&ttl=none"] {
        assert_eq!(
            parse(Operation::Put, Some(both)),
            Err(ParamError::ConflictingTtls)
        );
    }
    for impossible in ["0", "0s", "999ms", "3651d"] {
        let query = format!("ttl={impossible}");
        assert_eq!(
            rejection_kind(Operation::Put, &query),
            ProblemKind::InvalidArgument,
            "{query}"
        );
    }
    for bad in ["", "soon", "-1s", "None"] {
        let query = format!("ttl={bad}");
        assert_eq!(
            rejection_kind(Operation::Put, &query),
            ProblemKind::BadParameter,
            "{query}"
        );
    }
}

#[test]
fn repeated_and_inapplicable_parameters_are_rejected() {
    assert_eq!(
        parse(Operation::Get, Some("r=1&r=1")),
        Err(ParamError::Repeated { name: "r" })
    );
    assert!(parse(Operation::Delete, Some("r=1&w=1&pr=1&pw=1&dw=1&timeout=1s")).is_ok());
    for (operation, query) in [
        (Operation::Get, "w=1"),
        (Operation::Get, "pw=1"),
        (Operation::Get, "dw=1"),
        (Operation::Get, "return_body=true"),
        (Operation::Get, "ttl=1h"),
        (Operation::Batch, "ttl=1h"),
        (Operation::Expire, "ttl_if_new=1h"),
        (Operation::Expire, "return_body=true"),
        (Operation::Put, "extend_only=true"),
        (Operation::Put, "touch=1h"),
        (Operation::Delete, "return_body=true"),
    ] {
        assert!(
            matches!(
                parse(operation, Some(query)),
                Err(ParamError::NotApplicable { .. })
            ),
            "{query}"
        );
    }
}

#[test]
fn invalid_booleans_are_rejected() {
    for query in [
        "sloppy",
        "sloppy=1",
        "explain=yes",
        "ttl=soon",
        "return_body",
        "return_body=TRUE",
    ] {
        assert_eq!(
            rejection_kind(Operation::Put, query),
            ProblemKind::BadParameter,
            "{query}"
        );
    }
}

#[test]
fn typos_are_recognised() {
    let suggestion = |name: &str| match parse(Operation::Put, Some(&format!("{name}=1"))) {
        Err(ParamError::Unknown { nearest, .. }) => nearest,
        other => panic!("{name}: {other:?}"),
    };
    for (typo, meant) in [
        ("W", Some("w")),
        ("time_out", Some("timeout")),
        ("tiemout", Some("timeout")),
        ("returnBody", Some("return_body")),
        ("return-body", Some("return_body")),
        ("slopy", Some("sloppy")),
        ("x", None),
        ("q", None),
        ("consistency", None),
        ("", None),
    ] {
        assert_eq!(suggestion(typo), meant, "{typo}");
    }
    assert_eq!(suggestion(&"timeout".repeat(1000)), None);
}

#[test]
fn messages_name_the_parameter_and_the_valid_ones() {
    let text = |query: &str| parse(Operation::Get, Some(query)).unwrap_err().to_string();
    assert_eq!(
        text("timout=1s"),
        "unknown parameter 'timout' (did you mean 'timeout'?); valid parameters for GET: r, pr, \
         timeout, sloppy, explain, degraded, touch, reservation."
    );
    assert_eq!(
        text("w=1"),
        "parameter 'w' does not apply to GET; valid parameters: r, pr, timeout, sloppy, explain, \
         degraded, touch, reservation."
    );
    assert_eq!(text("r=0"), "invalid parameter r=0: must be at least 1.");
    assert_eq!(
        text("timeout=1h30m"),
        "invalid parameter timeout=1h30m: must be at most 5m."
    );
}

#[test]
fn messages_shorten_long_values() {
    let long = "ü".repeat(5000);
    for query in [format!("r={long}"), format!("{long}=1")] {
        let text = parse(Operation::Get, Some(&query)).unwrap_err().to_string();
        assert!(text.len() < 250 && text.contains("ü…"), "{text}");
    }
}

#[test]
fn undecodable_queries_are_rejected() {
    for query in ["r=%", "r=%f", "%ff=1", "r=%ff"] {
        assert_eq!(
            rejection_kind(Operation::Get, query),
            ProblemKind::BadParameter,
            "{query}"
        );
    }
}
