//! The encoding of records and intervals: golden bytes, one encoding for each value, and safe
//! decoding of any input.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_causal::{
    Actor, DecodeError, Dot, DotRange, DotSet, Expiry, ExpiryTime, IntervalSet, Record, Sibling,
};

fn dot(actor: u128, counter: u64) -> Dot {
    Dot {
        actor: Actor(actor),
        counter,
    }
}

/// Two siblings with dot ranges, one of them with an empty payload, and tombstones of two actors.
fn some_record() -> Record {
    let mut tombstones = DotSet::new();
    tombstones.insert_interval(Actor(1), 1, 6);
    tombstones.insert_interval(Actor(1), 300, 300);
    tombstones.insert_interval(Actor(0xffff), 2, 2);
    let live = vec![
        Sibling {
            range: DotRange {
                dot: dot(1, 299),
                after: 6,
            },
            payload: Bytes::from_static(b"milk"),
            expiry: Expiry::default(),
        },
        Sibling {
            range: DotRange::single(dot(0x0123_4567_89ab_cdef << 64, 1)),
            payload: Bytes::new(),
            expiry: Expiry::default(),
        },
    ];
    Record::from_parts(live, tombstones)
}

#[test]
fn the_encoding_of_record_format_1_does_not_change() {
    let golden = concat!(
        "01", // format
        "02", // siblings
        "00000000000000000000000000000001",
        "ab02", // actor 1, counter 299,
        "a402",
        "04", // 292 counters before it in its range; 4 bytes of payload
        "0123456789abcdef0000000000000000",
        "01", // another actor, counter 1,
        "00",
        "00", // none before it; no payload
        "02", // tombstones: actors
        "00000000000000000000000000000001",
        "02", // actor 1, two intervals:
        "01",
        "05",
        "a602",
        "00", // from 1, five more; 294 further on, no more
        "0000000000000000000000000000ffff",
        "01", // actor ffff, one interval:
        "02",
        "00",       // from 2, no more
        "6d696c6b", // payload
    );
    assert_eq!(hex(&some_record().encode()), golden);
    assert_eq!(Record::decode(&bytes(golden)).unwrap(), some_record());
    assert_eq!(
        hex(&some_record().digest().0),
        "56e585ee7f8b995d4ab2a6099092412d"
    );
}

#[test]
fn the_encoding_of_write_times_does_not_change() {
    let item = |counter, written_ms| Sibling {
        range: DotRange::single(dot(1, counter)),
        payload: Bytes::from_static(b"v"),
        expiry: Expiry::default().written_at(written_ms),
    };
    let record = Record::from_parts(vec![item(1, 50), item(2, 0), item(3, 47)], DotSet::new());
    let actor = "00000000000000000000000000000001";
    let headers = format!("4103{actor}010001{actor}020001{actor}030001");
    let with_times = |times: &str| bytes(&format!("{headers}{times}00767676"));
    // 50 after zero; none; 3 earlier.
    assert_eq!(hex(&record.encode()), hex(&with_times("650006")));
    assert_eq!(Record::decode(&with_times("650006")).unwrap(), record);
    for (times, why) in [
        ("000000", "missing write times"),
        ("030006", "write time out of range"),
    ] {
        let error = Record::decode(&with_times(times)).unwrap_err();
        assert_eq!(error, DecodeError::NotCanonical(why));
    }
}

#[test]
fn the_encoding_of_an_empty_record_does_not_change() {
    assert_eq!(hex(&Record::new().encode()), "010000");
    assert_eq!(Record::decode(&bytes("010000")).unwrap(), Record::new());
}

#[test]
fn the_encoding_of_interval_sets_does_not_change() {
    let mut intervals = IntervalSet::default();
    assert_eq!(hex(&intervals.encode()), "00");
    for (first, last) in [(1, 1), (3, 130), (1000, u64::MAX)] {
        intervals.insert(first, last);
    }
    // Three intervals: 1, no more; 2 further on, 127 more; 870 further on, 2^64 - 1001 more.
    let golden = "03".to_owned() + "0100" + "027f" + "e606" + "97f8ffffffffffffff01";
    assert_eq!(hex(&intervals.encode()), golden);
    assert_eq!(IntervalSet::decode(&bytes(&golden)).unwrap(), intervals);
}

#[test]
fn non_canonical_bytes_are_rejected() {
    let one = "00000000000000000000000000000001";
    let two = "00000000000000000000000000000002";
    let rejected = |hex: &str| Record::decode(&bytes(hex)).unwrap_err();
    let not_canonical = |hex: &str| match rejected(hex) {
        DecodeError::NotCanonical(why) => why,
        other => panic!("{hex}: {other:?}"),
    };
    assert_eq!(rejected(""), DecodeError::Truncated);
    assert_eq!(rejected("05"), DecodeError::Format(5));
    assert_eq!(rejected("0100"), DecodeError::Truncated);
    assert_eq!(not_canonical("01000000"), "trailing bytes");
    assert_eq!(not_canonical("018000"), "overlong varint");
    assert_eq!(
        not_canonical("01ffffffffffffffffff02"),
        "varint exceeds 64 bits"
    );
    assert_eq!(
        not_canonical("01ffffffffffffffffff8100"),
        "varint exceeds 64 bits"
    );
    let sibling = |actor: &str, counter_and_before: &str| format!("{actor}{counter_and_before}00");
    let record = |siblings: &[String], tombstones: &str| {
        format!("01{:02x}{}{tombstones}", siblings.len(), siblings.concat())
    };
    let below_one = "dot range starts below 1";
    assert_eq!(
        not_canonical(&record(&[sibling(one, "0000")], "00")),
        below_one
    );
    assert_eq!(
        not_canonical(&record(&[sibling(one, "0303")], "00")),
        below_one
    );
    let order = "dots out of order";
    assert_eq!(
        not_canonical(&record(&[sibling(two, "0100"), sibling(one, "0100")], "00")),
        order
    );
    assert_eq!(
        not_canonical(&record(&[sibling(one, "0200"), sibling(one, "0100")], "00")),
        order
    );
    assert_eq!(
        not_canonical(&record(&[sibling(one, "0100"), sibling(one, "0100")], "00")),
        order
    );
    let tombstones = |actors: &[String]| format!("0100{:02x}{}", actors.len(), actors.concat());
    let intervals = |actor: &str, intervals: &str| format!("{actor}{intervals}");
    assert_eq!(
        not_canonical(&tombstones(&[
            intervals(two, "010100"),
            intervals(one, "010100")
        ])),
        "actors out of order"
    );
    assert_eq!(
        not_canonical(&(tombstones(&[intervals(one, "00")]) + "0000")),
        "actor without dots"
    );
    assert_eq!(
        not_canonical(&tombstones(&[intervals(one, "010000")])),
        "adjacent intervals"
    );
    assert_eq!(
        not_canonical(&tombstones(&[intervals(one, "0201000100")])),
        "adjacent intervals"
    );
    assert_eq!(
        not_canonical(&tombstones(&[intervals(one, "0102ffffffffffffffffff01")])),
        "counter overflow"
    );
    let removed = record(&[sibling(one, "0500")], &format!("01{one}010109"));
    assert_eq!(not_canonical(&removed), "tombstone for a live dot");
}

#[test]
fn a_digest_needs_only_the_head_of_a_record() {
    let record = some_record();
    let bytes = record.encode();
    let head = 2 + (16 + 2 + 2 + 1) + (16 + 1 + 1 + 1);
    assert_eq!(
        Record::decode_digest(&bytes[..head], 0).unwrap(),
        record.digest()
    );
    assert_eq!(
        Record::decode_digest(&bytes[..head - 1], 0),
        Err(DecodeError::Truncated)
    );
}

#[test]
fn every_truncation_is_rejected() {
    let record = some_record().encode();
    for len in 0..record.len() {
        assert!(
            Record::decode(&record.slice(..len)).is_err(),
            "the first {len} bytes"
        );
    }
    let mut intervals = IntervalSet::default();
    for first in [1, 500, 70_000] {
        intervals.insert(first, first + 300);
    }
    let intervals = intervals.encode();
    for len in 0..intervals.len() {
        assert_eq!(
            IntervalSet::decode(&intervals[..len]),
            Err(DecodeError::Truncated)
        );
    }
}

#[test]
fn the_encoding_of_record_format_2_does_not_change() {
    let live = vec![
        Sibling {
            range: DotRange::single(dot(1, 1)),
            payload: Bytes::from_static(b"milk"),
            expiry: Expiry::first(Some(300)),
        },
        Sibling {
            range: DotRange::single(dot(1, 2)),
            payload: Bytes::new(),
            expiry: Expiry::for_whole_value(
                ExpiryTime::new(Some(300)),
                ExpiryTime::new(Some(500)).changed(Some(300)),
                200,
            ),
        },
        Sibling {
            range: DotRange::single(dot(1, 3)),
            payload: Bytes::from_static(b"eggs"),
            expiry: Expiry::default(),
        },
    ];
    let record = Record::from_parts(live, DotSet::new());
    let golden = concat!(
        "02", // format: with expiry times
        "03", // siblings
        "00000000000000000000000000000001",
        "01", // actor 1, counter 1,
        "00",
        "04",     // none before it; 4 bytes of payload,
        "00ad02", // never shortened, expiry time 300
        "00000000000000000000000000000001",
        "02", // actor 1, counter 2,
        "00",
        "00",     // none before it; no payload,
        "01ad02", // expiry time 300, shortened once,
        "00ad02", // of a value whose first expiry time was 300,
        "c801",   // set at the time 200
        "00000000000000000000000000000001",
        "03", // actor 1, counter 3,
        "00",
        "04",       // none before it; 4 bytes of payload,
        "0000",     // no expiry time
        "00",       // no tombstones
        "6d696c6b", // payloads
        "65676773",
    );
    assert_eq!(hex(&record.encode()), golden);
    assert_eq!(Record::decode(&bytes(golden)).unwrap(), record);
    let none_has_one = concat!(
        "02",
        "01",
        "00000000000000000000000000000001",
        "01",
        "0004",
        "0000", // no expiry time
        "00",
        "6d696c6b",
    );
    assert!(matches!(
        Record::decode(&bytes(none_has_one)),
        Err(DecodeError::NotCanonical(why)) if why.contains("expiry times")
    ));
}

/// A record with 16 or more values contains each actor only once.
#[test]
fn the_encoding_of_record_format_3_does_not_change() {
    let value = |i: u64| Sibling {
        range: DotRange {
            dot: dot(1 + u128::from(i / 10), 200 + 3 * i),
            after: 198 + 3 * i,
        },
        payload: vec![i as u8; i as usize % 2].into(),
        expiry: Expiry::default(),
    };
    let tombstones: DotSet = [dot(1, 3)].into_iter().collect();
    let record =
        |values: u64| Record::from_parts((0..values).map(value).collect(), tombstones.clone());
    let one = "00000000000000000000000000000001";
    let two = "00000000000000000000000000000002";
    // Each counter is 3 greater than the previous one, with 1 more counter in its range, and 0 or 1
    // bytes of payload.
    let ten = "0a".to_owned() + "c80101" + "00" + &"030101030100".repeat(4) + "030101";
    let six = "06".to_owned() + "e60101" + "00" + &"030101030100".repeat(2) + "030101";
    let removed = "01".to_owned() + one + "010300";
    let payloads = "01030507090b0d0f";
    let golden = format!("0310{one}{ten}{two}{six}{removed}{payloads}");
    assert_eq!(hex(&record(16).encode()), golden);
    assert_eq!(Record::decode(&bytes(&golden)).unwrap(), record(16));
    assert_eq!(record(15).encode()[0], 1);
    let rejected = |hex: &str| Record::decode(&bytes(hex)).unwrap_err();
    assert_eq!(
        rejected(&format!("030a{one}{ten}{removed}0103050709")),
        DecodeError::NotCanonical("too few values for the record format")
    );
    assert_eq!(
        rejected(&format!("0310{one}{ten}{one}{six}{removed}{payloads}")),
        DecodeError::NotCanonical("actors out of order")
    );
    assert_eq!(
        rejected(&golden.replacen("030101", "000101", 1)),
        DecodeError::NotCanonical("dots out of order")
    );
    assert_eq!(
        rejected(&golden.replacen("0310", "030f", 1)),
        DecodeError::NotCanonical("more values than announced")
    );
    let as_few: String = (0..16).map(|i| format!("{one}{:02x}0000", i + 1)).collect();
    assert_eq!(
        rejected(&format!("0110{as_few}00")),
        DecodeError::NotCanonical("too many values for the record format")
    );
}

/// 15 items of two actors with the same expiry time, and the expiry time of their collection.
fn expiring_collection() -> Record {
    let name = ExpiryTime::new(Some(300));
    let mut live: Vec<_> = (0..16)
        .map(|i| Sibling {
            range: DotRange::single(dot(1 + u128::from(i / 10), 1 + i % 10)),
            payload: Bytes::from_static(b"ab"),
            expiry: Expiry::for_item(name),
        })
        .collect();
    live[15].payload = Bytes::new();
    live[15].expiry = Expiry::for_whole_value(name, name, 200);
    Record::from_parts(live, DotSet::new())
}

#[test]
fn the_encoding_of_record_format_4_does_not_change() {
    // The next counter, none before it, twice the payload length, plus 1 if an expiry follows.
    let first = "01000500ad02";
    let repeated = "010004";
    let shared = "01000100ad0200ad02c801";
    let ten = format!("{:032x}0a{first}{}", 1, repeated.repeat(9));
    let six = format!("{:032x}06{}{shared}", 2, repeated.repeat(5));
    let golden = format!("0410{ten}{six}00{}", "6162".repeat(15));
    assert_eq!(hex(&expiring_collection().encode()), golden);
    assert_eq!(Record::decode(&bytes(&golden)), Ok(expiring_collection()));
    let no_expiries = golden.replace(first, repeated).replace(shared, repeated) + "6162";
    for (hex, why) in [
        (
            golden.replacen(repeated, first, 1),
            "repeated or missing expiry time",
        ),
        (
            golden.replace(shared, "010000"),
            "repeated or missing expiry time",
        ),
        (no_expiries, "missing expiry times in an expiring record"),
    ] {
        assert_eq!(
            Record::decode(&bytes(&hex)),
            Err(DecodeError::NotCanonical(why))
        );
    }
}

#[test]
fn a_corrupt_run_length_encoding_is_harmless() {
    let encoded = expiring_collection().encode();
    for at in 0..encoded.len() {
        assert!(Record::decode(&encoded.slice(..at)).is_err());
        for byte in (0..18).chain([0x7f, 0x80, 0x84, 0xff]) {
            let mut bytes = encoded.to_vec();
            bytes[at] = byte;
            is_harmless(bytes);
        }
    }
}

#[test]
fn payloads_are_not_copied() {
    let bytes = some_record().encode();
    let decoded = Record::decode(&bytes).unwrap();
    let within = bytes.as_ptr_range();
    assert!(within.contains(&decoded.live()[0].payload.as_ptr()));
}

fn any_record() -> impl Strategy<Value = Record> {
    let counter = || prop_oneof![8 => 1..40u64, 1 => 1..=u64::MAX];
    let actor = || prop_oneof![0..3u128, any::<u128>()];
    // No value has one byte: see `NO_DATA`.
    let payload = prop::collection::vec(any::<u8>(), 0..12)
        .prop_map(Bytes::from)
        .prop_filter("one byte", |p: &Bytes| p.len() != 1);
    let end = || prop_oneof![3 => Just(None), 1 => (1..u64::MAX).prop_map(Some)];
    let change = prop::option::weighted(0.2, end());
    let value = (payload, end(), change).prop_map(|(payload, first, change)| {
        let mut expiry = match first {
            Some(_) if payload.is_empty() => {
                let first = ExpiryTime::new(first);
                Expiry::for_whole_value(first, first, 5)
            }
            first => Expiry::first(first),
        };
        if let Some(end) = change {
            expiry.change(end);
        }
        (payload, expiry)
    });
    let sibling =
        (actor(), counter(), counter(), value).prop_map(|(actor, a, b, (payload, expiry))| {
            Sibling {
                range: DotRange {
                    dot: dot(actor, a.max(b)),
                    after: a.min(b) - 1,
                },
                payload,
                expiry,
            }
        });
    let interval = (actor(), counter(), 0..3u64);
    (
        prop_oneof![
            2 => prop::collection::vec(sibling.clone(), 0..6),
            1 => prop::collection::vec(sibling, 16..40),
        ],
        prop::collection::vec(interval, 0..10),
        any::<bool>(),
    )
        .prop_map(|(mut live, intervals, some_end)| {
            // Copies of a value are either all expiry times, or none is.
            live.sort_by_key(|s| s.range.dot);
            live.dedup_by_key(|s| s.range.dot);
            if !some_end {
                live.iter_mut().for_each(|s| s.expiry = Expiry::default());
            }
            let mut tombstones = DotSet::new();
            for (actor, first, more) in intervals {
                tombstones.insert_interval(Actor(actor), first, first.saturating_add(more));
            }
            Record::from_parts(live, tombstones)
        })
}

/// The ways in which a faulty disk or network corrupts bytes.
#[derive(Clone, Debug)]
enum Corruption {
    Flip { at: usize, bits: u8 },
    Cut { at: usize },
    Insert { at: usize, byte: u8 },
    Remove { at: usize },
    Double { at: usize, len: usize },
}

fn corruption() -> impl Strategy<Value = Corruption> {
    let at = any::<usize>;
    prop_oneof![
        4 => (at(), 1..=255u8).prop_map(|(at, bits)| Corruption::Flip { at, bits }),
        1 => at().prop_map(|at| Corruption::Cut { at }),
        2 => (at(), any::<u8>()).prop_map(|(at, byte)| Corruption::Insert { at, byte }),
        2 => at().prop_map(|at| Corruption::Remove { at }),
        1 => (at(), 1..40usize).prop_map(|(at, len)| Corruption::Double { at, len }),
    ]
}

fn corrupt(bytes: &mut Vec<u8>, corruption: &Corruption) {
    if bytes.is_empty() {
        return;
    }
    let len = bytes.len();
    match *corruption {
        Corruption::Flip { at, bits } => bytes[at % len] ^= bits,
        Corruption::Cut { at } => bytes.truncate(at % len),
        Corruption::Insert { at, byte } => bytes.insert(at % len, byte),
        Corruption::Remove { at } => drop(bytes.remove(at % len)),
        Corruption::Double { at, len: more } => {
            let from = at % len;
            let piece = bytes[from..len.min(from + more)].to_vec();
            bytes.splice(from..from, piece);
        }
    }
}

/// Decoding is safe for any input. If the bytes are a record, they are its only encoding.
fn is_harmless(bytes: Vec<u8>) {
    if let Ok(intervals) = IntervalSet::decode(&bytes) {
        assert_eq!(intervals.encode(), bytes);
    }
    let digest = Record::decode_digest(&bytes, 0);
    let bytes = Bytes::from(bytes);
    if let Ok(record) = Record::decode(&bytes) {
        assert_eq!(record.encode(), bytes);
        assert_eq!(digest, Ok(record.digest()));
    }
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(4_000))]

    #[test]
    fn any_bytes_are_harmless(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        is_harmless(bytes);
    }

    #[test]
    fn small_numbers_are_harmless(mut bytes in prop::collection::vec(0..4u8, 0..80)) {
        // Mostly zeros and ones, because these pass the checks of the counts and reach the rest of
        // the decoder.
        if let Some(format) = bytes.first_mut() {
            *format = 1 + *format % 2;
        }
        is_harmless(bytes);
    }

    #[test]
    #[ignore = "slow"]
    fn corrupt_records_are_harmless(
        record in any_record(),
        corruptions in prop::collection::vec(corruption(), 1..4),
    ) {
        let mut bytes = record.encode().to_vec();
        corruptions.iter().for_each(|corruption| corrupt(&mut bytes, corruption));
        is_harmless(bytes);
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn records_round_trip(record in any_record()) {
        let bytes = record.encode();
        prop_assert_eq!(&Record::decode(&bytes).unwrap(), &record);
        prop_assert_eq!(Record::decode_digest(&bytes, 0).unwrap(), record.digest());
        prop_assert_eq!(record.tombstones().encoded_len(), record.tombstones().encode().len());
    }

    #[test]
    fn truncating_and_encoding_commute(record in any_record(), len in 2..6_usize) {
        let mut truncated = record.clone();
        for sibling in record.live() {
            truncated = truncated.truncated(sibling.range.dot, len);
        }
        let expected = [&b"prefix"[..], &truncated.encode()].concat();
        prop_assert_eq!(record.encode_truncated(b"prefix", len), expected);
    }

    #[test]
    fn the_head_of_a_record_shows_expired_values(record in any_record(), at in 1..=u64::MAX) {
        let bytes = record.encode();
        let mut shown = record.clone();
        shown.hide_expired(at);
        prop_assert_eq!(Record::decode_digest(&bytes, at).unwrap(), shown.digest());
        let live = record.live().iter().map(|s| s.range.dot);
        let hidden = live.filter(|dot| shown.find(*dot).is_none());
        prop_assert!(record.expired(at).map(|s| s.dot).eq(hidden));
        let expiries: Vec<u64> = record.live().iter().filter_map(|s| s.expiry.at_ms()).collect();
        prop_assert_eq!(Record::decode_expiry_times(&bytes).unwrap(), expiries);
    }

    #[test]
    fn equal_records_have_equal_bytes(a in any_record(), b in any_record()) {
        prop_assert_eq!(a == b, a.encode() == b.encode());
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn bytes(hex: &str) -> Bytes {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}
