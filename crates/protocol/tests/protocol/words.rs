//! The text that users write and read: names of quorums, messages of rejections, and names of
//! buckets.

use proptest::prelude::*;
use quorate_protocol::*;

use crate::common;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn other_words_are_rejected(text in ".{0,12}") {
        if let Ok(quorum) = text.parse::<Quorum>() {
            let text = text.to_ascii_lowercase();
            prop_assert!(quorum.to_string() == text || text == "one" || text.parse::<u8>().is_ok());
        }
    }
}

#[test]
fn quorums_have_the_documented_names() {
    let names = [
        ("one", Quorum::Count(1)),
        ("1", Quorum::Count(1)),
        ("0", Quorum::Count(0)),
        ("200", Quorum::Count(QUORUM_COUNT_MAX)),
        ("quorum", Quorum::Majority),
        ("all", Quorum::All),
        ("local_quorum", Quorum::Local),
        ("each_quorum", Quorum::Each),
    ];
    for (name, quorum) in names {
        assert_eq!(name.parse::<Quorum>().unwrap(), quorum);
        assert_eq!(name.to_uppercase().parse::<Quorum>().unwrap(), quorum);
    }
    for wrong in [
        "",
        "201",
        "256",
        "-1",
        "1.5",
        "majority",
        " all",
        "99999999999",
    ] {
        let why = wrong.parse::<Quorum>().unwrap_err();
        assert!(
            why.contains(&format!("'{wrong}'")) && why.contains("local_quorum"),
            "{why}"
        );
    }
}

#[test]
fn every_code_is_one_quorum_or_none() {
    let known: Vec<u8> = (0..=u8::MAX)
        .filter(|code| Quorum::try_from(*code).is_ok())
        .collect();
    assert_eq!(known, (0..=200).chain(250..=253).collect::<Vec<u8>>());
    for code in known {
        assert_eq!(u8::from(Quorum::try_from(code).unwrap()), code);
    }
    // A higher count is encoded as the maximum. Both are more than the number of replicas.
    assert_eq!(u8::from(Quorum::Count(u8::MAX)), QUORUM_COUNT_MAX);
}

#[test]
fn buckets_have_an_id_for_each_generation() {
    let names = ["", "a", "b", "ab", "cart"];
    let mut ids: Vec<BucketId> = Vec::new();
    for name in names {
        for generation in [0, 1, 2, u32::MAX] {
            assert_eq!(
                BucketId::new(name, generation),
                BucketId::new(name, generation)
            );
            ids.push(BucketId::new(name, generation));
        }
    }
    let all = ids.len();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), all);
}

#[test]
fn a_request_names_its_target() {
    for (name, message) in common::specimens() {
        if let Message::Request(_, _, request) = message {
            let expected = match &name[..] {
                "request/put-bare" | "request/put-if-absent" => Some(("b", "k")),
                "request/put" | "request/restore" | "request/get" | "request/delete"
                | "request/batch" => Some(("cart", "ann")),
                "request/get-before-write" | "request/get-commands" => Some(("redis-0", "ann")),
                "request/expire" => Some(("sessions", "ann")),
                "request/change" => Some(("hits", "home")),
                _ if name.starts_with("request/lock-") => Some(("locks", "k")),
                _ => None,
            };
            assert_eq!(request.target(), expected, "{name}");
        }
    }
}

#[test]
fn a_write_names_all_its_buckets() {
    let write = |bucket: &str| KeyWrite::new(bucket, "k", Action::Delete);
    let request = Request::Write(Write {
        keys: vec![write("a"), write("b"), write("a")],
        options: Options::default(),
    });
    assert_eq!(request.buckets().collect::<Vec<_>>(), ["a", "b", "a"]);
    assert_eq!(request.name(), "batch");
}

#[test]
fn temporary_rejections_are_distinguished_from_permanent_ones() {
    let passing: Vec<String> = common::specimens()
        .into_iter()
        .filter_map(|(name, message)| match message {
            Message::Response(_, Response::Rejected(rejection))
                if rejection.may_succeed_elsewhere() =>
            {
                Some(name)
            }
            _ => None,
        })
        .collect();
    let expected = [
        "unavailable",
        "overloaded",
        "draining",
        "disk-failed",
        "wrong-layout",
        "corrupt",
        "recovering",
        "bucket-changed",
        "disk-full",
        "hints-full",
        "read-failed",
        "clock-off",
        "bucket-closed",
        "bucket-changed-by-restore",
        "node-removed",
    ];
    assert_eq!(
        passing,
        expected.map(|name| format!("response/rejected-{name}"))
    );
}

#[test]
fn a_write_without_a_quorum_is_unknown_and_not_failed() {
    let message = |timed_out, may_have_written| {
        QuorumTimeout {
            needed: 2,
            responded: 1,
            timed_out,
            may_have_written,
            regions: Vec::new(),
            rejected_for: None,
        }
        .to_string()
    };
    assert_eq!(
        message(true, true),
        "quorum timeout: 2 replicas required, 1 responded; outcome unknown: the write may have \
         been applied"
    );
    assert_eq!(
        message(false, false),
        "quorum not reached (connection lost): 2 replicas required, 1 responded; the request was \
         not applied"
    );
    for timed_out in [false, true] {
        assert!(!message(timed_out, true).contains("fail"));
    }
}
