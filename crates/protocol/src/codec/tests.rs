use std::collections::BTreeMap;

use super::decode::DEPTH_MAX;
use super::*;

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum VariantShape {
    Unit,
    Newtype(Option<i64>),
    Tuple(u8, String),
    Struct { float: f32, list: Vec<i32> },
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct AllTypes {
    forms: Vec<VariantShape>,
    numbers: (i8, i16, u16, u32, u64, u128, f64),
    map: BTreeMap<String, Bytes>,
    character: char,
    nothing: (),
    flag: bool,
}

/// Covers the serde types that no message uses yet. The message tests compare the encoding of the
/// others.
#[test]
fn encoding_matches_rmp_serde() {
    let value = AllTypes {
        forms: (0..63)
            .map(|exponent| VariantShape::Newtype(Some(i64::pow(-2, exponent))))
            .chain([
                VariantShape::Unit,
                VariantShape::Newtype(None),
                VariantShape::Tuple(200, "text".to_owned()),
                VariantShape::Struct {
                    float: 1.5,
                    list: vec![-1, 128, 40_000],
                },
            ])
            .collect(),
        numbers: (-33, -129, 256, 65_536, 1 << 32, u128::MAX, 0.1),
        map: BTreeMap::from([("k".repeat(40), Bytes::from(vec![7; 300]))]),
        character: '\u{1F980}',
        nothing: (),
        flag: true,
    };
    let expected = rmp_serde::to_vec(&value).unwrap();
    assert_eq!(to_bytes(&value), expected);
    assert_eq!(from_bytes(&expected), Ok(value));
    for end in 0..expected.len() {
        assert!(from_bytes::<AllTypes>(&expected[..end]).is_err());
    }
}

#[test]
fn integers_out_of_range_and_surplus_input_are_rejected() {
    assert!(from_bytes::<u8>(&to_bytes(&256)).is_err());
    assert!(from_bytes::<u64>(&to_bytes(&-1)).is_err());
    assert!(from_bytes::<i64>(&to_bytes(&u64::MAX)).is_err());
    assert!(from_bytes::<(u8, u8)>(&to_bytes(&(1, 2, 3))).is_err());
    assert_eq!(from_bytes::<u8>(&[1, 2]), Err("trailing bytes".to_owned()));
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct OldSchema {
    a: Option<u8>,
    b: OldVariant,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum OldVariant {
    One { a: u8 },
}

type Added = BTreeMap<String, (i64, f64, Option<bool>)>;

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct NewSchema {
    a: Option<u8>,
    b: NewVariant,
    #[serde(skip_serializing_if = "Option::is_none")]
    c: Option<Vec<String>>,
    d: Option<Added>,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum NewVariant {
    One { a: u8, b: Option<String> },
}

fn old() -> OldSchema {
    OldSchema {
        a: None,
        b: OldVariant::One { a: 1 },
    }
}

fn new(b: Option<String>, c: Option<Vec<String>>, d: Option<Added>) -> NewSchema {
    NewSchema {
        a: None,
        b: NewVariant::One { a: 1, b },
        c,
        d,
    }
}

#[test]
#[ignore = "slow"]
fn fields_of_later_versions_are_skipped() {
    for entries in [0, 1, 15, 16, 300] {
        let text = "k".repeat(entries);
        let map: Added = (0..entries)
            .map(|i| (text[i..].to_owned(), (i as i64 * -1_000, 0.5, Some(true))))
            .collect();
        for c in [None, Some(vec![text.clone(); entries])] {
            let new = new(Some(text.clone()), c, Some(map.clone()));
            let bytes = to_bytes(&new);
            assert_eq!(from_bytes::<NewSchema>(&bytes).unwrap(), new);
            assert_eq!(from_bytes::<OldSchema>(&bytes).unwrap(), old());
            for end in 0..bytes.len() {
                assert!(
                    from_bytes::<OldSchema>(&bytes[..end]).is_err(),
                    "{end} bytes"
                );
            }
        }
    }
}

#[test]
fn an_unused_new_field_does_not_change_the_encoding() {
    let bytes = to_bytes(&old());
    assert_eq!(to_bytes(&new(None, None, None)), bytes);
    assert_eq!(
        from_bytes::<NewSchema>(&bytes).unwrap(),
        new(None, None, None)
    );
}

#[test]
fn a_missing_required_field_is_rejected() {
    #[derive(Deserialize, Debug)]
    #[expect(dead_code, reason = "it cannot be read")]
    struct ExtendedSchema {
        a: Option<u8>,
        b: OldVariant,
        c: u8,
    }
    let error = from_bytes::<ExtendedSchema>(&to_bytes(&old())).unwrap_err();
    assert!(error.contains("invalid length 2"), "{error}");
}

#[test]
fn a_deeply_nested_unknown_field_is_rejected() {
    let mut bytes = to_bytes(&old()).to_vec();
    bytes[0] += 1;
    let nested = |depth| [&bytes[..], &[0x91].repeat(depth), &[0]].concat();
    assert_eq!(from_bytes(&nested(DEPTH_MAX / 2)), Ok(old()));
    assert!(from_bytes::<OldSchema>(&nested(100_000)).is_err());
}

/// A byte string that is decoded as a list would bypass the limit on values per request, because it
/// counts as one value however long it is.
#[test]
fn a_byte_string_is_not_a_list() {
    let bytes = to_bytes(&Bytes::from_static(&[1, 2, 3]));
    assert!(from_bytes::<Vec<u64>>(&bytes).is_err());
    let variant = to_bytes(&BTreeMap::from([("One", Bytes::from_static(&[1, 2, 3]))]));
    assert!(from_bytes::<OldVariant>(&variant).is_err());
}

/// Quoting the string in the error message would expand each of its bytes to a six-byte escape.
#[test]
fn an_unexpected_text_is_not_quoted() {
    let text = to_bytes(&"\x7f".repeat(1_000));
    for error in [
        from_bytes::<OldSchema>(&text).unwrap_err(),
        from_bytes::<Vec<u64>>(&text).unwrap_err(),
        from_bytes::<(u8, u8)>(&text).unwrap_err(),
        from_bytes::<Added>(&text).unwrap_err(),
        from_bytes::<Option<bool>>(&text).unwrap_err(),
        from_bytes::<u128>(&text).unwrap_err(),
        from_bytes::<()>(&text).unwrap_err(),
        from_bytes::<u64>(&text).unwrap_err(),
    ] {
        assert!(error.len() < 100, "{error}");
    }
}
