//! Tests listing, export and import with real processes: with a killed node, after interruptions,
//! and without loss of information.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_tests::release::canonical;
use quorate_tests::{Cluster, CommandOutput, START_MAX, http, quorate, run, wait_until};

/// Lines with all features that a value can have.
fn all_sorts() -> String {
    let mut lines = String::new();
    for line in [
        "{\"bucket\":\"b\",\"key\":\"a/text\",\"value\":\"grüße\\n\\\"zwei\\\"\",\
         \"content_type\":\"text/plain\",\"meta\":{\"z\":\"1\",\"by\":\"me\"}}",
        "{\"bucket\":\"b\",\"key\":\"bytes\",\"value_base64\":\"/wD+\",\
         \"meta\":[[\"twice\",\"1\"],[\"twice\",\"2\"]]}",
        r#"{"bucket":"b","key":"empty","value":""}"#,
        "{\"bucket\":\"b\",\"key\":\"several\",\"siblings\":[\
         {\"value\":\"one\",\"content_type\":\"text/plain\"},\
         {\"value\":\"two\"},{\"value_base64\":\"AA==\",\"meta\":{\"n\":\"3\"}}]}",
        r#"{"bucket":"b","key":"ü\n","value":"the key has a line break"}"#,
    ] {
        lines.push_str(line);
        lines.push('\n');
    }
    lines
}

fn file(cluster: &Cluster, name: &str, content: &str) -> PathBuf {
    let path = cluster.dir().join(name);
    fs::write(&path, content).expect("a file");
    path
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

fn many(bucket: &str, count: usize) -> String {
    let line =
        |i| format!("{{\"bucket\":\"{bucket}\",\"key\":\"{i:06}\",\"value\":\"value {i}\"}}\n");
    (0..count).map(line).collect()
}

#[test]
fn an_export_can_be_imported_unchanged() {
    let mut cluster = Cluster::start(3);
    let lines = file(&cluster, "lines", &all_sorts());
    let import = |cluster: &Cluster, arguments: &[&str]| -> CommandOutput {
        let all: Vec<&str> = ["import", "-o", "json"]
            .iter()
            .chain(arguments)
            .copied()
            .collect();
        cluster.cli(&all)
    };
    let first = import(&cluster, &[text(&lines)]).expect(0).json();
    assert_eq!(
        (&first["stored"], &first["unchanged"]),
        (&5.into(), &0.into())
    );
    let again = import(&cluster, &["--overwrite", text(&lines)])
        .expect(0)
        .json();
    assert_eq!(
        (&again["stored"], &again["unchanged"]),
        (&0.into(), &5.into())
    );

    let out = cluster.dir().join("out");
    let done = cluster
        .ok(&["export", "b", "--file", text(&out), "-o", "json"])
        .json();
    assert_eq!(
        (&done["keys"], &done["with_siblings"]),
        (&5.into(), &1.into())
    );
    let exported = fs::read(&out).expect("it is there");
    assert_eq!(canonical(&exported), canonical(all_sorts().as_bytes()));
    // An export does not overwrite an existing file.
    let rejected = cluster
        .cli(&["export", "b", "--file", text(&out)])
        .expect(1);
    assert!(rejected.stderr.contains("already exists"), "{rejected:?}");

    // Import into another bucket from standard input, and export that bucket, while one node is
    // down.
    cluster.kill_node(2);
    let mut piped = cluster.command(&["import", "--bucket", "copy", "-"]);
    let mut piped = piped
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("it starts");
    let mut stdin = piped.stdin.take().expect("a pipe");
    stdin.write_all(&exported).expect("it reads");
    drop(stdin);
    assert!(piped.wait().expect("it ends").success());
    let copied = cluster.ok(&["export", "copy"]);
    let mut expected = canonical(&exported);
    for line in &mut expected {
        line["bucket"] = "copy".into();
    }
    assert_eq!(canonical(&copied.stdout), expected);

    // An import replaces all other values of a key.
    cluster.ok(&["put", "b", "empty", "more"]);
    let repeated = import(&cluster, &["--overwrite", text(&lines)])
        .expect(0)
        .json();
    assert_eq!(
        (&repeated["stored"], &repeated["unchanged"]),
        (&1.into(), &4.into())
    );
    assert_eq!(cluster.ok(&["get", "b", "empty"]).stdout, b"");
}

/// The nodes accept the first sibling of the line and reject the second. So the old value must
/// stay.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_skipped_line_removes_nothing() {
    let cluster = Cluster::start(3);
    cluster.ok(&["put", "b", "k", "old"]);
    let large = "v".repeat(9 << 20);
    let line = format!(
        r#"{{"bucket":"b","key":"k","siblings":[{{"value":"new"}},{{"value":"{large}"}}]}}"#
    );
    let lines = file(&cluster, "lines", &line);
    let arguments = [
        "import",
        "--overwrite",
        "--skip-invalid",
        text(&lines),
        "-o",
        "json",
    ];
    let done = cluster.cli(&arguments).expect(1).json();
    assert_eq!((&done["stored"], &done["invalid"]), (&0.into(), &1.into()));
    let exported = cluster.ok(&["export", "b"]);
    assert!(exported.text().contains("\"old\""), "{exported:?}");
}

/// An import replaces all siblings of a key in one step, even if the bucket allows fewer siblings.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_import_restores_siblings_beyond_the_limit() {
    let cluster = Cluster::start(3);
    cluster.ok(&["bucket", "create", "b", "--max-siblings", "4"]);
    let put = |value: &str, context: Option<&str>| {
        let context = context.unwrap_or("none");
        let arguments = ["put", "b", "k", value, "--context", context];
        cluster.ok(&arguments);
    };
    let export = || cluster.ok(&["export", "b"]).stdout;
    for value in ["old-a", "old-b", "old-c"] {
        put(value, None);
    }
    let old = export();
    let held = cluster.ok(&["get", "b", "k", "-o", "json"]).json();
    put("new-a", held["context"].as_str());
    for value in ["new-b", "new-c"] {
        put(value, None);
    }
    let file = file(&cluster, "old", std::str::from_utf8(&old).expect("text"));
    let stored = |arguments: &[&str]| {
        let all = [
            &["import", "--overwrite", "-o", "json", text(&file)],
            arguments,
        ]
        .concat();
        cluster.ok(&all).json()["stored"].clone()
    };
    assert_eq!(stored(&[]), 1);
    assert_eq!(canonical(&export()), canonical(&old));
    assert_eq!(stored(&[]), 0, "the key already has the exported values");

    // Merges can create more siblings than a node allows. An import restores them as well.
    let sibling = |i| serde_json::json!({"value": format!("{i}")});
    let siblings: Vec<_> = (0..192).map(sibling).collect();
    let merged = serde_json::json!({"bucket": "b", "key": "merged", "siblings": siblings});
    fs::write(&file, merged.to_string()).expect("a file");
    assert_eq!(stored(&[]), 1);
    let all = cluster.ok(&["get", "b", "merged", "-o", "json"]).json();
    assert_eq!(all["siblings"].as_array().map(Vec::len), Some(192));

    // In a last-writer-wins bucket, a key has only one value. So the import rejects the line and
    // changes nothing.
    cluster.ok(&["bucket", "create", "l", "--kind", "lww"]);
    cluster.ok(&["put", "l", "k", "before"]);
    fs::write(&file, &old).expect("a file");
    let import = [
        "import",
        "--overwrite",
        "--skip-invalid",
        "--bucket",
        "l",
        text(&file),
    ];
    assert!(
        cluster
            .cli(&import)
            .expect(1)
            .stderr
            .contains("all keys were skipped")
    );
    assert_eq!(cluster.ok(&["get", "l", "k"]).text(), "before");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_bucket_is_listed_while_a_node_is_down() {
    let mut cluster = Cluster::start(3);
    let lines = file(&cluster, "lines", &many("b", 3_000));
    cluster.ok(&["import", text(&lines)]);
    cluster.kill_node(3);
    let all: Vec<String> = (0..3_000).map(|i| format!("{i:06}")).collect();

    let listed = cluster.ok(&["list", "b"]);
    assert!(listed.text().lines().eq(&all));
    let some = cluster.ok(&[
        "list", "b", "--prefix", "001", "--after", "001497", "--limit", "4", "-o", "json",
    ]);
    let expected =
        "{\"key\":\"001498\"}\n{\"key\":\"001499\"}\n{\"key\":\"001500\"}\n{\"key\":\"001501\"}\n";
    assert_eq!(some.text(), expected);
    assert_eq!(cluster.ok(&["list", "none"]).text(), "");
    let rejected = cluster
        .cli(&["list", "b", "--r", "3", "--timeout", "300ms"])
        .expect(1);
    assert!(
        rejected.stderr.contains("3 replicas required"),
        "{rejected:?}"
    );
    let _ = cluster.cli(&["list", "b", "--limit", "0"]).expect(2);

    // The reader closes the pipe early. That is no error.
    let mut list = cluster.command(&["list", "b"]);
    let mut list = list
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut first = String::new();
    let mut stdout = BufReader::with_capacity(16, list.stdout.take().expect("a pipe"));
    stdout.read_line(&mut first).expect("a line");
    drop(stdout);
    assert_eq!(first, "000000\n");
    assert_eq!(list.wait().expect("it ends").code(), Some(0));

    // The same list over HTTP, from two nodes, page by page and as a stream.
    for node in [1, 2] {
        let url = format!("http://{}/v1/buckets/b/keys", cluster.address(node));
        let mut response = http()
            .get(&format!("{url}?limit=2&after=000007"))
            .call()
            .expect("a response");
        let page: serde_json::Value =
            serde_json::from_str(&response.body_mut().read_to_string().expect("text"))
                .expect("JSON");
        assert_eq!(
            page,
            serde_json::json!({"keys": ["000008", "000009"], "next": "000009"})
        );
        let lines = http()
            .get(&url)
            .header("accept", "application/x-ndjson")
            .call()
            .expect("a response");
        let mut body = String::new();
        lines
            .into_body()
            .into_reader()
            .read_to_string(&mut body)
            .expect("the whole body");
        assert_eq!(body.lines().count(), 3_000);
        assert!(body.ends_with("{\"key\":\"002999\"}\n"));
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_interrupted_import_is_run_again() {
    let cluster = Cluster::start(3);
    let lines = cluster.dir().join("lines");
    let import = |more: &[&str]| {
        let arguments = [&["import", "--overwrite", "-o", "json"], more].concat();
        cluster.ok(&arguments)
    };
    let counts = |done: &CommandOutput| {
        let counts = done.json();
        ["stored", "unchanged", "invalid"].map(|what| counts[what].as_u64().expect("a number"))
    };

    // An invalid line ends the import. All lines before it are stored.
    let bad = many("b", 1_000) + "{\"bucket\":\"b\",\"kye\":\"k\"}\n" + &many("c", 10);
    fs::write(&lines, &bad).expect("a file");
    let ended = cluster.cli(&["import", text(&lines)]).expect(1);
    let why = "line 1001: unknown field `kye`";
    assert!(ended.stderr.contains(why), "{ended:?}");
    assert!(ended.stderr.contains("rerun with --overwrite"), "{ended:?}");
    let skipped = import(&["--skip-invalid", text(&lines)]);
    assert_eq!(counts(&skipped), [10, 1_000, 1], "{skipped:?}");
    assert!(skipped.stderr.contains("skipped line 1001"), "{skipped:?}");

    // A value that the nodes reject also ends the import.
    let large = format!(
        "{{\"bucket\":\"b\",\"key\":\"z\",\"value\":\"{}\"}}\n",
        "v".repeat(9 << 20)
    );
    fs::write(&lines, many("b", 1_000) + &large + &many("d", 500)).expect("a file");
    let ended = cluster
        .cli(&["import", "--overwrite", text(&lines)])
        .expect(1);
    assert!(ended.stderr.contains("line 1001, key 'z'"), "{ended:?}");
    fs::write(&lines, many("b", 1_000) + &many("d", 500)).expect("a file");
    let again = import(&[text(&lines)]);
    // Some lines after the large value were already in progress when it was rejected, and were
    // stored.
    let [stored, unchanged, _] = counts(&again);
    assert_eq!(stored + unchanged, 1_500, "{again:?}");
    assert!((1_000..1_064).contains(&unchanged), "{again:?}");
}

/// An export contains the properties of its bucket, and an import creates the bucket with them.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_import_recreates_the_bucket_with_its_properties() {
    let cluster = Cluster::start(3);
    let create = ["bucket", "create", "tags", "--kind", "set", "--n", "2"];
    cluster.ok(&create);
    cluster.ok(&["set", "add", "tags", "k", "a"]);
    let show = || {
        let shown = cluster.ok(&["bucket", "show", "tags"]);
        shown.text().to_owned()
    };
    let before = show();
    let out = cluster.dir().join("out");
    let export = ["export", "tags", "--file", text(&out)];
    cluster.ok(&export);
    let drop = ["bucket", "drop", "tags", "--confirm", "tags"];
    cluster.ok(&drop);
    let imported = cluster.ok(&["import", text(&out)]);
    assert!(
        imported.stderr.contains("created bucket 'tags'"),
        "{imported:?}"
    );
    assert_eq!(show(), before);
    assert_eq!(cluster.ok(&["set", "get", "tags", "k"]).text(), "a\n");
    // The bucket exists now, and keeps its properties.
    cluster.ok(&["bucket", "update", "tags", "--r", "1"]);
    let again = cluster.ok(&["import", "--overwrite", text(&out)]);
    assert!(again.stderr.contains("different properties"), "{again:?}");

    let typo = cluster.dir().join("typo");
    let missing = cluster
        .cli(&["export", "tgas", "--file", text(&typo)])
        .expect(3);
    assert!(
        missing.stderr.contains("bucket not found: 'tgas'"),
        "{missing:?}"
    );
    assert!(!typo.exists());
}

/// The keys of a group are in the partition of their group, also after an import.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_bucket_with_groups_is_listed_exported_and_imported() {
    let cluster = Cluster::start(3);
    let create = ["bucket", "create", "orders", "--group-by", "/"];
    cluster.ok(&create);
    for key in ["ada/1", "ada/2", "ada/3", "eve/1"] {
        cluster.ok(&["put", "orders", key, "tea"]);
    }
    let last = || {
        let range = ["list", "orders", "--prefix", "ada/", "--values"];
        let last = [&range[..], &["--reverse", "--limit", "2"]].concat();
        cluster.ok(&last).text().to_owned()
    };
    assert_eq!(last(), "ada/3\ttea\nada/2\ttea\n");

    let out = cluster.dir().join("out");
    let export = ["export", "orders", "--file", text(&out)];
    cluster.ok(&export);
    let drop = ["bucket", "drop", "orders", "--confirm", "orders"];
    cluster.ok(&drop);
    cluster.ok(&["import", text(&out)]);
    assert_eq!(last(), "ada/3\ttea\nada/2\ttea\n");
    let tree = cluster.dir().join("tree");
    fs::create_dir_all(tree.join("ada")).expect("a directory");
    fs::write(tree.join("ada/3"), "tea").expect("a file");
    let verify = ["verify", "--dir", text(&tree), "orders"];
    cluster.ok(&verify);
    let shown = cluster.cli(&["bucket", "show", "orders", "-o", "json"]);
    assert_eq!(shown.expect(0).json()["group_by"], "/");
    let rejected = ["bucket", "update", "orders", "--group-by", "-"];
    let rejected = cluster.cli(&rejected).expect(1);
    assert!(rejected.stderr.contains("are fixed"), "{rejected:?}");
}

/// Only the first node has the put, and it is down while the others create the bucket.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_put_hidden_by_bucket_creation_is_reported_and_can_be_exported() {
    const NAME: &str = "quorate.superseded.0.b";
    let mut cluster = Cluster::start(3);
    cluster.kill_nodes(&[2, 3]);
    let url = format!("{}?w=1", cluster.url(1, "b", "k"));
    let is_stored = || {
        http()
            .put(&url)
            .send("raced")
            .is_ok_and(|put| put.status() == 204)
    };
    assert!(wait_until(START_MAX, is_stored));
    cluster.kill_node(1);
    cluster.start_node(2);
    cluster.start_node(3);
    let url = format!("{}/v1/buckets/b", cluster.origin(2));
    assert!(wait_until(START_MAX, || {
        let create = http().put(&url).content_type("application/json");
        create
            .send(r#"{"kind": "set"}"#)
            .is_ok_and(|response| response.status().is_success())
    }));
    cluster.start_node(1);
    cluster.await_all();

    let prints = |command: &[&str], text| cluster.cli(command).text().contains(text);
    assert!(wait_until(START_MAX, || prints(&["status"], NAME)));
    assert!(wait_until(START_MAX, || prints(&["export", NAME], "raced")));
    let out = cluster.dir().join("out");
    cluster.ok(&["export", NAME, "--r", "all", "--file", text(&out)]);
    cluster.ok(&["import", text(&out), "--bucket", "saved"]);
    assert!(prints(&["export", "saved"], "raced"));
    cluster.ok(&["bucket", "drop", NAME, "--confirm", NAME]);
    assert!(wait_until(START_MAX, || !prints(&["status"], NAME)));
}

/// One node cannot have two replicas, so it rejects `n=2`. The import takes over the kind.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_import_skips_bucket_properties_that_the_cluster_rejects() {
    let cluster = Cluster::start(1);
    let lines = "{\"bucket\":\"b\",\"properties\":{\"kind\":\"lww\",\"n\":2}}\n\
                 {\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\"}\n";
    let lines = file(&cluster, "lines", lines);
    let imported = cluster.ok(&["import", text(&lines)]);
    assert!(imported.stderr.contains("rejected: "), "{imported:?}");
    let shown = cluster.cli(&["bucket", "show", "b", "-o", "json"]);
    assert_eq!(shown.expect(0).json()["kind"], "lww");
    assert_eq!(cluster.ok(&["get", "b", "k"]).text(), "v");
}

/// A value that does not expire has no `expires` in an export. The `ttl` of its bucket, which the
/// import creates again, does not apply to it.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_import_keeps_permanent_values_in_a_bucket_with_a_ttl() {
    let cluster = Cluster::start(3);
    let create = ["bucket", "create", "b", "--ttl", "1h"];
    cluster.ok(&create);
    let siblings = r#"{"bucket":"b","key":"siblings","siblings":[{"value":"1"},{"value":"2"}]}"#;
    let lines = file(&cluster, "lines", siblings);
    cluster.ok(&["import", text(&lines)]);
    cluster.ok(&["put", "b", "one", "v", "--ttl", "none"]);
    let out = cluster.dir().join("out");
    cluster.ok(&["export", "b", "--file", text(&out)]);
    let drop = ["bucket", "drop", "b", "--confirm", "b"];
    cluster.ok(&drop);
    let import = || {
        let arguments = ["import", "--overwrite", text(&out), "-o", "json"];
        cluster.ok(&arguments).json()["stored"].clone()
    };
    assert_eq!(import(), 2);
    for key in ["one", "siblings"] {
        let got = http()
            .get(cluster.url(1, "b", key))
            .call()
            .expect("a response");
        assert!(got.status().as_u16() <= 300, "{got:?}");
        assert!(got.headers().get("quorate-expires").is_none(), "{got:?}");
    }
    let exported = cluster.ok(&["export", "b"]);
    let before = fs::read(&out).expect("it is there");
    assert_eq!(canonical(&exported.stdout), canonical(&before));
    assert_eq!(import(), 0, "the keys already have these values");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn two_imports_at_the_same_time_store_everything_once() {
    const KEYS: i64 = 200;
    let cluster = Cluster::start(3);
    cluster.ok(&["bucket", "create", "hits", "--kind", "counter"]);
    let line = |i| {
        format!("{{\"bucket\":\"hits\",\"key\":\"{i:03}\",\"type\":\"counter\",\"value\":{i}}}\n")
    };
    let lines: String = (1..=KEYS).map(line).collect();
    let plain = many("plain", 200);
    let file = file(&cluster, "lines", &(lines.clone() + &plain));
    let import_twice = || {
        let import = || {
            let mut import = cluster.command(&["import", "--overwrite", text(&file)]);
            import.stdout(Stdio::null()).spawn().expect("it starts")
        };
        for mut import in [import(), import()] {
            assert!(import.wait().expect("it ends").success());
        }
        let output = cluster.ok(&["export", "hits"]);
        let (_, exported) = output.text().split_once('\n').expect("properties");
        assert_eq!(exported, lines);
        assert_eq!(cluster.ok(&["export", "plain"]).text(), plain);
    };
    import_twice();
    // The counters remember the first imports, but the keys were deleted since.
    for i in 1..=3 {
        let key = format!("{i:03}");
        cluster.ok(&["counter", "delete", "hits", &key]);
    }
    import_twice();
}

/// The output goes to a file that cannot grow beyond some size. A listing suggests `--after`, which
/// continues with the first key that is missing there. An export has to be repeated.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn no_key_is_skipped_after_a_full_disk() {
    let cluster = Cluster::start(3);
    let lines = file(&cluster, "lines", &many("b", 20_000));
    cluster.ok(&["import", text(&lines)]);
    let out = cluster.dir().join("out");
    let fails = |command: &str| {
        // The limit is in units of 512 bytes.
        let limited = format!("trap '' XFSZ; ulimit -f 200; exec \"$0\" {command} b > \"$1\"");
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &limited]).arg(quorate()).arg(&out);
        let ended = run(shell.env("QUORATE_CONFIG", cluster.client_config()));
        ended.expect(1).stderr
    };
    let why = fails("export");
    assert!(why.contains("incomplete"), "{why}");

    let whole = cluster.ok(&["list", "b"]).text().to_owned();
    let why = fails("list");
    let (_, after) = why.split_once("--after ").expect("an advice");
    let (last, _) = after.split_once('\n').expect("a key");
    let written = fs::read_to_string(&out).expect("it is there");
    // The output may have more after this key, which has to be removed.
    let end = written.find(last).expect("the key was written");
    let end = end + written[end..].find('\n').expect("its line is complete") + 1;
    let rest = cluster.ok(&["list", "b", "--after", last]);
    assert_eq!(written[..end].to_owned() + rest.text(), whole);
}

/// Keys cannot control the terminal of an operator, and cannot look like other keys.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn each_key_is_one_line_without_control_characters() {
    let cluster = Cluster::start(3);
    for key in ["a\x1b[2J", "b\nfake", "c d"] {
        cluster.ok(&["put", "b", key, "v"]);
    }
    let listed = cluster.ok(&["list", "b"]);
    assert_eq!(listed.text(), "\"a\\u001b[2J\"\n\"b\\nfake\"\nc d\n");
    let missing = cluster.cli(&["get", "b", "\x1b[2J"]).expect(3);
    assert!(missing.stderr.contains("\\u001b[2J"), "{missing:?}");
}
