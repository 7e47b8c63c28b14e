//! The settings that a new node inherits from the other nodes. Without them, it could be more
//! open than the others, for example respond to requests without a token.

use std::path::PathBuf;

use super::key::Scope;
use super::sources::{Settings, from_file};
use super::{ConfigError, KEYS};

/// Formats the shared settings among these as lines of TOML.
fn to_toml(settings: &Settings) -> String {
    let shared = KEYS.iter().filter(|key| key.scope == Scope::Shared);
    let lines = shared.filter_map(|key| {
        let text = &settings.get(key.name)?.text;
        let value = match text.parse() {
            Ok(number) => toml::Value::Integer(number),
            Err(_) => toml::Value::String(text.clone()),
        };
        Some(format!("{} = {value}\n", key.name))
    });
    lines.collect()
}

/// Reads the shared settings from the configuration files of nodes. If the nodes differ, the first
/// file that contains a key decides. Tokens are an exception: the new node requires them if any
/// other node does.
pub(crate) fn settings_of_nodes(files: &[PathBuf]) -> Result<String, ConfigError> {
    let mut shared = Settings::new();
    for file in files {
        for (name, setting) in from_file(file)?.into_iter().flatten() {
            let needs_token = name == "http_authentication" && setting.text == "token";
            if needs_token || !shared.contains_key(name) {
                shared.insert(name, setting);
            }
        }
    }
    Ok(to_toml(&shared))
}
