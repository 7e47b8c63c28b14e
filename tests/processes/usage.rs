//! Tests of the binary that need no cluster.

use std::process::Command;

/// Runs the binary with one argument, and returns its exit code and standard output.
fn run(argument: &str) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg(argument)
        .output()
        .expect("it runs");
    let stdout = String::from_utf8(output.stdout).expect("text");
    (output.status.code(), stdout)
}

#[test]
fn the_binary_prints_its_version_and_its_commands() {
    let (code, version) = run("--version");
    assert_eq!(
        (code, version.as_str()),
        (
            Some(0),
            concat!("quorate ", env!("CARGO_PKG_VERSION"), "\n")
        )
    );
    let (code, help) = run("--help");
    assert_eq!(code, Some(0));
    for command in [
        "dev", "init", "server", "ready", "get", "put", "delete", "expire", "persist", "list",
        "import", "export", "verify", "bench", "top",
    ] {
        assert!(
            help.contains(&format!("\n  {command} ")),
            "{command} is missing:\n{help}"
        );
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[cfg(all(target_os = "linux", target_feature = "sse4.2"))]
#[ignore = "needs qemu-user"]
fn an_old_cpu_gets_an_error_that_names_the_required_level() {
    let run_on = |cpu: &str| {
        Command::new("qemu-x86_64")
            .args(["-cpu", cpu, env!("CARGO_BIN_EXE_quorate"), "--version"])
            .output()
            .expect("qemu-user is installed")
    };
    // Penryn is Nehalem's predecessor, and lacks only SSE4.2 and POPCNT.
    for cpu in ["kvm64", "qemu64", "Penryn"] {
        let output = run_on(cpu);
        assert_eq!(output.status.code(), Some(1), "{cpu}: {output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("requires x86-64-v2"), "{cpu}: {stderr}");
    }
    let output = run_on("Nehalem");
    assert!(output.status.success(), "{output:?}");
}
