//! Runs the example configuration of `docs/operating/installing.md`.

use std::fs;

use quorate_tests::{Cluster, START_MAX, free_address, wait_until};

use crate::access::write_certificate;
use crate::common::{assert_says, run};

const CHECKLIST: &str = include_str!("../../docs/operating/installing.md");

#[test]
fn a_node_runs_with_the_example_configuration() {
    let (_, rest) = CHECKLIST.split_once("```toml\n").expect("an example");
    let (example, _) = rest.split_once("```").expect("the end of the example");
    let mut cluster = Cluster::init_with_defaults(1, 0, &["--partitions", "16"]);
    let dir = cluster.dir().join("cluster");
    fs::write(cluster.node_config(1), example).unwrap();
    write_certificate(&dir);
    let key = quorate_backup::Key::generate();
    key.save(&dir.join("backup.key")).unwrap();

    let checked = quorate_tests::run(cluster.server(1).arg("--check-config")).expect(0);
    for line in [
        "HTTPS        listens on 0.0.0.0:7401 (TCP); token required",
        "admin API on 10.0.0.1:8401",
        "to s3://backups/prod",
    ] {
        assert_says(checked.text(), line);
    }

    // Only the addresses and the backup location differ from the example.
    let address = cluster.address(1);
    let backups = dir.join("backups");
    fs::create_dir(&backups).unwrap();
    let backups = backups.to_str().unwrap();
    cluster.start_all_with(|_, server| {
        server
            .args(["--quic-listen", &address, "--http-listen", &address])
            .args(["--admin-listen", &free_address()])
            .args(["--backup-location", backups]);
    });
    run(&cluster, 3, "put carts ada milk");
    run(&cluster, 0, "bucket create carts");
    run(&cluster, 0, "put carts ada milk");
    let node = cluster.node(1);
    let has_backup = wait_until(START_MAX, || {
        node.log().contains(r#""message":"backup completed""#)
    });
    assert!(has_backup, "{}", node.log());
}
