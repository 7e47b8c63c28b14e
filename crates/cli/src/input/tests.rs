//! Files as people save them, from their bytes to keys and values.

use std::collections::BTreeMap;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;

use super::*;
use crate::ndjson::RecordPayload;

fn read_bytes(bytes: &[u8], schema: &Schema) -> Vec<String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    let mut batches = read(&InputFile::open(Some(file.path())).unwrap(), schema);
    let mut found = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    loop {
        match runtime.block_on(batches.next()) {
            Ok(Some(items)) => found.extend(items.into_iter().map(describe)),
            Ok(None) => return found,
            Err(reason) => found.push(format!("error: {reason}")),
        }
    }
}

fn describe(item: Item) -> String {
    match item.entry.map(|entry| (entry.key, entry.content)) {
        Ok((key, RecordPayload::Values(values))) => {
            format!("{key} = {}", str::from_utf8(&values[0].value.data).unwrap())
        }
        Ok(_) => "other".to_owned(),
        Err(reason) => format!("{}: {reason}", item.position),
    }
}

fn records(bytes: impl AsRef<[u8]>, key: &str) -> Vec<String> {
    let schema = RecordSchema {
        bucket: "b".to_owned(),
        key: key.parse().unwrap(),
        format: None,
        value_bytes_max: 10_000,
    };
    read_bytes(bytes.as_ref(), &Schema::Records(schema))
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns the same text as different tools save it.
fn variants(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let (first, second) = text.as_bytes().split_at(text.len() / 2);
    vec![
        text.into(),
        text.trim_end().into(),
        format!("\n\n{}", text.replace('\n', "\n \n")).into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        gzip(marked.as_bytes()),
        [gzip(first), gzip(second)].concat(),
        marked.into(),
    ]
}

#[test]
fn all_formats_and_encodings_give_the_same_keys() {
    let rows = [r#"{"id":"007","name":"Zoë"}"#, r#"{"id":"2","name":"a b"}"#];
    let expected = [format!("u/007 = {}", rows[0]), format!("u/2 = {}", rows[1])];
    let item = |id, name| format!(r#"{{"Item":{{"id":{{"S":"{id}"}},"name":{{"S":"{name}"}}}}}}"#);
    for text in [
        "id,name\n007,Zoë\n2,a b\n",
        "id\tname\n007\tZoë\n2\ta b\n",
        "\"id\";\"name\"\n\"007\";Zoë\n;\n2;\"a b\"\n",
        "ID\nid;name\n007;Zoë\n2;a b\n",
        "sep=|\nid|name\n007|Zoë\n2|a b\n",
        "Users, by id;;\n;;\nid ; name;\n007;Zoë;\n2;a b;\n;;\n",
        &format!("{}\n{}\n", rows[0], rows[1]),
        &format!("[\n  {},\n  {}\n]\n", rows[0], rows[1]),
        &format!("{}\n{}\n", item("007", "Zoë"), item("2", "a b")),
    ] {
        for bytes in variants(text) {
            assert_eq!(records(&bytes, "u/{ID}"), expected, "{text:?} {bytes:?}");
        }
    }
    assert_eq!(records("id,name\r007,Zoë\r2,a b\r", "u/{id}"), expected);
}

#[test]
fn an_export_is_read_in_all_encodings() {
    let text = "{\"bucket\":\"b\",\"properties\":{}}\n{\"key\":\"é\",\"value\":\"v\"}\n";
    for bytes in variants(text) {
        let found = read_bytes(&bytes, &Schema::Export(Some("b".to_owned())));
        assert_eq!(found, ["other", "é = v"]);
    }
}

#[test]
fn invalid_bucket_properties_end_the_input() {
    let text = "x{\"bucket\":\"b\",\"properties\":{}}\n{\"bucket\":\"b\",\"key\":\"k\"}\n";
    let found = read_bytes(text.as_bytes(), &Schema::Export(None));
    assert!(
        matches!(&found[..], [it] if it.starts_with("error: line 1")),
        "{found:?}"
    );
}

#[test]
fn a_value_may_mention_properties() {
    let text = r#"{"bucket":"b","key":"k","value":{"properties":{}}}"#;
    let found = read_bytes(text.as_bytes(), &Schema::Export(None));
    assert!(found[0].starts_with("line 1: invalid"), "{found:?}");
}

#[test]
fn numbers_keep_all_their_digits() {
    let plain = r#"{"id":12345678901234567890123,"price":9.90,"x":1E+2}"#;
    let expected = [format!("12345678901234567890123 = {plain}")];
    assert_eq!(records(plain, "{id}"), expected);
    assert_eq!(records(format!("[{plain}]"), "{id}"), expected);
}

#[test]
fn all_dynamodb_types_become_plain_json() {
    let item = r#"{"Item":{"id":{"N":"12345678901234567890.50"},"b":{"B":"AP8="},
        "bs":{"BS":["AA=="]},"l":{"L":[{"NULL":true},{"BOOL":false}]},
        "m":{"M":{"ns":{"NS":["1","-2.0"]}}},"ss":{"SS":["a"]}}}"#;
    let expected = concat!(
        r#"{12345678901234567890.50} = {"b":"AP8=","bs":["AA=="],"id":12345678901234567890.50,"#,
        r#""l":[null,false],"m":{"ns":[1,-2.0]},"ss":["a"]}"#
    );
    assert_eq!(records(item.replace('\n', ""), "{{{id}}}"), [expected]);
}

#[test]
fn problems_name_their_place_and_cause() {
    let long = "x".repeat(30_000);
    for (text, expected) in [
        (
            "id,a\r\n1,\"x\r\ny\"\r\n\r\n1,z\r\n",
            "line 5: duplicate key '1', first in line 2",
        ),
        ("id,a\n1,x,y\n", "line 2: 3 cells, but the header has 2"),
        ("id,a\n,x\n", "line 2: key field 'id' is empty"),
        (
            "a,id\nx, 1\n",
            "line 2: key field 'id' begins or ends with whitespace",
        ),
        ("id,a\n1,x\nid,a\n", "line 3: the header is repeated"),
        (
            "id,a\n1,x\n\u{feff}ID,a\n",
            "line 3: the header is repeated",
        ),
        (
            "id,a\n1,\"x\n2,y\n3,\"z\"\n",
            "error: line 2: misplaced quote in column 2",
        ),
        ("key,a\n1,x\n2,id\n3,y\n", "header not found"),
        (
            "id,a,b\n1, \"x,y\"\n",
            "line 2: misplaced quote in column 2",
        ),
        (",id\n0,1\n", "line 2: column 1 has no name"),
        (
            "id,a\n1,x\n2,\"y\n3,z\n",
            "error: unclosed quote in the row after line 2",
        ),
        ("id,a,a\n", "error: duplicate column 'a'"),
        (
            "key;a\n1;x\n",
            "header not found: key field 'id' not found among 'key', 'a'",
        ),
        ("ID,Id\n1,2\n", "key field 'id' is ambiguous"),
        ("", "error: the input is empty"),
        (
            "{\"id\":1}\n{\"id\":null}",
            "line 2: key field 'id' is not a string or a number",
        ),
        ("{\"id\":1}\n{\"id\":2", "line 2: EOF while parsing"),
        (
            "{\n\"id\":1\n}",
            "error: line 1: record spans several lines",
        ),
        (
            "[{\"id\":1},{\"id\":1}]",
            "record 2: duplicate key '1', first in record 1",
        ),
        ("[{\"id\":1},2]", "record 2: invalid type: integer"),
        ("[{\"id\":1},\n{\"id\":2}", "error: invalid JSON array: EOF"),
        (
            &format!("id,a\n1,{long}\n"),
            "record too large (limit 20000 bytes) in line 2",
        ),
        (
            &format!("id,a\n1,{}\n", &long[..10_000]),
            "line 2: value too large",
        ),
        (&format!("[{{\"id\":\"{long}\"}}]"), "record too large"),
        (&format!("{{\"id\":\"{long}\"}}"), "error: line 1 too long"),
    ] {
        let found = records(text, "{id}");
        assert!(
            found.last().unwrap().contains(expected),
            "{expected}: {found:?}"
        );
    }
    let found = records(b"id,name\n1,Jos\xe9\n", "{id}");
    assert!(
        found[0].contains("invalid character in line 2"),
        "{found:?}"
    );
    let truncated = gzip(b"id\n1\n2\n");
    let found = records(&truncated[..truncated.len() - 4], "{id}");
    assert!(found[0].starts_with("error: "), "{found:?}");
}

#[test]
fn invalid_templates_are_rejected() {
    for text in ["id", "{id", "id}", "{{id}}"] {
        assert!(text.parse::<KeyTemplate>().is_err(), "{text}");
    }
}

proptest! {
    #[test]
    fn any_cells_survive_csv(
        cells in prop::collection::vec("[a,;|\t\"\r\n é]{0,6}", 1..6),
        delimiter in prop::sample::select(&b",;\t|"[..]),
    ) {
        let mut writer = ::csv::WriterBuilder::new().delimiter(delimiter).from_writer(Vec::new());
        writer.write_record(["id", "text"]).unwrap();
        let mut expected = Vec::new();
        for (id, cell) in cells.iter().enumerate() {
            let id = id.to_string();
            writer.write_record([&id, cell]).unwrap();
            let json = serde_json::to_string(&BTreeMap::from([("id", &id), ("text", cell)]));
            expected.push(format!("{id} = {}", json.unwrap()));
        }
        prop_assert_eq!(records(writer.into_inner().unwrap(), "{id}"), expected);
    }

    #[test]
    fn no_input_panics(text in "(id,a\n|\\[|\\{\"id\":)[id1,;:\"{}\\[\\]\r\n\0 ]{0,30}") {
        let schema = RecordSchema {
            bucket: "b".to_owned(),
            key: "{id}".parse().unwrap(),
            format: None,
            value_bytes_max: 12,
        };
        let _ = schema.read(&mut text.as_bytes(), &mut |_| Ok(()));
    }
}
