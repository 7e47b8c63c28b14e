//! Rules for the source of this crate that the compiler cannot check.

use std::fs;
use std::path::Path;

/// Whether a line contains a type that MessagePack encodes as an array of numbers. Encoding a write
/// to a replica takes 2,200 ns instead of 70 ns if it contains a plain `Vec<u8>`. Use `Bytes`
/// instead, or `sixteen_bytes` for an array of sixteen.
fn is_slow(line: &str) -> bool {
    let code: String = line
        .split("//")
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let vector = ["Vec<u8>", "Box<[u8]>", "Arc<[u8]>", "VecDeque<u8>"]
        .iter()
        .any(|t| code.contains(t));
    // Look for array fields. Arrays in function signatures or with `serde(with)` are allowed.
    let array = code.contains("[u8;") && !code.contains("fn") && !code.contains("&[u8;");
    vector || (array && !code.contains("serde(with=") && !code.contains("->Result<[u8;"))
}

#[test]
fn byte_fields_of_messages_are_not_encoded_as_numbers() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = 0;
    let mut paths = vec![source.clone()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|file| file.unwrap().path()),
            );
            continue;
        }
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        files += 1;
        // These contain no messages.
        let without_messages = ["codec/mod.rs", "codec/encode.rs", "src/text.rs"];
        if without_messages.iter().any(|file| path.ends_with(file)) {
            continue;
        }
        // An attribute is on the line before its field.
        let source = fs::read_to_string(&path).unwrap();
        let mut attribute = "";
        for (number, line) in source.lines().enumerate() {
            let field = [attribute, line].concat();
            assert!(
                !is_slow(&field),
                "{}:{}: {line}",
                path.display(),
                number + 1
            );
            attribute = if line.trim().starts_with("#[") {
                line
            } else {
                ""
            };
        }
    }
    assert!(
        files > 2,
        "{} does not contain the source of this crate",
        source.display()
    );
}

#[test]
fn slow_field_types_are_recognised() {
    for slow in [
        "pub key: Vec<u8>,",
        "Record(Option<Vec< u8 >>),",
        "pub id: [u8; 16],",
        "x: Box<[u8]>,",
    ] {
        assert!(is_slow(slow), "{slow}");
    }
    for fine in [
        "pub key: Bytes,",
        "// not a Vec<u8>",
        "pub fn decode(frame: &[u8]) -> Result<Self, DecodeError> {",
        "Digest(#[serde(with = \"crate::ids::sixteen_bytes\")] [u8; 16]),",
        "pub siblings: Vec<LiveValue>,",
        "let mut id = [0; 16];",
    ] {
        assert!(!is_slow(fine), "{fine}");
    }
}
