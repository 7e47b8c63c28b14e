//! Options from the command line and from `BENCH_*` environment variables.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

/// Returns the positional arguments of the benchmark `name`, or `None` unless `cargo bench` started
/// it. Cargo also starts benchmarks to list or test all targets, and then they must exit quickly.
pub fn arguments(name: &str) -> Option<Vec<String>> {
    let mut arguments: Vec<String> = env::args().skip(1).collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        println!("run it with: cargo bench -p quorate-benches --bench {name}");
        return None;
    }
    arguments.retain(|argument| !argument.starts_with('-'));
    Some(arguments)
}

/// Returns the integer in an environment variable.
pub fn number(variable: &str, default: u64) -> u64 {
    match env::var(variable) {
        Ok(text) => parse(variable, &text),
        Err(_) => default,
    }
}

/// Returns the comma-separated integers in an environment variable.
pub fn numbers(variable: &str, default: &[u64]) -> Vec<u64> {
    match env::var(variable) {
        Ok(text) => text.split(',').map(|item| parse(variable, item)).collect(),
        Err(_) => default.to_vec(),
    }
}

fn parse(variable: &str, text: &str) -> u64 {
    text.parse()
        .unwrap_or_else(|_| panic!("invalid integer in {variable}: {text:?}"))
}

/// Returns the path in an environment variable.
pub fn path(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from)
}

/// Returns the duration of one measurement: `BENCH_SECONDS`, or `default` seconds.
pub fn seconds(default: u64) -> Duration {
    Duration::from_secs(number("BENCH_SECONDS", default))
}

/// Creates the output directory of the benchmark `name`: `BENCH_OUT`, or `target/NAME`.
pub fn output_dir(name: &str) -> PathBuf {
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target");
    let dir = path("BENCH_OUT").unwrap_or(target.join(name));
    fs::create_dir_all(&dir).expect("BENCH_OUT is writable");
    dir
}
