//! The `quorate` binary under test.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use crate::open::OPEN_SETTINGS;

/// Returns the path of the `quorate` binary of the tests' build profile.
///
/// Cargo builds it before the process tests. Benchmarks need
/// `cargo build --release -p quorate-cli` first.
///
/// The environment variable `BENCH_BINARY` names another binary, so that a benchmark can compare
/// two versions.
///
/// # Panics
/// If the binary does not exist.
pub fn quorate() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| std::env::var_os("BENCH_BINARY").map_or_else(built_quorate, From::from))
}

/// Like [`quorate`], but ignores `BENCH_BINARY`.
///
/// # Panics
/// If the binary does not exist.
#[must_use]
pub fn built_quorate() -> PathBuf {
    // `cargo test` sets this for the tests of `quorate-cli`. They need it under `scripts/test`,
    // whose build directory is that of the release binary.
    if let Some(binary) = std::env::var_os("CARGO_BIN_EXE_quorate") {
        return binary.into();
    }
    let own = std::env::current_exe().expect("the path of this test");
    // Tests run from below target/debug/build, and examples from target/debug/examples. So
    // the profile's directory is the nearest one that contains `build`.
    let profile = own
        .ancestors()
        .find(|dir| dir.join("build").is_dir())
        .expect("the directory of the build profile");
    let binary = profile.join("quorate");
    assert!(
        binary.exists(),
        "{binary:?} not found; build it with `cargo build` in this profile"
    );
    binary
}

/// Returns a command for the binary under test. It ignores the caller's environment variables that
/// select a cluster, so that a test never writes to a developer's own cluster. Servers and gateways
/// get the [`OPEN_SETTINGS`].
#[must_use]
pub fn quorate_command() -> Command {
    let mut command = Command::new(quorate());
    for name in ["CONFIG", "ENDPOINT", "LOG", "REGION"] {
        command.env_remove(format!("QUORATE_{name}"));
    }
    command.envs(OPEN_SETTINGS);
    command
}

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Standard output as text.
    #[must_use]
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("the output is text")
    }

    /// Standard output as JSON.
    #[must_use]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout)
            .unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }

    /// Returns `self` if the command exited with `code`.
    ///
    /// # Panics
    /// If it exited with another code.
    #[must_use]
    pub fn expect(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, Some(code), "{self:?}");
        self
    }
}

/// Runs a command until it exits. Its standard input is empty.
///
/// # Panics
/// If the command cannot be started.
pub fn run(command: &mut Command) -> CommandOutput {
    let Output {
        status,
        stdout,
        stderr,
    } = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    CommandOutput {
        code: status.code(),
        stdout,
        stderr: String::from_utf8_lossy(&stderr).into_owned(),
    }
}
