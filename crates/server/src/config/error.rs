//! Configuration errors. Each says what is wrong, where, and how to fix it.

use std::fmt;
use std::io;
use std::path::PathBuf;

use quorate_transport::CredentialsError;

/// The source of a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SettingSource {
    /// The configuration file.
    File(PathBuf),
    /// An environment variable.
    Environment,
    /// A command-line flag.
    Flag,
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::File(path) => write!(f, "{}", path.display()),
            SettingSource::Environment => f.write_str("environment"),
            SettingSource::Flag => f.write_str("command line"),
        }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("failed to read {what} {}: {source}; {fix}", .path.display())]
    Read {
        /// The purpose of the file.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
        /// A hint on how to fix the error.
        fix: String,
    },
    /// The file is not valid TOML.
    #[error("{}: {reason}", .path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The position and the reason, as reported by the parser.
        reason: String,
    },
    /// The file is a client's configuration.
    #[error(
        "{} is a client configuration; use a node configuration from `quorate init`, such as \
         node-1.toml",
        .path.display()
    )]
    ClientConfig {
        /// The file.
        path: PathBuf,
    },
    /// The key does not exist.
    #[error("{origin}: unknown key '{key}'{}", format_suggestion(.nearest.as_deref()))]
    UnknownKey {
        /// Where the key was given.
        origin: SettingSource,
        /// The key.
        key: String,
        /// The most similar valid key.
        nearest: Option<String>,
    },
    /// A required key is missing.
    #[error("{}: missing required key '{key}' ({meaning})", .path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The key.
        key: &'static str,
        /// The key's help text.
        meaning: &'static str,
    },
    /// A node with data from an earlier version relies on defaults that have changed.
    #[error(
        "explicit settings required: {} is from a version before 0.4.0, which had other defaults; \
         set {} at the top of {}, or in the environment",
        .data_dir.display(), .settings.join(" and "), .config.display()
    )]
    ChangedDefaults {
        /// The configuration file.
        config: PathBuf,
        /// The data directory.
        data_dir: PathBuf,
        /// Each missing key with its possible values.
        settings: Vec<String>,
    },
    /// The value of a key is invalid.
    #[error("{origin}: {key} = {value:?}: {reason}")]
    Value {
        /// Where the value was given.
        origin: SettingSource,
        /// The name of the key or the environment variable.
        key: String,
        /// The given value.
        value: String,
        /// The problem and the expected value.
        reason: String,
    },
    /// A file can be read, but its contents are not usable.
    #[error("{} ({key} in {}): {reason}", .path.display(), .config.display())]
    Unusable {
        /// The key that names the file.
        key: &'static str,
        /// The configuration file.
        config: PathBuf,
        /// The file.
        path: PathBuf,
        /// The problem and a hint.
        reason: String,
    },
    /// The certificate, the key or the CA is not usable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

fn format_suggestion(nearest: Option<&str>) -> String {
    match nearest {
        Some(nearest) => format!("; did you mean '{nearest}'?"),
        None => format!(
            "; valid keys: {}",
            super::KEYS
                .iter()
                .map(|key| key.name)
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}
