//! Collects the raw text of each setting from the configuration file, the environment and flags.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use quorate_protocol::{parse_duration_with_units, read_text};

use super::addresses::{MACHINE_KEYS, NODE_KEYS, check_access_settings};
use super::key::{Key, Scope, ValueKind};
use super::{ConfigError, KEYS, NodeConfig, SettingSource};

/// The default address of a standalone gateway. It does not clash with the ports of `quorate dev`.
const GATEWAY_LISTEN: &str = "127.0.0.1:8000";

/// The prefix of this project's environment variables.
const PREFIX: &str = "QUORATE_";

/// Overrides the interval of periodic background work, because tests cannot wait for hours. This
/// variable has no corresponding configuration key.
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
    /// The name under which the user set the value: the configuration key or the environment
    /// variable.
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

    pub(super) fn invalid_value(&self, reason: impl Into<String>) -> ConfigError {
        // Redact any `user:password@` part, which even an invalid URL may contain.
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

/// Parses the configurations of all nodes in `text`, the contents of the file at `path`.
pub(super) fn load_text(
    path: &Path,
    text: &str,
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<Vec<NodeConfig>, ConfigError> {
    let env: Vec<(String, String)> = env.into_iter().collect();
    let mut nodes = from_text(path, text)?;
    let mut overridden = Settings::new();
    override_settings(&mut overridden, env.clone(), overrides)?;
    if nodes.len() > 1 {
        assign_addresses_to_machine(&mut overridden);
    }
    for settings in &mut nodes {
        settings.extend(overridden.clone());
    }
    check_unique_settings(&nodes)?;
    let test_interval = test_interval(&env)?;
    let nodes_in_process = nodes.len();
    let nodes: Vec<_> = nodes
        .into_iter()
        .map(|settings| MergedSettings { path, settings })
        .collect();
    check_access_settings(&nodes)?;
    let nodes = nodes.iter().map(|settings| {
        Ok(NodeConfig {
            test_interval,
            nodes_in_process,
            ..settings.node_config()?
        })
    });
    nodes.collect()
}

/// Turns overrides of a node's client addresses into the corresponding machine addresses.
///
/// An override applies to all nodes of the process, which cannot each bind the same address. This
/// way, one container environment serves any number of nodes.
fn assign_addresses_to_machine(overrides: &mut Settings) {
    for (node_key, machine_key) in NODE_KEYS.into_iter().zip(MACHINE_KEYS) {
        if overrides.contains_key(machine_key) {
            continue;
        }
        let Some(setting) = overrides.remove(node_key) else {
            continue;
        };
        // Disabling a frontend also closes the nodes' own ports.
        if setting.text == "none" {
            overrides.insert(node_key, setting.clone());
        }
        overrides.insert(machine_key, setting);
    }
}

fn test_interval(env: &[(String, String)]) -> Result<Option<Duration>, ConfigError> {
    let Some((named, text)) = env.iter().find(|(name, _)| name == TEST_INTERVAL) else {
        return Ok(None);
    };
    let setting = Setting::new(named, text, &SettingSource::Environment);
    let interval = parse_duration_with_units(text);
    interval
        .map(Some)
        .map_err(|_| setting.invalid_value("expected a duration, such as 2s"))
}

/// Checks that each [`Scope::Unique`] setting differs between the nodes of a machine.
fn check_unique_settings(nodes: &[Settings]) -> Result<(), ConfigError> {
    for key in KEYS.iter().filter(|key| key.scope == Scope::Unique) {
        let mut seen = BTreeSet::new();
        let given = nodes.iter().filter_map(|settings| settings.get(key.name));
        for setting in given.filter(|setting| setting.text != "none") {
            if !seen.insert(&setting.text) {
                let hint = if NODE_KEYS.contains(&key.name) {
                    format!("set only machine_{} instead", key.name)
                } else {
                    "set it in each [nodes.NAME] table".to_owned()
                };
                return Err(setting.invalid_value(format!("must be unique per node; {hint}")));
            }
        }
    }
    Ok(())
}

/// Collects the settings of a standalone gateway, which has no configuration file.
pub(super) fn load_gateway_settings(
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<MergedSettings<'static>, ConfigError> {
    let listen = Setting::new("http_listen", GATEWAY_LISTEN, &SettingSource::Flag);
    let mut settings = BTreeMap::from([("http_listen", listen)]);
    override_settings(&mut settings, env, overrides)?;
    let path = Path::new("");
    Ok(MergedSettings { path, settings })
}

/// Adds the settings from the environment, and then those from flags.
fn override_settings(
    settings: &mut Settings,
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<(), ConfigError> {
    for (variable, text) in env {
        if let Some(key) = find_key_for_variable(&variable)? {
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
fn find_key_for_variable(variable: &str) -> Result<Option<&'static Key>, ConfigError> {
    let Some(name) = variable.strip_prefix(PREFIX) else {
        return Ok(None);
    };
    if let Some(key) = KEYS.iter().find(|key| key.variable() == variable) {
        return Ok(Some(key));
    }
    let is_tool_variable = TOOL_VARIABLES.contains(&name)
        || TOOL_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    // Ignore the variables that Kubernetes sets for services whose names begin with "quorate".
    let is_service_variable = name == "PORT"
        || name.starts_with("PORT_")
        || name.starts_with("SERVICE_")
        || name.contains("_SERVICE_")
        || name.contains("_PORT_")
        || name.ends_with("_PORT");
    if is_tool_variable || is_service_variable {
        return Ok(None);
    }
    Err(ConfigError::UnknownKey {
        origin: SettingSource::Environment,
        key: variable.to_owned(),
        nearest: nearest_key(&name.to_lowercase()).map(Key::variable),
    })
}

fn find(name: &str, origin: SettingSource) -> Result<&'static Key, ConfigError> {
    if let Some(key) = KEYS.iter().find(|key| key.name == name) {
        return Ok(key);
    }
    Err(ConfigError::UnknownKey {
        origin,
        key: name.to_owned(),
        nearest: nearest_key(name).map(|key| key.name.to_owned()),
    })
}

/// Returns the most similar key, to suggest for a misspelled name.
fn nearest_key(name: &str) -> Option<&'static Key> {
    let similarity = |key: &&Key| (strsim::jaro_winkler(key.name, name) * 1000.0) as u32;
    KEYS.iter()
        .max_by_key(similarity)
        .filter(|key| similarity(key) >= 700)
}

/// Reads each node's settings from a file. Settings outside `[nodes.NAME]` apply to all nodes.
pub(super) fn from_file(path: &Path) -> Result<Vec<Settings>, ConfigError> {
    from_text(path, &read_file(path)?)
}

/// Reads the text of each node's settings, for a file that is meant for another host. It neither
/// parses the values nor resolves paths.
///
/// # Errors
///
/// If the file is unreadable or malformed, or has an unknown key.
pub fn read_settings(path: &Path) -> Result<Vec<BTreeMap<&'static str, String>>, ConfigError> {
    let nodes = from_file(path)?.into_iter();
    Ok(nodes
        .map(|node| node.into_iter().map(|(key, it)| (key, it.text)).collect())
        .collect())
}

pub(super) fn read_file(path: &Path) -> Result<String, ConfigError> {
    read_text(path).map_err(|source| ConfigError::Read {
        what: "configuration file",
        path: path.to_owned(),
        source,
        fix: "run `quorate init DIR` to generate one".into(),
    })
}

fn from_text(path: &Path, text: &str) -> Result<Vec<Settings>, ConfigError> {
    let mut table: toml::Table = toml::from_str(text).map_err(|error| ConfigError::Syntax {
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
        return Ok(vec![parse_table(table, "", &origin)?]);
    };
    let common = parse_table(table, "", &origin)?;
    let nodes = match nodes {
        toml::Value::Table(nodes) if !nodes.is_empty() => nodes,
        other => {
            let setting = Setting::new("nodes", other, &origin);
            return Err(
                setting.invalid_value("expected one table per node, such as [nodes.node-1]")
            );
        }
    };
    let mut all = Vec::new();
    for (name, own) in nodes {
        let table_path = format!("nodes.{name}");
        let toml::Value::Table(own) = own else {
            let setting = Setting::new(&table_path, own, &origin);
            return Err(setting.invalid_value(format!("expected a table [{table_path}]")));
        };
        let mut settings = common.clone();
        settings.extend(parse_table(own, &format!("{table_path}."), &origin)?);
        if let Some(second) = settings.insert("name", Setting::new(&table_path, name, &origin)) {
            return Err(second.invalid_value(format!(
                "node name is already set by [{table_path}]; remove this key"
            )));
        }
        all.push(settings);
    }
    Ok(all)
}

/// Reads the settings in a TOML table. `key_prefix` is the table's path in the file, for error
/// messages.
fn parse_table(
    table: toml::Table,
    key_prefix: &str,
    origin: &SettingSource,
) -> Result<Settings, ConfigError> {
    let mut settings = BTreeMap::new();
    for (name, value) in table {
        let key = find(&name, origin.clone())?;
        let named = format!("{key_prefix}{name}");
        let text = to_setting_text(key, &value)
            .map_err(|reason| Setting::new(&named, &value, origin).invalid_value(reason))?;
        let setting = Setting::new(named, text, origin);
        if key.scope == Scope::Machine && !key_prefix.is_empty() {
            return Err(setting.invalid_value(
                "applies to all nodes of the file; set it above the [nodes.NAME] tables",
            ));
        }
        settings.insert(key.name, setting);
    }
    Ok(settings)
}

/// Converts a TOML value to the text that an environment variable or a flag would contain.
fn to_setting_text(key: &Key, value: &toml::Value) -> Result<String, &'static str> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Integer(number) => Ok(number.to_string()),
        toml::Value::Boolean(flag) if key.form == ValueKind::Flag => Ok(flag.to_string()),
        toml::Value::Array(list) if key.form == ValueKind::List => {
            let texts: Option<Vec<&str>> = list.iter().map(toml::Value::as_str).collect();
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
    /// Whether the file, the environment or a flag sets this key.
    pub(super) fn is_explicit(&self, name: &str) -> bool {
        self.settings.contains_key(name)
    }

    /// Returns the configured value of a key, or its default.
    pub(super) fn setting(&self, name: &'static str) -> Result<Setting, ConfigError> {
        let key = KEYS
            .iter()
            .find(|key| key.name == name)
            .expect("key is in the settings table");
        if let Some(setting) = self.settings.get(name) {
            if setting.text.is_empty() {
                return Err(setting.invalid_value(format!("must not be empty ({})", key.meaning)));
            }
            return Ok(setting.clone());
        }
        let default = key.default.ok_or_else(|| ConfigError::Missing {
            path: self.path.to_owned(),
            key: key.name,
            meaning: key.meaning,
        })?;
        let origin = SettingSource::File(self.path.to_owned());
        Ok(Setting::new(name, default, &origin))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{SIBLINGS_MAX, VALUE_BYTES_MAX};

    use super::*;
    use crate::config::size;

    #[test]
    fn origins_are_written_as_browsers_send_them() {
        for (text, expected) in [
            ("HTTPS://Shop.Example.org:443", "https://shop.example.org"),
            ("http://localhost:80", "http://localhost"),
            ("http://localhost:443", "http://localhost:443"),
        ] {
            let setting = Setting::new("http_origins", text, &SettingSource::Flag);
            assert_eq!(
                crate::config::parse::web_origin(&setting).unwrap(),
                expected
            );
        }
    }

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
        variables.retain(|variable| find_key_for_variable(variable).is_err());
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
        let idle = parse_duration_with_units(idle.default.unwrap()).unwrap();
        assert_eq!(idle, http.idle_max);
        for key in KEYS {
            let variable = format!("QUORATE_{}", key.name.to_uppercase());
            assert_eq!(find_key_for_variable(&variable).unwrap(), Some(key));
        }
    }
}
