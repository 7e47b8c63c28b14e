//! Checks that each pure crate forbids the types and functions that would make it
//! non-deterministic.

use std::fs;
use std::path::Path;

/// Crates that must make the same decisions in two runs with the same seed.
const PURE: [&str; 10] = [
    "causal", "crdt", "redis", "merkle", "protocol", "ring", "storage", "node", "gossip", "sim",
];

/// Random iteration order, clocks and threads must not influence a decision. A clock may be
/// forbidden as a type or as its function.
const FORBIDDEN: [&[&str]; 5] = [
    &["std::collections::HashMap"],
    &["std::collections::HashSet"],
    &["std::time::Instant::now"],
    &["std::time::SystemTime", "std::time::SystemTime::now"],
    &["std::thread::spawn"],
];

/// The paths that a `clippy.toml` disallows, without those in comments.
fn disallowed(toml: &str) -> Vec<&str> {
    toml.lines()
        .filter_map(|line| line.trim().strip_prefix("{ path = \""))
        .filter_map(|rest| rest.split('"').next())
        .collect()
}

#[test]
fn the_pure_crates_forbid_nondeterministic_items() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for name in PURE {
        let path = crates.join(name).join("clippy.toml");
        let toml = fs::read_to_string(&path).unwrap_or_else(|e| {
            panic!(
                "{}: {e}: a pure crate needs a list of forbidden items",
                path.display()
            )
        });
        let disallowed = disallowed(&toml);
        for spellings in FORBIDDEN {
            assert!(
                spellings.iter().any(|path| disallowed.contains(path)),
                "{} does not forbid {}",
                path.display(),
                spellings[0]
            );
        }
    }
}

#[test]
fn a_ban_in_a_comment_does_not_count() {
    assert_eq!(
        disallowed("# { path = \"a::B\" },\n    { path = \"c::D\", reason = \"x\" },"),
        ["c::D"]
    );
}
