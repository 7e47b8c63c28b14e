//! Open clusters, for tests that are not about authentication or bucket creation.

use std::fs;
use std::path::Path;
use std::process::Command;

/// The environment of an open node or gateway: no tokens, and a write creates its bucket. It
/// overrides the configuration file. Every release accepts these variables.
pub const OPEN_SETTINGS: [(&str, &str); 2] = [
    ("QUORATE_HTTP_AUTHENTICATION", "none"),
    ("QUORATE_AUTO_CREATE_BUCKETS", "true"),
];

/// Removes [`OPEN_SETTINGS`] from a command, so that its file or the defaults apply.
pub fn without_open_settings(command: &mut Command) -> &mut Command {
    for (name, _) in OPEN_SETTINGS {
        command.env_remove(name);
    }
    command
}

/// Removes the first token from the configurations in a new cluster's directory. The cluster then
/// starts without credentials, and stores nothing that the test has not written.
///
/// # Panics
/// If a file cannot be changed.
pub fn remove_first_token(dir: &Path) {
    for entry in fs::read_dir(dir).expect("a cluster directory") {
        let path = entry.expect("a directory entry").path();
        if path.extension().is_some_and(|suffix| suffix == "toml") {
            let text = fs::read_to_string(&path).expect("a configuration");
            let text = text.replace("\nfirst_token_hash", "\n#first_token_hash");
            fs::write(&path, text).expect("a writable configuration");
        }
    }
    // An earlier release writes no such file.
    let _ = fs::remove_file(dir.join("ca/first-token.hash"));
}
