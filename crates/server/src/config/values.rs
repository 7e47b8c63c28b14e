//! Parses the value of each configuration key, as given in a file, a variable or a flag.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_gossip::ADDRESS_BYTES_MAX;
use quorate_transport::check_reachable;

use super::keys::{KEYS, Key};
use super::reserve::{self, DiskReserve};
use super::{
    BackupConfig, ConfigError, Durability, HttpConfig, LogFormat, Network, NodeConfig, Origin, size,
};

/// The largest `value_bytes_max` that may be configured. Several such values must fit into a
/// connection's send queue.
pub(super) const VALUE_BYTES_CEILING: usize = 64 << 20;

/// The lowest `memory_bytes`. The program needs about half of it before it has any data.
const MEMORY_BYTES_MIN: usize = 128 << 20;

/// Where a gateway without a node listens by default. The ports of `quorate dev` are different.
const GATEWAY_LISTEN: &str = "127.0.0.1:8000";

/// The valid range of intervals for periodic background work.
const INTERVAL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);

/// The minimum validity of certificates. With less, a node that is busy for a moment could miss its
/// renewal.
const VALID_MIN: Duration = Duration::from_secs(10);

/// The prefix of this project's environment variables.
const PREFIX: &str = "QUORATE_";

/// The variable for the interval of periodic background work in tests, which cannot wait for hours.
/// It has no key.
const TEST_INTERVAL: &str = "QUORATE_TEST_INTERVAL";

/// The settings of a node, by key.
pub(super) type Settings = BTreeMap<&'static str, Setting>;

/// A value and its source.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) text: String,
    origin: Origin,
    /// The name that the user gave: the key or the variable.
    named: String,
}

impl Setting {
    pub(super) fn wrong(&self, reason: impl Into<String>) -> ConfigError {
        ConfigError::Value {
            origin: self.origin.clone(),
            key: self.named.clone(),
            value: self.text.clone(),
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
    check_own_settings(&nodes)?;
    let test_interval = test_interval(&env)?;
    let nodes_in_process = nodes.len();
    let nodes = nodes.into_iter().map(|settings| {
        Ok(NodeConfig {
            test_interval,
            nodes_in_process,
            ..node_config(path, settings)?
        })
    });
    nodes.collect()
}

fn test_interval(env: &[(String, String)]) -> Result<Option<Duration>, ConfigError> {
    let Some((named, text)) = env.iter().find(|(name, _)| name == TEST_INTERVAL) else {
        return Ok(None);
    };
    let setting = Setting {
        text: text.clone(),
        origin: Origin::Environment,
        named: named.clone(),
    };
    let interval = humantime::parse_duration(text);
    interval
        .map(Some)
        .map_err(|_| setting.wrong("write a duration, such as 2s"))
}

/// Checks that the nodes of a machine do not share a setting of which each node needs its own.
fn check_own_settings(nodes: &[Settings]) -> Result<(), ConfigError> {
    const OWN: [&str; 8] = [
        "name",
        "data_dir",
        "quic_listen",
        "http_listen",
        "admin_listen",
        "redis_listen",
        "advertise",
        "certificate",
    ];
    for name in OWN {
        let mut seen = BTreeSet::new();
        let given = nodes.iter().filter_map(|settings| settings.get(name));
        for setting in given.filter(|setting| setting.text != "none") {
            if !seen.insert(&setting.text) {
                return Err(setting.wrong(
                    "two nodes of this machine have this value, but each needs its own: set it in \
                     each table [nodes.NAME]",
                ));
            }
        }
    }
    Ok(())
}

fn node_config(path: &Path, settings: Settings) -> Result<NodeConfig, ConfigError> {
    let values = Values { path, settings };
    Ok(NodeConfig {
        experiments: None,
        neighbours: None,
        nodes_in_process: 1,
        file: path.to_owned(),
        name: values.text("name")?.text,
        data_dir: outside_etc(values.path("data_dir")?),
        quic_listen: values.address("quic_listen")?,
        http: values.http()?,
        advertise: values.public_addresses("advertise")?.pop(),
        seeds: values.public_addresses("seeds")?,
        network: values.network()?,
        durability: values.durability()?,
        layout: values.path("layout")?,
        node: values.path_or_none("node")?,
        secret: values.path("secret")?,
        ca: values.path("ca")?,
        certificate: values.path("certificate")?,
        key: values.path("key")?,
        authority: values.path_or_none("authority")?,
        certificates_valid: values.validity("certificates_valid")?,
        value_bytes_max: values.size("value_bytes_max", 1, VALUE_BYTES_CEILING)?,
        max_siblings: values.size("max_siblings", 1, 1024)?,
        block_cache_bytes: values.size_or_auto("block_cache_bytes", 0)?,
        auto_cache_bytes_max: usize::MAX,
        memory_bytes: values.size_or_auto("memory_bytes", MEMORY_BYTES_MIN)?,
        requests_max: values.size("requests_max", 1, 1 << 20)?,
        hedge_percent: values.size("hedge_percent", 0, 100)?,
        background_bytes_per_second: values.size("background_bytes_per_second", 1, usize::MAX)?,
        anti_entropy_bytes_per_second: values.size(
            "anti_entropy_bytes_per_second",
            1,
            usize::MAX,
        )?,
        copy_bytes_per_second: values.size("copy_bytes_per_second", 1, usize::MAX)?,
        test_interval: None,
        disk_reserve: values.disk_reserve()?,
        slow_request: values.duration("slow_request")?,
        log_format: values.log_format()?,
        otlp_endpoint: values.otlp_endpoint()?,
        otlp_sample_percent: values.size("otlp_sample_percent", 0, 100)?,
        backups: values.backups()?,
    })
}

/// Only settings belong in `/etc`. So data that would be there is in `/var/lib` instead.
fn outside_etc(dir: PathBuf) -> PathBuf {
    let absolute = std::path::absolute(&dir).unwrap_or_default();
    match absolute.strip_prefix("/etc") {
        Ok(rest) => Path::new("/var/lib").join(rest),
        Err(_) => dir,
    }
}

/// Loads the settings of HTTP alone, for a gateway without a node. It has no file.
pub(super) fn load_http(
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<HttpConfig, ConfigError> {
    let listen = Setting {
        text: GATEWAY_LISTEN.to_owned(),
        origin: Origin::Flag,
        named: "http_listen".to_owned(),
    };
    let mut settings = BTreeMap::from([("http_listen", listen)]);
    override_settings(&mut settings, env, overrides)?;
    let path = Path::new("");
    Values { path, settings }.http()
}

/// Adds the settings from the environment, and then those from flags.
fn override_settings(
    settings: &mut Settings,
    env: impl IntoIterator<Item = (String, String)>,
    overrides: BTreeMap<String, String>,
) -> Result<(), ConfigError> {
    for (variable, text) in env {
        let Some(key) = key_of_variable(&variable)? else {
            continue;
        };
        let (origin, named) = (Origin::Environment, variable);
        settings.insert(
            key.name,
            Setting {
                text,
                origin,
                named,
            },
        );
    }
    for (name, text) in overrides {
        let key = find(&name, Origin::Flag)?;
        let (origin, named) = (Origin::Flag, name);
        settings.insert(
            key.name,
            Setting {
                text,
                origin,
                named,
            },
        );
    }
    Ok(())
}

/// Finds the key for an environment variable. `None` if the variable does not belong to this
/// configuration.
fn key_of_variable(variable: &str) -> Result<Option<&'static Key>, ConfigError> {
    let Some(name) = variable.strip_prefix(PREFIX) else {
        return Ok(None);
    };
    if let Some(key) = KEYS.iter().find(|key| key.variable == variable) {
        return Ok(Some(key));
    }
    let is_for_a_command = ["CONFIG", "ENDPOINT", "LOG", "REGION"].contains(&name)
        || variable == TEST_INTERVAL
        || name.starts_with("SIM_")
        || name.starts_with("FAULTS_")
        || name.starts_with("UPDATE_");
    // Kubernetes sets these for every service whose name begins with "quorate".
    let is_of_a_service = name == "PORT"
        || name.starts_with("PORT_")
        || name.starts_with("SERVICE_")
        || name.contains("_SERVICE_")
        || name.contains("_PORT_")
        || name.ends_with("_PORT");
    if is_for_a_command || is_of_a_service {
        return Ok(None);
    }
    Err(ConfigError::UnknownKey {
        origin: Origin::Environment,
        key: variable.to_owned(),
        nearest: nearest(&name.to_lowercase()).map(|key| key.variable.to_owned()),
    })
}

fn find(name: &str, origin: Origin) -> Result<&'static Key, ConfigError> {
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
        what: "the configuration",
        path: path.to_owned(),
        source,
        fix: "`quorate init DIR` creates a cluster with a configuration file for each node".into(),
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
    let origin = Origin::File(path.to_owned());
    let setting = |named: String, text: String| Setting {
        text,
        origin: origin.clone(),
        named,
    };
    let Some(nodes) = table.remove("nodes") else {
        return Ok(vec![settings_in(table, "", &origin)?]);
    };
    let for_all = settings_in(table, "", &origin)?;
    let nodes = match nodes {
        toml::Value::Table(nodes) if !nodes.is_empty() => nodes,
        other => {
            let wrong = setting("nodes".to_owned(), other.to_string());
            return Err(wrong.wrong("a table for each node is expected, such as [nodes.node-1]"));
        }
    };
    let mut all = Vec::new();
    for (name, own) in nodes {
        let place = format!("nodes.{name}");
        let toml::Value::Table(own) = own else {
            let wrong = setting(place.clone(), own.to_string());
            return Err(wrong.wrong(format!("a table is expected: write [{place}]")));
        };
        let mut settings = for_all.clone();
        settings.extend(settings_in(own, &format!("{place}."), &origin)?);
        if let Some(second) = settings.insert("name", setting(place.clone(), name)) {
            return Err(second.wrong(format!(
                "remove it, because [{place}] already names the node"
            )));
        }
        all.push(settings);
    }
    Ok(all)
}

/// Reads the settings of a table. `place` is the position of the table in the file, for errors.
fn settings_in(table: toml::Table, place: &str, origin: &Origin) -> Result<Settings, ConfigError> {
    let mut settings = BTreeMap::new();
    for (name, value) in table {
        let key = find(&name, origin.clone())?;
        let text = text_of(key, &value).map_err(|reason| {
            let wrong = Setting {
                text: value.to_string(),
                origin: origin.clone(),
                named: format!("{place}{name}"),
            };
            wrong.wrong(reason)
        })?;
        let origin = origin.clone();
        settings.insert(
            key.name,
            Setting {
                text,
                origin,
                named: format!("{place}{name}"),
            },
        );
    }
    Ok(settings)
}

/// Converts a value of the file to the text that a variable or a flag would contain.
fn text_of(key: &Key, value: &toml::Value) -> Result<String, &'static str> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Integer(number) => Ok(number.to_string()),
        toml::Value::Boolean(flag) if matches!(key.name, "http_insecure" | "redis_scripts") => {
            Ok(flag.to_string())
        }
        toml::Value::Array(list) if matches!(key.name, "seeds" | "http_hosts" | "http_origins") => {
            let texts = list.iter().map(toml::Value::as_str);
            let texts: Option<Vec<&str>> = texts.collect();
            match texts.ok_or("a list of texts is expected")?.join(",") {
                none if none.is_empty() => Ok("none".to_owned()),
                texts => Ok(texts),
            }
        }
        _ => Err("a text or a whole number is expected"),
    }
}

/// The merged values of all sources. Later sources override earlier ones.
pub(super) struct Values<'a> {
    path: &'a Path,
    settings: Settings,
}

impl Values<'_> {
    pub(super) fn text(&self, name: &'static str) -> Result<Setting, ConfigError> {
        let key = KEYS
            .iter()
            .find(|key| key.name == name)
            .expect("a key of the table");
        if let Some(setting) = self.settings.get(name) {
            if setting.text.is_empty() {
                return Err(setting.wrong(format!("it must not be empty: {}", key.meaning)));
            }
            return Ok(setting.clone());
        }
        let missing = || ConfigError::Missing {
            path: self.path.to_owned(),
            key: key.name,
            meaning: key.meaning,
        };
        Ok(Setting {
            text: key.default.ok_or_else(missing)?.to_owned(),
            origin: Origin::File(self.path.to_owned()),
            named: name.to_owned(),
        })
    }

    fn path(&self, name: &'static str) -> Result<PathBuf, ConfigError> {
        let setting = self.text(name)?;
        Ok(match &setting.origin {
            Origin::File(file) => file.parent().unwrap_or(Path::new("")).join(setting.text),
            _ => setting.text.into(),
        })
    }

    pub(super) fn path_or_none(&self, name: &'static str) -> Result<Option<PathBuf>, ConfigError> {
        match self.text(name)?.text.as_str() {
            "none" => Ok(None),
            _ => self.path(name).map(Some),
        }
    }

    pub(super) fn address(&self, name: &'static str) -> Result<SocketAddr, ConfigError> {
        let setting = self.text(name)?;
        setting.text.parse().map_err(|_| {
            setting.wrong(
                "write an IP address and a port, such as 127.0.0.1:7401, 0.0.0.0:7401 or [::]:7401",
            )
        })
    }

    /// Parses the addresses of nodes: one for `advertise`, and any number for `seeds`. Host names
    /// are allowed. `none` gives an empty list.
    fn public_addresses(&self, name: &'static str) -> Result<Vec<String>, ConfigError> {
        let setting = self.text(name)?;
        if setting.text == "none" {
            return Ok(Vec::new());
        }
        let all: Vec<String> = match name {
            "advertise" => vec![setting.text.clone()],
            _ => setting
                .text
                .split(',')
                .map(|a| a.trim().to_owned())
                .collect(),
        };
        for address in &all {
            check_reachable(address).map_err(|e| setting.wrong(e.to_string()))?;
            if address.len() > ADDRESS_BYTES_MAX {
                return Err(
                    setting.wrong(format!("at most {ADDRESS_BYTES_MAX} bytes are expected"))
                );
            }
        }
        Ok(all)
    }

    /// Parses a list that is separated by commas. `none` gives an empty one.
    pub(super) fn list(&self, name: &'static str) -> Result<Vec<String>, ConfigError> {
        let setting = self.text(name)?;
        if setting.text == "none" {
            return Ok(Vec::new());
        }
        Ok(setting
            .text
            .split(',')
            .map(|item| item.trim().to_owned())
            .collect())
    }

    /// `None` means that the layout determines the profile.
    fn network(&self) -> Result<Option<Network>, ConfigError> {
        let setting = self.text("network")?;
        match setting.text.as_str() {
            "auto" => Ok(None),
            "lan" => Ok(Some(Network::Lan)),
            "wan" => Ok(Some(Network::Wan)),
            _ => Err(setting.wrong(
                "write \"auto\", \"lan\" (nodes within one region) or \"wan\" (nodes in several \
                 regions)",
            )),
        }
    }

    fn durability(&self) -> Result<Durability, ConfigError> {
        let setting = self.text("durability")?;
        match setting.text.as_str() {
            "fsync" => Ok(Durability::Fsync),
            "os" => Ok(Durability::Os),
            _ => Err(setting.wrong(
                "write \"fsync\" (a write is acknowledged when it is on disk) or \"os\" (when the \
                 operating system has it: it survives a crash of the process, but not a power \
                 failure)",
            )),
        }
    }

    fn disk_reserve(&self) -> Result<DiskReserve, ConfigError> {
        let setting = self.text("disk_reserve")?;
        reserve::parse(&setting.text).map_err(|reason| setting.wrong(reason))
    }

    /// Parses a duration. 0 gives `None`.
    fn duration(&self, name: &'static str) -> Result<Option<Duration>, ConfigError> {
        let setting = self.text(name)?;
        if setting.text == "0" {
            return Ok(None);
        }
        match humantime::parse_duration(&setting.text) {
            Ok(duration) => Ok((!duration.is_zero()).then_some(duration)),
            Err(_) => Err(setting.wrong("write a duration, such as 250ms, 2s or 1h30m; or 0")),
        }
    }

    /// Parses the interval of a periodic task. It must be above 0, and short enough that the task
    /// does run.
    pub(super) fn interval(&self, name: &'static str) -> Result<Duration, ConfigError> {
        match self.duration(name)? {
            Some(interval) if INTERVAL_RANGE.contains(&interval) => Ok(interval),
            _ => Err(self
                .text(name)?
                .wrong("it must be from 10ms to 1 year; it cannot be turned off")),
        }
    }

    /// Parses the validity of certificates, which must leave enough time for renewal.
    fn validity(&self, name: &'static str) -> Result<Duration, ConfigError> {
        match self.duration(name)? {
            Some(valid) if valid >= VALID_MIN => Ok(valid),
            _ => Err(self
                .text(name)?
                .wrong("it must be at least 10s, such as 90d")),
        }
    }

    fn backups(&self) -> Result<Option<BackupConfig>, ConfigError> {
        let to = self.text("backup_to")?;
        let keep = self.text("backup_keep")?;
        let rule = match keep.text.as_str() {
            "all" => None,
            text => Some(text.parse().map_err(|reason: String| keep.wrong(reason))?),
        };
        let config = BackupConfig {
            to: to.text.clone(),
            key: self.path("backup_key")?,
            interval: self.interval("backup_interval")?,
            keep: rule,
            bytes_per_second: self.size("background_bytes_per_second", 1, usize::MAX)?,
        };
        Ok((to.text != "none").then_some(config))
    }

    fn log_format(&self) -> Result<LogFormat, ConfigError> {
        let setting = self.text("log_format")?;
        setting
            .text
            .parse()
            .map_err(|reason: String| setting.wrong(reason))
    }

    /// Parses the URL of an OpenTelemetry collector. Each signal has a path below it.
    fn otlp_endpoint(&self) -> Result<Option<String>, ConfigError> {
        let setting = self.text("otlp_endpoint")?;
        if setting.text == "none" {
            return Ok(None);
        }
        let url = setting.text.parse::<ureq::http::Uri>();
        let is_usable =
            url.is_ok_and(|url| url.scheme_str() == Some("http") && url.query().is_none());
        match is_usable {
            true => Ok(Some(setting.text.trim_end_matches('/').to_owned())),
            false => Err(setting.wrong(
                "write the URL of a collector that accepts OTLP over HTTP, such as \
                 http://127.0.0.1:4318. Nodes do not send it over HTTPS. If the traces must leave \
                 this machine encrypted, run an OpenTelemetry Collector here that forwards them",
            )),
        }
    }

    /// Parses a size. `auto` gives `None`.
    pub(super) fn size_or_auto(
        &self,
        name: &'static str,
        min: usize,
    ) -> Result<Option<usize>, ConfigError> {
        match self.text(name)?.text.as_str() {
            "auto" => Ok(None),
            _ => self.size(name, min, usize::MAX).map(Some),
        }
    }

    pub(super) fn size(
        &self,
        name: &'static str,
        min: usize,
        max: usize,
    ) -> Result<usize, ConfigError> {
        let setting = self.text(name)?;
        let size = size::parse(&setting.text).map_err(|reason| setting.wrong(reason))?;
        if size < min || size > max {
            return Err(setting.wrong(match max {
                usize::MAX => format!("it must be at least {min}"),
                _ => format!("it must be from {min} to {max}"),
            }));
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{SIBLINGS_MAX, VALUE_BYTES_MAX};

    use super::*;

    #[test]
    fn a_configuration_in_etc_has_its_data_in_var_lib() {
        let data = |dir: &str| outside_etc(dir.into());
        assert_eq!(
            data("/etc/quorate/node-1/data"),
            Path::new("/var/lib/quorate/node-1/data")
        );
        assert_eq!(data("/srv/etc/data"), Path::new("/srv/etc/data"));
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
        assert_eq!(rate, limits.bootstrap_bytes_per_second);
        let rate = default("copy_bytes_per_second") as u64;
        assert_eq!(rate, limits.copy_bytes_per_second);
        let http = quorate_gateway::Limits::default();
        assert_eq!(default("http_connections_max"), http.connections_max);
        assert_eq!(default("http_client_percent"), http.client_percent);
        let rate = default("http_bytes_per_second_min");
        assert_eq!(rate, http.bytes_per_second_min);
        let rate = default("http_requests_per_second_max");
        assert_eq!(rate, http.requests_per_second_max);
        let rate = default("http_bytes_per_second_max");
        assert_eq!(rate, http.bytes_per_second_max);
        let idle = KEYS.iter().find(|key| key.name == "http_idle_max").unwrap();
        let idle = humantime::parse_duration(idle.default.unwrap()).unwrap();
        assert_eq!(idle, http.idle_max);
        for key in KEYS {
            assert_eq!(key.variable, format!("QUORATE_{}", key.name.to_uppercase()));
        }
    }
}
