//! Tests of the `quorate-sim` binary.

use std::process::Command;

#[test]
#[ignore = "slow"]
fn the_simulator_runs_some_seeds() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let output = sim
        .args(["--seeds", "0..4", "--profile", "calm", "-o", "json"])
        .output()
        .expect("it runs");
    let text = String::from_utf8(output.stdout).expect("text");
    assert!(
        output.status.success() && text.contains("\"seeds\":4"),
        "{text}"
    );
    let wrong = Command::new(env!("CARGO_BIN_EXE_quorate-sim"))
        .args(["--seeds", "4.."])
        .output()
        .expect("it runs");
    assert_eq!(wrong.status.code(), Some(2));
}

#[test]
#[ignore = "slow"]
fn the_simulator_prints_node_logs_without_changing_the_trace() {
    let stderr_of = |arguments: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate-sim"))
            .args(["--seeds", "1"])
            .args(arguments)
            .env_remove("QUORATE_LOG")
            .output()
            .expect("it runs");
        String::from_utf8(output.stderr).expect("text")
    };
    let trace = |text: &str| {
        let line = text.lines().find(|line| line.starts_with("   trace "));
        line.expect("a trace").to_owned()
    };
    let quiet = stderr_of(&[]);
    let logged = stderr_of(&["--log", "quorate_node=debug"]);
    assert!(!quiet.contains("quorate_node"), "{quiet}");
    let is_node_line = |line: &str| line.contains("sim{time=") && line.contains(" node=");
    assert!(logged.lines().any(is_node_line), "{logged}");
    assert_eq!(trace(&quiet), trace(&logged));
}
