//! A node on a volume of 300 MB, with the default reserve.

use std::process::Command;

use quorate_tests::{Cluster, http, run};

/// Mounts the volume at the first argument, and runs the others as a command. Only this command
/// sees the volume.
const MOUNT: &str = r#"mount -t tmpfs -o size=300m,mode=700 small "$1" && shift && exec "$@""#;

/// The volume must not fill up completely, because then not even deletes could make room.
#[test]
fn a_small_volume_refuses_values_and_still_accepts_deletes() {
    let mut cluster = Cluster::init(1);
    let volume = cluster.dir().join("volume");
    std::fs::create_dir(&volume).unwrap();
    let on_volume = || {
        let mut command = Command::new("unshare");
        command.args(["-rm", "sh", "-c", MOUNT, "sh"]).arg(&volume);
        command
    };
    if run(on_volume().arg("true")).code != Some(0) {
        return eprintln!("skipped: this system lets no user mount a volume");
    }
    let (server, mut command) = (cluster.server(1), on_volume());
    command.arg(server.get_program()).args(server.get_args());
    cluster.start_node_as(1, command.env("QUORATE_DATA_DIR", volume.join("data")));
    cluster.await_all();

    // These bytes cannot be compressed.
    let mut state = 1_u64;
    let random = std::iter::repeat_with(|| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state.to_be_bytes()[0]
    });
    let value: Vec<u8> = random.take(1 << 20).collect();
    let http = http();
    let url = |key: usize| cluster.url(1, "files", &key.to_string());
    let put = |key| http.put(url(key)).send(&value).unwrap().status().as_u16();
    let refused = (0..300)
        .map(|key| (key, put(key)))
        .find(|(_, status)| *status != 204);
    let (stored, status) = refused.expect("the volume is not so large");
    assert!(status == 507 && stored > 150, "{status} after {stored} MiB");
    for key in 0..stored {
        assert_eq!(http.delete(url(key)).call().unwrap().status(), 204);
    }
    let has_room = quorate_tests::wait_until(quorate_tests::START_MAX * 3, || put(0) == 204);
    let log = cluster.node(1).log();
    assert!(has_room && !log.contains("takes no writes"), "{log}");
}
