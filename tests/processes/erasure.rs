//! `quorate erase`, checked by searching the files of the nodes.

use quorate_tests::checker::BOUND;
use quorate_tests::marks::{MARK_BYTES, files_with, random_text};
use quorate_tests::{Cluster, RedisClient, free_address, wait_until};

const NODES: [u16; 3] = [1, 2, 3];

/// Random values, each with a description.
#[derive(Default)]
struct Marks(Vec<(&'static str, String)>);

impl Marks {
    fn add(&mut self, what: &'static str) -> String {
        let mark = random_text(MARK_BYTES);
        self.0.push((what, mark.clone()));
        mark
    }

    /// Returns the descriptions of the marks that some file of these nodes contains.
    fn found(&self, cluster: &Cluster, nodes: &[u16]) -> Vec<&'static str> {
        let marks = self.0.iter();
        marks
            .filter(|(_, mark)| !files_with(cluster, nodes, mark).is_empty())
            .map(|(what, _)| *what)
            .collect()
    }
}

fn run(cluster: &Cluster, line: &str) {
    cluster.ok(&line.split(' ').collect::<Vec<_>>());
}

fn call(redis: &mut RedisClient, line: &str) {
    let reply = redis.call(&line.split(' ').collect::<Vec<_>>());
    assert!(!reply.starts_with('-'), "{reply}");
}

/// Stores a value of every kind on all replicas.
fn store(cluster: &Cluster, redis: &mut RedisClient, marks: &mut Marks) {
    for bucket in [
        "plain",
        "dropped",
        "lww --kind lww",
        "sets --kind set",
        "maps --kind map",
        "ledger --consistency linearizable",
    ] {
        run(cluster, &format!("bucket create {bucket} --w all"));
    }
    let blob = marks.add("blob") + &random_text(40_000);
    let members: Vec<String> = (0..300).map(|_| random_text(16)).collect();
    let members = members.join(" ");
    for line in [
        format!("put plain small {}", marks.add("value")),
        format!("put plain large {blob}"),
        format!("put plain replaced {}", marks.add("overwritten value")),
        format!("put dropped k {}", marks.add("dropped bucket")),
        format!("put lww k {}", marks.add("lww")),
        format!("put ledger k {}", marks.add("linearizable")),
        format!("set add sets small {}", marks.add("set")),
        format!("set add sets large {members} {}", marks.add("member")),
        format!(
            r#"map update maps k {{"name_register":"{}"}}"#,
            marks.add("map")
        ),
    ] {
        run(cluster, &line);
    }
    for line in [
        format!("SET string {}", marks.add("Redis string")),
        format!("HSET hash {members} field {}", marks.add("Redis field")),
        format!("RPUSH list {}", marks.add("Redis list")),
        format!("SADD set {}", marks.add("Redis set")),
        format!("ZADD zset 1 {}", marks.add("Redis sorted set")),
    ] {
        call(redis, &line);
    }
}

fn delete(cluster: &Cluster, redis: &mut RedisClient, marks: &Marks) {
    let member = &marks
        .0
        .iter()
        .find(|(what, _)| *what == "member")
        .unwrap()
        .1;
    for line in [
        "delete plain small",
        "delete plain large",
        "put plain replaced new",
        "delete lww k",
        "delete ledger k",
        "delete sets small",
        &format!("set remove sets large {member}"),
        "delete maps k",
    ] {
        let line = format!("{line} --w quorum");
        let arguments: Vec<&str> = line.split(' ').collect();
        assert!(
            wait_until(BOUND, || cluster.cli(&arguments).code == Some(0)),
            "{line}"
        );
    }
    run(cluster, "bucket drop dropped --confirm dropped");
    call(redis, "DEL string list set zset");
    call(redis, "HDEL hash field");
}

#[test]
#[ignore = "slow"]
fn no_file_keeps_a_value_whose_delete_a_replica_has_missed() {
    let address = free_address();
    let mut cluster = Cluster::start_with(3, |number, server| {
        if number == 1 {
            server.args(["--redis-listen", &address]);
        }
    });
    let mut redis = RedisClient::connect(&address);
    let mut marks = Marks::default();
    let mut live = Marks::default();
    store(&cluster, &mut redis, &mut marks);
    run(&cluster, &format!("put plain kept {}", live.add("kept")));
    let has_all = || marks.found(&cluster, &[3]).len() == marks.0.len();
    assert!(
        wait_until(BOUND, has_all),
        "{:?}",
        marks.found(&cluster, &[3])
    );

    cluster.stop_node(3, BOUND);
    delete(&cluster, &mut redis, &marks);
    let refused = cluster.cli(&["erase"]).expect(1);
    assert!(refused.stderr.contains("node-3"), "{}", refused.stderr);

    cluster.start_node(3);
    cluster.await_all();
    assert_eq!(marks.found(&cluster, &NODES).len(), marks.0.len());
    let erased = cluster.ok(&["erase"]);
    assert!(erased.text().contains("older backups"), "{}", erased.text());
    assert_eq!(marks.found(&cluster, &NODES), [""; 0]);
    for node in NODES {
        assert_eq!(live.found(&cluster, &[node]), ["kept"]);
    }
    let members = cluster.ok(&["set", "get", "sets", "large"]);
    assert_eq!(members.text().lines().count(), 300);
}
