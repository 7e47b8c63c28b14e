//! Collects the text of each setting from the file, the variables and the flags.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use super::key::{Key, Scope, ValueKind};
use super::{ConfigError, FrontendConfig, KEYS, NodeConfig, SettingSource};

/// Where a gateway without a node listens by default. The ports of `quorate dev` are different.
const GATEWAY_LISTEN: &str = "127.0.0.1:8000";

/// The prefix of this project's environment variables.
const PREFIX: &str = "QUORATE_";

/// The variable for the interval of periodic background work in tests, which cannot wait for hours.
/// It has no key.
const TEST_INTERVAL: &str = "QUORATE_TEST_INTERVAL";

/// Variables of the CLI, scripts and tests, without [`PREFIX`]. A server may inherit them from the
/// user's shell, so they do not count as misspelled settings.
const TOOL_VARIABLES: &[&str] = &[
    "BASELINE",
    "BINARY",
    "CONFIG",
    "ENDPOINT",
    "FENCING_TOKEN",
    "LOG",
    "REGION",
    "SSH",
    "URL",
];
const TOOL_PREFIXES: &[&str] = &["FAULTS_", "SIM_", "TEST_", "UPDATE_"];

/// The settings of a node, by key.
pub(super) type Settings = BTreeMap<&'static str, Setting>;

/// A value and its source.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) text: String,
    pub(super) origin: SettingSource,
    /// The name that the user gave: the key or the variable.
    named: String,
}

impl Setting {
    fn new(named: impl Into<String>, text: impl ToString, origin: &SettingSource) -> Setting {
        Setting {
            text: text.to_string(),
            origin: origin.clone(),
            named: named.into(),
        }
    }

    pub(super) fn wrong(&self, reason: impl Into<String>) -> ConfigError {
        // An invalid URL may still contain `user:password@`.
        let value = match self.text.rsplit_once('@') {
            Some((user, host)) if user.contains(':') => format!("***@{host}"),
            _ => self.text.clone(),
        };
        ConfigError::Value {
            origin: self.origin.clone(),
            key: self.named.clone(),
            value,
            reason: reason.into(),
        }
    }
}

pub(super) fn load(
    path: &Path,
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<Vec<NodeConfig>, ConfigError> {
    let env: Vec<(String, String)> = env.into_iter().collect();
    let mut nodes = from_file(path)?;
    for settings in &mut nodes {
        override_settings(settings, env.clone(), overrides.clone())?;
    }
    check_unique_settings(&nodes)?;
    let test_interval = test_interval(&env)?;
    let nodes_in_process = nodes.len();
    let nodes = nodes.into_iter().map(|settings| {
        Ok(NodeConfig {
            test_interval,
            nodes_in_process,
            ..MergedSettings { path, settings }.node_config()?
        })
    });
    nodes.collect()
}

fn test_interval(env: &[(String, String)]) -> Result<Option<Duration>, ConfigError> {
    let Some((named, text)) = env.iter().find(|(name, _)| name == TEST_INTERVAL) else {
        return Ok(None);
    };
    let setting = Setting::new(named, text, &SettingSource::Environment);
    let interval = humantime::parse_duration(text);
    interval
        .map(Some)
        .map_err(|_| setting.wrong("expected a duration, such as 2s"))
}

/// Checks that the nodes of a machine do not share a setting of which each node needs its own.
fn check_unique_settings(nodes: &[Settings]) -> Result<(), ConfigError> {
    for key in KEYS.iter().filter(|key| key.scope == Scope::Unique) {
        let mut seen = BTreeSet::new();
        let given = nodes.iter().filter_map(|settings| settings.get(key.name));
        for setting in given.filter(|setting| setting.text != "none") {
            if !seen.insert(&setting.text) {
                return Err(
                    setting.wrong("must be unique per node; set it in each [nodes.NAME] table")
                );
            }
        }
    }
    Ok(())
}

/// Loads the settings of HTTP alone, for a gateway without a node. It has no file.
pub(super) fn load_http(
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<FrontendConfig, ConfigError> {
    let listen = Setting::new("http_listen", GATEWAY_LISTEN, &SettingSource::Flag);
    let mut settings = BTreeMap::from([("http_listen", listen)]);
    override_settings(&mut settings, env, overrides)?;
    let path = Path::new("");
    MergedSettings { path, settings }.frontends()
}

/// Adds the settings from the environment, and then those from flags.
fn override_settings(
    settings: &mut Settings,
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<(), ConfigError> {
    for (variable, text) in env {
        if let Some(key) = key_of_variable(&variable)? {
            settings.insert(
                key.name,
                Setting::new(variable, text, &SettingSource::Environment),
            );
        }
    }
    for (name, text) in overrides {
        let key = find(&name, SettingSource::Flag)?;
        settings.insert(key.name, Setting::new(name, text, &SettingSource::Flag));
    }
    Ok(())
}

/// Finds the key for an environment variable. `None` if the variable does not belong to this
/// configuration.
fn key_of_variable(variable: &str) -> Result<Option<&'static Key>, ConfigError> {
    let Some(name) = variable.strip_prefix(PREFIX) else {
        return Ok(None);
    };
    if let Some(key) = KEYS.iter().find(|key| key.variable() == variable) {
        return Ok(Some(key));
    }
    let is_tool_variable = TOOL_VARIABLES.contains(&name)
        || TOOL_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    // Kubernetes sets these for every service whose name begins with "quorate".
    let is_of_a_service = name == "PORT"
        || name.starts_with("PORT_")
        || name.starts_with("SERVICE_")
        || name.contains("_SERVICE_")
        || name.contains("_PORT_")
        || name.ends_with("_PORT");
    if is_tool_variable || is_of_a_service {
        return Ok(None);
    }
    Err(ConfigError::UnknownKey {
        origin: SettingSource::Environment,
        key: variable.to_owned(),
        nearest: nearest(&name.to_lowercase()).map(Key::variable),
    })
}

fn find(name: &str, origin: SettingSource) -> Result<&'static Key, ConfigError> {
    if let Some(key) = KEYS.iter().find(|key| key.name == name) {
        return Ok(key);
    }
    Err(ConfigError::UnknownKey {
        origin,
        key: name.to_owned(),
        nearest: nearest(name).map(|key| key.name.to_owned()),
    })
}

/// The most similar key, which the user may have meant.
fn nearest(name: &str) -> Option<&'static Key> {
    let similarity = |key: &&Key| (strsim::jaro_winkler(key.name, name) * 1000.0) as u32;
    KEYS.iter()
        .max_by_key(similarity)
        .filter(|key| similarity(key) >= 700)
}

/// Reads the settings of each node in a file. Settings outside of `[nodes.NAME]` are for all nodes.
pub(super) fn from_file(path: &Path) -> Result<Vec<Settings>, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        what: "configuration file",
        path: path.to_owned(),
        source,
        fix: "run `quorate init DIR` to generate one".into(),
    })?;
    let mut table: toml::Table = toml::from_str(&text).map_err(|error| ConfigError::Syntax {
        path: path.to_owned(),
        reason: error.to_string(),
    })?;
    if table.contains_key("endpoints") && !table.contains_key("quic_listen") {
        return Err(ConfigError::ClientConfig {
            path: path.to_owned(),
        });
    }
    let origin = SettingSource::File(path.to_owned());
    let Some(nodes) = table.remove("nodes") else {
        return Ok(vec![settings_in(table, "", &origin)?]);
    };
    let for_all = settings_in(table, "", &origin)?;
    let nodes = match nodes {
        toml::Value::Table(nodes) if !nodes.is_empty() => nodes,
        other => {
            let wrong = Setting::new("nodes", other, &origin);
            return Err(wrong.wrong("expected one table per node, such as [nodes.node-1]"));
        }
    };
    let mut all = Vec::new();
    for (name, own) in nodes {
        let place = format!("nodes.{name}");
        let toml::Value::Table(own) = own else {
            let wrong = Setting::new(&place, own, &origin);
            return Err(wrong.wrong(format!("expected a table [{place}]")));
        };
        let mut settings = for_all.clone();
        settings.extend(settings_in(own, &format!("{place}."), &origin)?);
        if let Some(second) = settings.insert("name", Setting::new(&place, name, &origin)) {
            return Err(second.wrong(format!(
                "node name is already set by [{place}]; remove this key"
            )));
        }
        all.push(settings);
    }
    Ok(all)
}

/// Reads the settings of a table. `place` is the position of the table in the file, for errors.
fn settings_in(
    table: toml::Table,
    place: &str,
    origin: &SettingSource,
) -> Result<Settings, ConfigError> {
    let mut settings = BTreeMap::new();
    for (name, value) in table {
        let key = find(&name, origin.clone())?;
        let named = format!("{place}{name}");
        let wrong = |reason| Setting::new(&named, &value, origin).wrong(reason);
        let text = text_of(key, &value).map_err(wrong)?;
        settings.insert(key.name, Setting::new(named, text, origin));
    }
    Ok(settings)
}

/// Converts a value of the file to the text that a variable or a flag would contain.
fn text_of(key: &Key, value: &toml::Value) -> Result<String, &'static str> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Integer(number) => Ok(number.to_string()),
        toml::Value::Boolean(flag) if key.form == ValueKind::Flag => Ok(flag.to_string()),
        toml::Value::Array(list) if key.form == ValueKind::List => {
            let texts = list.iter().map(toml::Value::as_str);
            let texts: Option<Vec<&str>> = texts.collect();
            match texts.ok_or("expected a list of strings")?.join(",") {
                none if none.is_empty() => Ok("none".to_owned()),
                texts => Ok(texts),
            }
        }
        _ => Err("expected a string or an integer"),
    }
}

/// The merged values of all sources. Later sources override earlier ones.
pub(super) struct MergedSettings<'a> {
    pub(super) path: &'a Path,
    settings: Settings,
}

impl MergedSettings<'_> {
    /// The text of a key, or its default.
    pub(super) fn setting(&self, name: &'static str) -> Result<Setting, ConfigError> {
        let key = KEYS
            .iter()
            .find(|key| key.name == name)
            .expect("key is in the settings table");
        if let Some(setting) = self.settings.get(name) {
            if setting.text.is_empty() {
                return Err(setting.wrong(format!("must not be empty ({})", key.meaning)));
            }
            return Ok(setting.clone());
        }
        let missing = || ConfigError::Missing {
            path: self.path.to_owned(),
            key: key.name,
            meaning: key.meaning,
        };
        let origin = SettingSource::File(self.path.to_owned());
        Ok(Setting::new(
            name,
            key.default.ok_or_else(missing)?,
            &origin,
        ))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{SIBLINGS_MAX, VALUE_BYTES_MAX};

    use super::*;
    use crate::config::size;

    /// Collects the `QUORATE_…` variables that a file or directory tree mentions.
    fn collect_variables(path: &Path, variables: &mut BTreeSet<String>) {
        if path.is_dir() {
            for entry in path.read_dir().unwrap() {
                collect_variables(&entry.unwrap().path(), variables);
            }
        } else if let Ok(text) = std::fs::read_to_string(path) {
            let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names = words.filter(|word| word.starts_with(PREFIX) && !word.ends_with('_'));
            variables.extend(names.map(str::to_owned));
        }
    }

    #[test]
    fn all_documented_variables_are_accepted() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut variables = BTreeSet::new();
        for path in ["README.md", "CONTRIBUTING.md", "benches", "docs", "scripts"] {
            collect_variables(&root.join(path), &mut variables);
        }
        assert!(variables.contains("QUORATE_SSH"));
        variables.retain(|variable| key_of_variable(variable).is_err());
        assert!(variables.is_empty(), "these stop a server: {variables:?}");
    }

    #[test]
    fn defaults_and_variable_names_are_consistent() {
        let default = |name| {
            let key = KEYS.iter().find(|key| key.name == name).unwrap();
            size::parse(key.default.unwrap()).unwrap()
        };
        assert_eq!(default("value_bytes_max"), VALUE_BYTES_MAX);
        assert_eq!(default("max_siblings"), SIBLINGS_MAX);
        let limits = quorate_node::Limits::default();
        assert_eq!(default("hedge_percent") as u32, limits.hedge_percent);
        let rate = default("background_bytes_per_second") as u64;
        assert_eq!(rate, limits.background_bytes_per_second);
        let rate = default("anti_entropy_bytes_per_second") as u64;
        assert_eq!(rate, limits.anti_entropy_bytes_per_second);
        assert_eq!(rate, limits.bootstrap_bytes_per_second);
        assert_eq!(default("requests_max"), limits.requests_max);
        let rate = default("stream_bytes_per_second") as u64;
        assert_eq!(rate, limits.stream_bytes_per_second);
        let http = quorate_gateway::Limits::default();
        assert_eq!(default("http_connections_max"), http.connections_max);
        assert_eq!(default("http_client_percent"), http.client_percent);
        assert_eq!(default("credential_percent"), http.credential_percent);
        let rate = default("http_bytes_per_second_min");
        assert_eq!(rate, http.bytes_per_second_min);
        let rate = default("http_requests_per_second_max");
        assert_eq!(rate, http.requests_per_second_max);
        let rate = default("http_bytes_per_second_max");
        assert_eq!(rate, http.bytes_per_second_max);
        let idle = KEYS
            .iter()
            .find(|key| key.name == "http_idle_timeout")
            .unwrap();
        let idle = humantime::parse_duration(idle.default.unwrap()).unwrap();
        assert_eq!(idle, http.idle_max);
        for key in KEYS {
            let variable = format!("QUORATE_{}", key.name.to_uppercase());
            assert_eq!(key_of_variable(&variable).unwrap(), Some(key));
        }
    }
}
