//! Nodes on small volumes, with the default reserve.

use std::process::Command;

use quorate_tests::changes::{apply, is_done};
use quorate_tests::{Cluster, START_MAX, http, run, wait_until};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Mounts a volume of the size `$1` at `$2`, and runs the other arguments as a command. Only this
/// command sees the volume.
const MOUNT: &str = r#"mount -t tmpfs -o "size=$1,mode=700" small "$2" && shift 2 && exec "$@""#;

/// Starts a node on a volume of its own.
fn start_on_volume(cluster: &mut Cluster, number: u16, size: &str) {
    let volume = cluster.dir().join(format!("volume-{number}"));
    std::fs::create_dir(&volume).unwrap();
    let on_volume = || {
        let mut command = Command::new("unshare");
        command
            .args(["-rm", "sh", "-c", MOUNT, "sh", size])
            .arg(&volume);
        command
    };
    let probe = run(on_volume().arg("true"));
    assert_eq!(
        probe.code,
        Some(0),
        "this test needs user namespaces: {probe:?}"
    );
    let server = cluster.server(number);
    let mut command = on_volume();
    if number == 1 {
        // The founding marker of `quorate init` is not on this volume.
        command.args([
            "sh",
            "-c",
            r#""$0" create-cluster "$2" "$3" && exec "$0" "$@""#,
        ]);
    }
    command.arg(server.get_program()).args(server.get_args());
    command.envs(quorate_tests::OPEN_SETTINGS);
    cluster.start_node_as(number, command.env("QUORATE_DATA_DIR", volume.join("data")));
}

/// A value that cannot be compressed.
fn random_value(seed: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    ChaCha8Rng::seed_from_u64(seed as u64).fill_bytes(&mut value);
    value
}

/// The volume must not fill up completely, because then not even deletes could make room.
#[test]
#[ignore = "needs user namespaces"]
fn a_small_volume_rejects_values_and_still_accepts_deletes() {
    let mut cluster = Cluster::init(1);
    start_on_volume(&mut cluster, 1, "300m");
    cluster.await_all();

    let value = random_value(0, 1 << 20);
    let http = http();
    let url = |key: usize| cluster.url(1, "files", &key.to_string());
    let put = |key| http.put(url(key)).send(&value).unwrap().status().as_u16();
    let rejected = (0..300)
        .map(|key| (key, put(key)))
        .find(|(_, status)| *status != 204);
    let (stored, status) = rejected.expect("the volume is not so large");
    assert!(status == 507 && stored > 150, "{status} after {stored} MiB");
    for key in 0..stored {
        assert_eq!(http.delete(url(key)).call().unwrap().status(), 204);
    }
    let has_room = wait_until(START_MAX * 3, || put(0) == 204);
    let log = cluster.node(1).log();
    assert!(has_room && !log.contains("disk not writable"), "{log}");
}

#[test]
#[ignore = "needs user namespaces"]
fn a_join_is_rejected_if_the_data_does_not_fit_on_the_new_node() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    cluster.start_all();
    let http = http();
    for key in 0..40 {
        let url = cluster.url(1, "files", &key.to_string());
        let value = random_value(key, 1 << 20);
        assert!(wait_until(START_MAX, || http
            .put(&url)
            .send(&value)
            .unwrap()
            .status()
            == 204));
    }
    // Each new node gets about 24 MiB.
    for (number, size) in [(4, "20m"), (5, "400m")] {
        let file = cluster.enroll_as(number, &[]);
        start_on_volume(&mut cluster, number, size);
        cluster.await_node(number);
        cluster.ok(&["cluster", "join", file.to_str().unwrap()]);
    }
    let plan = || cluster.ok(&["cluster", "plan"]).text().to_owned();
    let warning = "Insufficient disk space on node-4";
    assert!(
        wait_until(START_MAX, || plan().contains(warning)),
        "{}",
        plan()
    );

    let mut arguments = vec!["cluster", "apply", "--version", "2", "--force"];
    let error = cluster.cli(&arguments).expect(1).stderr;
    assert!(
        error.contains(warning) && !error.contains("node-5"),
        "{error}"
    );
    assert!(error.contains("--accept-full-disks"), "{error}");
    arguments.push("--accept-full-disks");
    cluster.ok(&arguments);
}

#[test]
#[ignore = "needs user namespaces"]
fn a_full_cluster_accepts_writes_again_after_three_nodes_join() {
    let mut cluster = Cluster::init_with_capacity(3, 3);
    // Node 3 is full first, so it lacks the last writes.
    for (number, size) in [(1, "300m"), (2, "300m"), (3, "294m")] {
        start_on_volume(&mut cluster, number, size);
    }
    cluster.await_all();
    let http = http();
    let url = cluster.url(1, "files", "");
    // Tables and blob files free their space in different ways.
    let value = |key: usize| {
        random_value(
            key,
            if key.is_multiple_of(4) {
                200_000
            } else {
                15_000
            },
        )
    };
    let put = |key, query| {
        let response = http.put(format!("{url}{key}{query}")).send(value(key));
        response.unwrap().status().as_u16()
    };
    // Each attempt has a new key, because a put that is repeated after a 504 can leave siblings.
    let mut stored = Vec::new();
    let mut next_key = 0;
    let mut put_next = |query| {
        next_key += 1;
        let status = put(next_key, query);
        stored.extend((status == 204).then_some(next_key));
        status
    };
    // A compaction can fill a disk for a moment.
    let mut accepted = 0;
    let mut rejections = 0;
    let stays_full = wait_until(START_MAX * 10, || {
        while put_next("") == 204 {
            (accepted, rejections) = (accepted + 1, 0);
        }
        rejections += 1;
        rejections > 100 && put_next("") == 507
    });
    assert!(stays_full && accepted > 2_500, "{accepted} keys");

    for number in 4..=6 {
        let file = cluster.enroll_as(number, &[]);
        start_on_volume(&mut cluster, number, "300m");
        cluster.await_node(number);
        cluster.ok(&["cluster", "join", file.to_str().unwrap()]);
    }
    let version = apply(&cluster);
    let has_ended = wait_until(START_MAX * 6, || is_done(&cluster, version));
    assert!(has_ended, "{:?}", cluster.cli(&["cluster", "progress"]));

    // The reserve is 75 MiB, and each old node has lost half of 225 MiB. Garbage may stay in a
    // third of the space that is unused then.
    let free = || [1, 2, 3].map(|number| cluster.metric(number, "quorate_disk_free_bytes"));
    let is_freed = wait_until(START_MAX * 3, || {
        free().iter().all(|free| *free > Some(115 << 20))
    });
    assert!(is_freed, "{:?}", free());
    println!("{accepted} keys; free bytes of the old nodes: {:?}", free());
    for _ in 0..200 {
        // A compaction may still need the free space for a moment.
        assert!(wait_until(START_MAX, || put_next("?w=all&pw=all") == 204));
    }
    for key in stored {
        let mut response = http.get(format!("{url}{key}")).call().unwrap();
        assert_eq!(response.status(), 200, "key {key}");
        assert!(
            response.body_mut().read_to_vec().unwrap() == value(key),
            "key {key}"
        );
    }
}
