//! The settings that a new node inherits from the existing nodes. Otherwise it could be less secure
//! than its peers, for example by accepting requests without a token.

use std::path::PathBuf;

use super::key::Scope;
use super::sources::{Settings, from_file};
use super::{ConfigError, KEYS};

const AUTHENTICATION: &str = "http_authentication";

/// Formats the settings with [`Scope::Shared`] as TOML lines.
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

/// Reads the shared settings from node configuration files. If the files disagree, the first one
/// that contains a key wins. The exception is token authentication, which the new node requires if
/// any other node does, even by default.
pub(crate) fn read_shared_settings(files: &[PathBuf]) -> Result<String, ConfigError> {
    let mut shared = Settings::new();
    let mut has_default_authentication = false;
    for file in files {
        for node in from_file(file)? {
            has_default_authentication |= !node.contains_key(AUTHENTICATION);
            for (name, setting) in node {
                let needs_token = name == AUTHENTICATION && setting.text == "token";
                if needs_token || !shared.contains_key(name) {
                    shared.insert(name, setting);
                }
            }
        }
    }
    if has_default_authentication {
        shared.retain(|name, setting| *name != AUTHENTICATION || setting.text == "token");
    }
    Ok(to_toml(&shared))
}
