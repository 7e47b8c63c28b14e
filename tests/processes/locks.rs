//! Tests `quorate lock`.

use std::process::Command;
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

/// Whether the process whose id the holder has printed exists, and is not a zombie.
fn child_runs(holder: &Process) -> bool {
    let path = format!("/proc/{}/stat", holder.stdout().trim());
    std::fs::read_to_string(path).is_ok_and(|stat| !stat.contains(") Z "))
}

fn await_end_of_child(holder: &Process) {
    let has_exited = wait_until(WAIT_MAX, || !child_runs(holder));
    assert!(has_exited, "the command still runs: {}", holder.log());
}

/// Scripts that run [`STUBBORN`] in another process group, in another session, and as an orphan.
fn wrapped_scripts() -> [String; 3] {
    let job = format!("sh -c \"{}\"", STUBBORN.replace('$', "\\$"));
    [
        format!("exec timeout 1h {job}"),
        format!("exec setsid {job}"),
        format!("(setsid {job} &); sleep 120"),
    ]
}

#[test]
fn a_command_gets_the_lock_its_token_and_signals() {
    let cluster = start();
    let rejected = cluster.cli(&["lock", "ordinary", "k", "--", "true"]);
    assert!(rejected.expect(3).stderr.contains("linearizable"));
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

#[cfg(feature = "long-tests")]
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

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_lock_loss_detected_at_release_sets_the_exit_code() {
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

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn the_first_try_lock_after_a_dead_holders_lease_succeeds() {
    let cluster = start();
    hold(&cluster, "echo; exec sleep 120").kill();
    // Two leases. Polling would hide the bug, because the lease must end without any request.
    std::thread::sleep(Duration::from_secs(8));
    cluster.ok(&["lock", "locks", "k", "--timeout", "0", "--", "true"]);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn waiters_are_served_in_arrival_order() {
    let cluster = start();
    let enqueue = |name: &str, script: &str| {
        let words = [
            "lock", "locks", "k", "--lease", "1h", "--", "sh", "-c", script,
        ];
        let client = Process::start(&mut cluster.command(&words), cluster.dir(), name);
        let entry = format!("(pid {})", client.id());
        let is_queued = || cluster.cli(&["get", "locks", "k"]).text().contains(&entry);
        assert!(wait_until(WAIT_MAX, is_queued), "{}", client.log());
        client
    };
    let holder = enqueue("holder", "echo; exec sleep 600");
    assert!(wait_until(WAIT_MAX, || holder.stdout().ends_with('\n')));
    let waiters =
        ["a", "b", "c", "d", "e"].map(|name| enqueue(name, "echo $QUORATE_FENCING_TOKEN"));
    holder.signal(Signal::TERM);
    let tokens = waiters.map(|mut waiter| {
        assert!(waiter.ended(WAIT_MAX).success(), "{}", waiter.log());
        waiter.stdout().trim().parse::<u64>().expect("a number")
    });
    assert!(tokens.is_sorted(), "{tokens:?}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs GNU env"]
fn a_waiter_that_a_signal_ends_leaves_the_queue() {
    let cluster = start();
    let is_queued = |client: &Process| {
        let entry = format!("(pid {})", client.id());
        cluster.cli(&["get", "locks", "k"]).text().contains(&entry)
    };
    let enqueue = |signal_handling: &str, script: &str| {
        let lock = cluster.command(&["lock", "locks", "k", "--lease", "1h", "--"]);
        let mut command = Command::new("env");
        command
            .env("QUORATE_CONFIG", cluster.client_config())
            .arg(signal_handling)
            .arg(lock.get_program())
            .args(lock.get_args())
            .args(["sh", "-c", script]);
        let client = Process::start(&mut command, cluster.dir(), "client");
        let has_joined = wait_until(WAIT_MAX, || is_queued(&client));
        assert!(has_joined, "{}", client.log());
        client
    };
    let holder = enqueue("--default-signal", "exec sleep 600");
    for signal in [Signal::HUP, Signal::QUIT, Signal::USR1] {
        let mut waiter = enqueue("--default-signal", "true");
        waiter.signal(signal);
        assert_eq!(waiter.ended(WAIT_MAX).code(), Some(128 + signal.as_raw()));
        assert!(wait_until(WAIT_MAX, || !is_queued(&waiter)), "{signal:?}");
    }
    // As under `nohup`, neither the waiter nor its command reacts.
    let mut waiter = enqueue("--ignore-signal=HUP", "kill -HUP $$");
    waiter.signal(Signal::HUP);
    holder.signal(Signal::TERM);
    assert!(waiter.ended(WAIT_MAX).success(), "{}", waiter.log());
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs timeout and setsid"]
fn a_lost_lease_stops_a_wrapped_command() {
    let cluster = start();
    for script in wrapped_scripts() {
        let mut holder = hold(&cluster, &script);
        let delete = || cluster.cli(&["delete", "locks", "k"]).code == Some(0);
        assert!(wait_until(WAIT_MAX, delete));
        assert_eq!(holder.ended(WAIT_MAX).code(), Some(5), "{}", holder.log());
        assert!(!child_runs(&holder), "still running: {script}");
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs timeout and setsid"]
fn killing_the_holder_stops_a_wrapped_command() {
    let cluster = start();
    for script in wrapped_scripts() {
        let mut holder = hold(&cluster, &script);
        holder.kill();
        await_end_of_child(&holder);
    }
}
