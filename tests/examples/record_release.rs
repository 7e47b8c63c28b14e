//! Records the samples of a release, which every later version must be able to read:
//!
//! ```text
//! cargo build && cargo run -p quorate-tests --example record_release -- 0.2.0
//! ```
//!
//! Run it once for each minor version, on the commit of the release. Never change its files later.

use std::path::Path;
use std::process::ExitCode;

use quorate_tests::release::{ARCHIVE, record};

fn main() -> ExitCode {
    let Some(version) = std::env::args().nth(1) else {
        eprintln!("usage: record_release VERSION");
        return ExitCode::from(2);
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let samples = root.join("releases").join(&version);
    if samples.join(ARCHIVE).exists() {
        eprintln!("{} exists already, and never changes", samples.display());
        return ExitCode::FAILURE;
    }
    record(&samples);
    println!("{}", samples.display());
    ExitCode::SUCCESS
}
