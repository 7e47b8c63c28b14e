//! Clusters with non-default partition counts.

use quorate_tests::{Cluster, http};

fn start(nodes: u16, partitions: &str) -> Cluster {
    let mut cluster = Cluster::init_as(nodes, 0, &["--partitions", partitions]);
    cluster.start_all();
    cluster
}

#[test]
#[ignore = "slow"]
fn a_backup_is_restored_into_clusters_with_more_and_fewer_partitions() {
    let old = start(1, "64");
    let http = http();
    let keys: Vec<_> = (0..200).map(|key| format!("{key:03}")).collect();
    for key in &keys {
        assert_eq!(
            http.put(old.url(1, "b", key)).send(key).unwrap().status(),
            204
        );
    }
    let place = old.dir().join("backups");
    let secret = old.dir().join("cluster/backup.key");
    let place = place.to_str().unwrap();
    let secret = secret.to_str().unwrap();
    std::fs::create_dir(place).unwrap();
    old.ok(&["backup", "create", "--to", place]);
    for partitions in ["4096", "8"] {
        let new = start(2, partitions);
        new.ok(&["backup", "restore", "--from", place, "--key", secret]);
        assert_eq!(
            new.ok(&["list", "b"]).text().lines().collect::<Vec<_>>(),
            keys
        );
        for key in &keys {
            let mut response = http.get(new.url(2, "b", key)).call().unwrap();
            assert_eq!(response.body_mut().read_to_string().unwrap(), *key);
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_plan_warns_if_a_node_gets_too_few_partitions() {
    let mut cluster = Cluster::init_as(3, 3, &["--partitions", "16"]);
    cluster.start_all();
    let mut plan_with = |number| {
        let file = cluster.enroll(number);
        cluster.await_node(number);
        cluster.ok(&["cluster", "join", file.to_str().unwrap()]);
        cluster.ok(&["cluster", "plan"]).text().to_owned()
    };
    let four = plan_with(4);
    let five = plan_with(5);
    assert!(!four.contains("[too_few_partitions]"), "{four}");
    assert!(five.contains("will own 8 of 16"), "{five}");
}
