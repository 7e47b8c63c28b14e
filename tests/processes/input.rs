//! Files, names and arguments as people really have them.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::{Command, Stdio};

use quorate_tests::{Cluster, START_MAX, quorate, run as run_command, wait_until};

use crate::common::{assert_says, run};

fn file(cluster: &Cluster, name: &str, content: &str) -> String {
    let path = cluster.dir().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

#[test]
fn records_are_checked_before_the_first_write() {
    let cluster = Cluster::start(1);
    run(&cluster, 0, "bucket create users --ttl 1h");
    let rows = "Tenant;ID;Name\r\nacme;007;Zoë\r\nacme;2;Bob\r\nacme;007;Eve\r\n";
    let csv = file(&cluster, "users.csv", rows);
    assert_says(
        &run(&cluster, 1, &format!("import {csv}")),
        "pass --bucket and --key",
    );

    let import = format!("import {csv} --bucket users --key {{tenant}}/{{id}}");
    let duplicate = "line 4: duplicate key 'acme/007', first in line 2";
    let checked = run(&cluster, 1, &format!("{import} --check"));
    assert_says(&checked, duplicate);
    assert_says(&checked, "key 'acme/2': {");
    assert_says(&run(&cluster, 1, &import), duplicate);
    assert_eq!(cluster.ok(&["list", "users"]).text(), "");

    assert_says(
        &run(&cluster, 0, &format!("{import} --skip-invalid")),
        "2 stored",
    );
    let expected = r#"{"Tenant":"acme","ID":"007","Name":"Zoë"}"#;
    assert_eq!(cluster.ok(&["get", "users", "acme/007"]).text(), expected);
    let exported = run(&cluster, 0, "export users");
    assert_says(&exported, r#""content_type":"application/json","expires":"#);
    let again = run(
        &cluster,
        0,
        &format!("{import} --skip-invalid --overwrite --value-bytes-max 99"),
    );
    assert_says(&again, "2 unchanged");
}

#[test]
fn pipes_are_imported_without_delay() {
    let cluster = Cluster::start(1);
    let start = |arguments: &[&str], text: &str| {
        let mut import = cluster.command(arguments);
        let import = import.stdin(Stdio::piped()).spawn().unwrap();
        write!(import.stdin.as_ref().unwrap(), "{text}").unwrap();
        import
    };
    let line = "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\"}\n\n";
    let mut open = start(&["import"], line);
    assert!(wait_until(START_MAX, || cluster
        .cli(&["get", "b", "k"])
        .stdout
        == b"v"));
    assert!(open.wait().unwrap().success());

    let mut records = start(
        &["import", "--bucket", "c", "--key", "{id}"],
        "[{\"id\":1.50}]",
    );
    assert!(records.wait().unwrap().success());
    assert_eq!(cluster.ok(&["get", "c", "1.50"]).text(), "{\"id\":1.50}");
}

#[test]
fn the_properties_of_a_bucket_are_never_skipped() {
    let cluster = Cluster::start(1);
    let header = r#"{"bucket":"b","properties":{"ttl":"1h"}}"#;
    let key = r#"{"bucket":"b","key":"k","value":"v"}"#;
    let invalid = file(&cluster, "invalid", &format!("{header},\n{key}\n"));
    run(&cluster, 1, &format!("import {invalid} --skip-invalid"));
    assert_eq!(cluster.cli(&["get", "b", "k"]).stdout, b"");

    let marked = file(&cluster, "marked", &format!("\u{feff}{header}\n{key}\n"));
    run(&cluster, 0, &format!("import {marked} --skip-invalid"));
    assert_says(&run(&cluster, 0, "bucket show b"), "1h");
}

#[test]
fn a_command_that_did_nothing_fails() {
    let cluster = Cluster::start(1);
    assert_says(&run(&cluster, 2, "put b -h7Qz v"), "put -- before it");
    run(&cluster, 2, "put b -V2 v");
    run(&cluster, 0, "put b -- -h7Qz v");

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let export = cluster.command(&["export", "b"]).stdout(writer).status();
    assert_eq!(export.unwrap().code(), Some(1));
}

#[test]
fn oversized_input_is_rejected_within_a_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    File::create(dir.path().join("large"))
        .unwrap()
        .set_len(8 << 30)
        .unwrap();
    for (line, expected) in [
        ("$0 put b k --file large", "value too large"),
        ("$0 put b k </dev/zero", "value too large"),
        ("$0 import --check large", "line 1 too long"),
        (
            "(echo id; cat large) | $0 import --check --bucket b --key {id}",
            "record too large",
        ),
        (
            "(printf '[\"'; tr '\\0' x <large) | $0 import --check --bucket b --key {id}",
            "record too large",
        ),
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit -d 3000000; {line}")]);
        let failed = run_command(shell.arg(quorate()).current_dir(&dir)).expect(1);
        assert_says(&failed.stderr, expected);
    }
}

#[test]
fn a_suggested_command_can_be_pasted() {
    let cluster = Cluster::start_with(1, |_, server| {
        server.env("QUORATE_AUTO_CREATE_BUCKETS", "false");
    });
    let name = "t$(touch marker)'\nsecond line";
    let error = cluster.cli(&["put", name, "k", "v"]).expect(3).stderr;
    assert_eq!(error.lines().count(), 1, "{error}");
    let suggested = error.split('`').nth(1).unwrap();
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &suggested.replacen("quorate", "$0", 1)])
        .arg(quorate());
    shell.env("QUORATE_CONFIG", cluster.client_config());
    let _ = run_command(shell.current_dir(cluster.dir())).expect(0);
    assert!(!cluster.dir().join("marker").exists());
    cluster.ok(&["put", name, "k", "v"]);
}

#[test]
fn a_cluster_runs_on_files_that_windows_tools_have_saved() {
    let mut cluster = Cluster::init_with_capacity(1, 1);
    let mut pending = vec![cluster.client_config().parent().unwrap().to_owned()];
    let mut count = 0;
    while let Some(path) = pending.pop() {
        if path.is_dir() && path != cluster.data_dir(1) {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if let Ok(text) = fs::read_to_string(&path) {
            let text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            fs::write(&path, bytes).unwrap();
            count += 1;
        }
    }
    assert!(count > 8, "{count} files");
    cluster.start_all();
    cluster.ok(&["put", "b", "k", "v"]);
    cluster.enroll(2);
}
