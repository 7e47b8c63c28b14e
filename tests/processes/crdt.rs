//! Tests counters, sets, maps and last-writer-wins buckets on the command line.

use quorate_tests::Cluster;
use serde_json::json;

#[test]
fn crdts_are_changed_and_shown() {
    let cluster = Cluster::start(3);
    cluster.await_all();
    let cli = |arguments: &[&str]| cluster.cli(arguments);
    for kind in ["counter", "set", "map", "lww"] {
        let _ = cli(&["bucket", "create", kind, "--kind", kind]).expect(0);
    }

    let absent = cli(&["counter", "get", "counter", "k"]).expect(3);
    assert!(absent.text().is_empty());
    assert!(
        cli(&["counter", "add", "counter", "k"])
            .expect(0)
            .text()
            .is_empty()
    );
    let down = cli(&["counter", "add", "counter", "k", "-3", "--show"]).expect(0);
    assert_eq!(down.text(), "-2\n");
    // A second increment with the same operation id does not count.
    for _ in 0..2 {
        let named = [
            "counter", "add", "counter", "k", "10", "--op-id", "order 17",
        ];
        let _ = cli(&named).expect(0);
    }
    let shown = cli(&["counter", "get", "counter", "k", "-o", "json"])
        .expect(0)
        .json();
    assert_eq!(
        (&shown["type"], &shown["value"]),
        (&json!("counter"), &json!(8))
    );

    let take = ["counter", "add", "counter", "k", "-8", "--min", "0"];
    let _ = cli(&take).expect(0);
    let rejected = cli(&take).expect(4);
    assert!(
        rejected.stderr.contains("value is 0"),
        "{}",
        rejected.stderr
    );

    let _ = cli(&["set", "add", "set", "k", "b", "a"]).expect(0);
    let seen = cli(&["set", "get", "set", "k", "-o", "json"])
        .expect(0)
        .json();
    let context = seen["context"].as_str().expect("a context").to_owned();
    let _ = cli(&["set", "add", "set", "k", "x", "--op-id", "17"]).expect(2);
    let _ = cli(&["set", "add", "set", "k", "a", "c"]).expect(0);
    let _ = cli(&["set", "delete", "set", "k", "--context", &context]).expect(0);
    assert_eq!(cli(&["set", "get", "set", "k"]).expect(0).text(), "a\nc\n");
    let gone = cli(&["set", "remove", "set", "k", "a", "c", "--show"]).expect(0);
    assert!(gone.text().is_empty());
    let _ = cli(&["set", "get", "set", "k"]).expect(3);

    let fields = r#"{"name_register": "Ada", "tags_set": {"add": ["x"]}}"#;
    let _ = cli(&["map", "update", "map", "k", fields]).expect(0);
    let left = cli(&["map", "remove", "map", "k", "tags_set", "--show"]).expect(0);
    assert_eq!(left.text(), "{\"name_register\":\"Ada\"}\n");
    for wrong in ["{", r#"{"name": "Ada"}"#, r#"{"n_counter": 1}"#] {
        let _ = cli(&["map", "update", "map", "k", wrong]).expect(2);
    }

    let _ = cli(&["put", "lww", "k", "one"]).expect(0);
    let _ = cli(&["put", "lww", "k", "other"]).expect(0);
    assert_eq!(cli(&["get", "lww", "k"]).expect(0).text(), "other");

    // Each kind of bucket accepts only its own commands.
    for wrong in [
        &["put", "counter", "k", "5"][..],
        &["counter", "add", "set", "k"],
        &["set", "add", "lww", "k", "a"],
    ] {
        let _ = cli(wrong).expect(1);
    }
}

/// An import sets each counter to the exported value. So it can be repeated.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn crdt_buckets_are_exported_and_imported() {
    let cluster = Cluster::start(3);
    let cli = |args: &[&str]| cluster.cli(args);
    let kinds = ["counter", "set", "map"];
    for name in kinds
        .map(|kind| [kind.to_owned(), format!("{kind}-copy")])
        .as_flattened()
    {
        let kind = name.split('-').next().expect("a word");
        let _ = cli(&["bucket", "create", name, "--kind", kind]).expect(0);
    }
    let _ = cli(&["bucket", "create", "values"]).expect(0);
    let _ = cli(&["counter", "add", "counter", "k", "42"]).expect(0);
    let _ = cli(&["counter", "add", "counter", "none", "0"]).expect(0);
    let _ = cli(&["set", "add", "set", "k", "b", "a"]).expect(0);
    let fields = "{\"name_register\": \"Ada\", \"hits_counter\": {\"increment\": 7}, \
        \"in_map\": {\"update\": {\"tags_set\": {\"add\": [\"x\"]}, \"on_flag\": true}}}";
    let _ = cli(&["map", "update", "map", "k", fields]).expect(0);
    // An import removes values that the export does not contain.
    let _ = cli(&["counter", "add", "counter-copy", "k", "50"]).expect(0);
    let _ = cli(&["set", "add", "set-copy", "k", "a", "old"]).expect(0);
    let old = r#"{"old_set": {"add": ["x"]}, "hits_counter": {"increment": 9}}"#;
    let _ = cli(&["map", "update", "map-copy", "k", old]).expect(0);
    for kind in kinds {
        let exported = cli(&["export", kind]).expect(0).text().to_owned();
        let copy = format!("{kind}-copy");
        let path = cluster.dir().join(kind);
        std::fs::write(&path, &exported).expect("a file");
        let path = path.to_str().expect("a path in UTF-8");
        let import = || {
            cli(&[
                "import",
                "--overwrite",
                path,
                "--bucket",
                &copy,
                "-o",
                "json",
            ])
            .expect(0)
            .json()
        };
        // The first line has the properties of the bucket.
        let keys = exported.lines().count() - 1;
        assert_eq!(import()["stored"], keys, "{exported}");
        let copied = cli(&["export", &copy]).expect(0).text().to_owned();
        assert_eq!(copied.replace("-copy", ""), exported);
        assert_eq!(import()["unchanged"], keys);
        let _ = cli(&["import", "--overwrite", path, "--bucket", "values"]).expect(1);
        let _ = cli(&[
            "import",
            "--overwrite",
            path,
            "--bucket",
            &copy,
            "--w",
            "all",
        ])
        .expect(0);
        let rejected =
            cli(&["import", "--overwrite", path, "--bucket", &copy, "--w", "1"]).expect(1);
        assert!(rejected.stderr.contains("--w quorum"), "{rejected:?}");
    }
}
