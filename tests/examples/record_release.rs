//! Records the samples of a release, which every later version must be able to read:
//!
//! ```text
//! cargo build && cargo run -p quorate-tests --example record_release -- VERSION
//! ```
//!
//! Run it once for each minor version, on the commit of the release. Never change its files later.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};

use quorate_tests::release::{ARCHIVE, record};
use quorate_tests::run;

fn main() -> ExitCode {
    let Some(version) = std::env::args().nth(1) else {
        eprintln!("usage: record_release VERSION");
        return ExitCode::from(2);
    };
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let samples = tests.join("releases").join(&version);
    if samples.join(ARCHIVE).exists() {
        eprintln!("{} exists already, and never changes", samples.display());
        return ExitCode::FAILURE;
    }

    // Later checks build the recorded commit in place of the release, so it must have this code.
    let root = tests.join("..");
    let status = ["status", "--porcelain", "--untracked-files=no"];
    let paths = ["--", ".", ":!docs", ":!tests/releases"];
    let modified = git(&root, &[&status[..], &paths].concat());
    if !modified.is_empty() {
        eprintln!("uncommitted changes:\n{modified}Commit them, and run `cargo build` again.");
        return ExitCode::FAILURE;
    }
    let commit = git(&root, &["rev-parse", "HEAD"]);

    record(&samples);
    fs::write(samples.join("commit"), commit).expect("a writable file");
    println!("{}", samples.display());
    ExitCode::SUCCESS
}

/// Returns the output of a Git command, including its last newline.
fn git(root: &Path, arguments: &[&str]) -> String {
    let mut git = Command::new("git");
    let output = run(git.current_dir(root).args(arguments)).expect(0);
    output.text().to_owned()
}
