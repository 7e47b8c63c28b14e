//! Tests `quorate lock`.

use std::time::Duration;

use quorate_tests::{Cluster, Process, wait_until};
use rustix::process::Signal;

/// The bound of each wait. Most of it is a margin for busy machines.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A command that ignores SIGTERM, and prints the process id of a child that does the same.
const STUBBORN: &str = "trap '' TERM; sleep 120 & echo $!; wait";

fn start() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.ok(&["bucket", "create", "locks", "--consistency", "linearizable"]);
    cluster
}

fn locked(script: &str) -> [&str; 9] {
    [
        "lock", "locks", "k", "--lease", "4s", "--", "sh", "-c", script,
    ]
}

/// Runs a script with the lock, and waits until it has printed a line.
fn hold(cluster: &Cluster, script: &str) -> Process {
    let mut command = cluster.command(&locked(script));
    let holder = Process::start(&mut command, cluster.dir(), "holder");
    let has_begun = wait_until(WAIT_MAX, || holder.stdout().ends_with('\n'));
    assert!(has_begun, "{}", holder.log());
    holder
}

/// Waits until the process whose id the holder has printed is gone, or is a zombie.
fn await_end_of_child(holder: &Process) {
    let path = format!("/proc/{}/stat", holder.stdout().trim());
    let runs = || std::fs::read_to_string(&path).is_ok_and(|stat| !stat.contains(") Z "));
    assert!(wait_until(WAIT_MAX, || !runs()), "{}", holder.log());
}

#[test]
fn a_command_gets_the_lock_its_token_and_signals() {
    let cluster = start();
    let refused = cluster.cli(&["lock", "ordinary", "k", "--", "true"]);
    assert!(refused.expect(1).stderr.contains("linearizable"));
    let _ = cluster.cli(&locked("exit 7")).expect(7);

    let mut holder = hold(&cluster, "echo $QUORATE_FENCING_TOKEN; exec sleep 120");
    let once = ["lock", "locks", "k", "--timeout", "0", "--", "echo", "ran"];
    assert_eq!(cluster.cli(&once).expect(4).text(), "");
    holder.signal(Signal::TERM);
    assert_eq!(holder.ended(WAIT_MAX).code(), Some(128 + 15));
    assert_eq!(cluster.ok(&once).text(), "ran\n");

    let next = cluster.ok(&locked("echo $QUORATE_FENCING_TOKEN"));
    let token = |text: &str| text.trim().parse::<u64>().expect("a number");
    assert!(token(next.text()) > token(&holder.stdout()));
}

#[test]
#[ignore = "slow"]
fn no_process_of_a_command_outlives_its_holder_or_its_lease() {
    let mut cluster = start();
    let mut killed = hold(&cluster, STUBBORN);
    killed.kill();
    await_end_of_child(&killed);

    // This holder takes the lock over, and then loses the majority.
    let mut holder = hold(&cluster, STUBBORN);
    cluster.kill_nodes(&[1, 2]);
    await_end_of_child(&holder);
    assert_eq!(holder.ended(WAIT_MAX).code(), Some(5), "{}", holder.log());
}

#[test]
#[ignore = "slow"]
fn a_loss_that_only_the_release_notices_sets_the_exit_code() {
    let cluster = start();
    let script = "trap 'exit 0' TERM; echo; sleep 120 & wait";
    let words = [
        "lock", "locks", "k", "--lease", "1h", "--", "sh", "-c", script,
    ];
    let mut holder = Process::start(&mut cluster.command(&words), cluster.dir(), "holder");
    let has_begun = wait_until(WAIT_MAX, || holder.stdout().ends_with('\n'));
    assert!(has_begun, "{}", holder.log());
    cluster.ok(&["delete", "locks", "k"]);
    holder.signal(Signal::TERM);
    assert_eq!(holder.ended(WAIT_MAX).code(), Some(5), "{}", holder.log());
}
