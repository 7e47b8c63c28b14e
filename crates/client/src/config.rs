//! The client's configuration: `client.toml`, as `quorate init` writes it.

use std::env;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use quorate_protocol::read_text;
use quorate_transport::{CredentialsError, PemText};
use serde::{Deserialize, Deserializer, Serialize};

use crate::local;

/// Connection settings: endpoints, TLS credentials and region. For the request timeout, see
/// [`Client::with_timeout`](crate::Client::with_timeout).
///
/// ```
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::{ClientConfig, Pem};
///
/// let from_file = ClientConfig::load("cluster/client.toml")?;
/// let mut from_memory = ClientConfig::new(
///     ["db1.example.org:7401"],
///     "/etc/quorate/ca.pem",
///     std::env::var("CLIENT_CERTIFICATE")?,
///     Pem::Text(std::env::var("CLIENT_KEY")?),
/// );
/// from_memory.region = Some("eu".to_owned());
/// # Ok(())
/// # }
/// ```
// Unknown keys are rejected because they are usually typos. To keep client.toml readable by older
// clients, later versions must write a new key only if the user opts in.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// The QUIC addresses (`host:port`) of one or more seed nodes. The client discovers the others.
    pub endpoints: Vec<String>,
    /// The cluster's CA certificate.
    pub ca: Pem,
    /// This client's certificate.
    pub certificate: Pem,
    /// The certificate's private key.
    pub key: Pem,
    /// The client's local region, which receives all requests unless it is [down](crate#regions).
    /// Defaults to the region with the lowest round-trip time at connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Whether to fail over to the nearest other region while the local one is down. Defaults to
    /// `true`.
    ///
    /// Another region may lack recent writes, so disable failover if such stale reads are
    /// unacceptable, or if you use locks with `local_conditions`. Without failover, `region` must
    /// be set, unless all endpoints are in one region.
    #[serde(default = "enabled", skip_serializing_if = "is_enabled")]
    pub region_failover: bool,
    /// Node URLs for clients of the HTTP API. The Rust client ignores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) urls: Vec<String>,
}

fn enabled() -> bool {
    true
}

fn is_enabled(setting: &bool) -> bool {
    *setting
}

/// A PEM certificate or key, as a file or inline.
///
/// A string converts to `Text` if it contains `-----BEGIN`, and to `File` otherwise. Errors print
/// paths, so use `Pem::Text` for a secret that may be malformed.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Pem {
    /// The path of the file. A connected client reloads it within five seconds of a change.
    File(PathBuf),
    /// Inline PEM data.
    Text(String),
}

impl From<String> for Pem {
    fn from(text: String) -> Self {
        if text.contains("-----BEGIN") {
            Pem::Text(text)
        } else {
            Pem::File(text.into())
        }
    }
}

impl From<&str> for Pem {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<PathBuf> for Pem {
    fn from(path: PathBuf) -> Self {
        Pem::File(path)
    }
}

impl From<&Path> for Pem {
    fn from(path: &Path) -> Self {
        Pem::File(path.to_owned())
    }
}

impl<'de> Deserialize<'de> for Pem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Pem::from)
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::File(path) => path.fmt(f),
            // Do not print the text, because it may be a private key.
            Pem::Text(_) => f.write_str("(text)"),
        }
    }
}

impl Pem {
    pub(crate) fn read(&self, label: &'static str) -> Result<PemText, CredentialsError> {
        match self {
            Pem::File(path) => PemText::read(path, label),
            Pem::Text(text) => Ok(PemText::new(text, label)),
        }
    }
}

/// An error in the client configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// `QUORATE_CONFIG` is not set, and the current user has no running `quorate dev` cluster.
    #[error(
        "no cluster configured; set QUORATE_CONFIG to the client.toml from `quorate init`, or \
         start `quorate dev`"
    )]
    NoCluster,
    /// The file cannot be read.
    #[error(
        "cannot read {}: {source}; set QUORATE_CONFIG to the client.toml from `quorate init`",
        .path.display()
    )]
    #[non_exhaustive]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is not a valid client configuration.
    #[error("{}: {reason}", .path.display())]
    #[non_exhaustive]
    Invalid {
        /// The path of the file.
        path: PathBuf,
        /// The validation error.
        reason: String,
    },
    /// A URL was given instead of a path.
    #[error(
        "cannot connect to {url}: HTTP URLs are not supported; pass the path to a client.toml, \
         or use Client::from_env() with `quorate dev`"
    )]
    #[non_exhaustive]
    Url {
        /// The URL.
        url: String,
    },
    /// No endpoint is configured.
    #[error("no endpoints configured; specify at least one QUIC address, such as 127.0.0.1:7401")]
    NoEndpoints,
    /// The configured region does not exist in the cluster.
    #[error(
        "unknown region \"{region}\": expected one of {}; omit it to use the nearest region",
        regions.join(", ")
    )]
    #[non_exhaustive]
    UnknownRegion {
        /// The configured name.
        region: String,
        /// The cluster's regions.
        regions: Vec<String>,
    },
    /// Failover is off, no region is configured, and the endpoints may be in several regions.
    #[error(
        "region is required when region_failover is false; set region in client.toml or \
         QUORATE_REGION to one of {}",
        regions.join(", ")
    )]
    #[non_exhaustive]
    NoRegion {
        /// The cluster's regions.
        regions: Vec<String>,
    },
}

impl ClientConfig {
    /// Creates a configuration from seed addresses (`host:port`), the CA certificate, the client
    /// certificate and its private key.
    #[must_use]
    pub fn new(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        ca: impl Into<Pem>,
        certificate: impl Into<Pem>,
        key: impl Into<Pem>,
    ) -> Self {
        ClientConfig {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            ca: ca.into(),
            certificate: certificate.into(),
            key: key.into(),
            region: None,
            region_failover: true,
            urls: Vec::new(),
        }
    }

    /// Loads the configuration from the same environment variables as the CLI:
    ///
    /// - `QUORATE_CONFIG` is the path of `client.toml`. It defaults to that of the current user's
    ///   `quorate dev` cluster.
    /// - `QUORATE_ENDPOINT` overrides the endpoints with a comma-separated list, and clears the
    ///   file's region.
    /// - `QUORATE_REGION` overrides the region.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`].
    pub fn from_env() -> Result<Self, ConfigError> {
        let file = match env::var_os("QUORATE_CONFIG").filter(|path| !path.is_empty()) {
            Some(path) => path.into(),
            None => local::client_config().ok_or(ConfigError::NoCluster)?,
        };
        let endpoints = non_empty_env_var("QUORATE_ENDPOINT")
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .filter(|endpoint| !endpoint.is_empty())
            .map(str::to_owned)
            .collect();
        let config = ClientConfig::load(file)?;
        Ok(config.with(endpoints, non_empty_env_var("QUORATE_REGION")))
    }

    /// Reads a configuration file. Relative paths in it are relative to its directory.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`], naming the file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let text = read_text(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        let invalid = |reason: String| ConfigError::Invalid {
            path: path.to_owned(),
            reason,
        };
        let mut config: ClientConfig = toml::from_str(&text).map_err(|error| {
            invalid(if is_node_config(&text) {
                "expected a client configuration, found a node configuration; use the \
                 client.toml from `quorate init`"
                    .into()
            } else if text.contains("PRIVATE KEY") {
                // Report only the message, because the full error quotes the offending line, which
                // may contain the private key.
                error.message().to_owned()
            } else {
                error.to_string()
            })
        })?;
        if config.endpoints.is_empty() {
            return Err(invalid(
                "endpoints is empty; specify at least one QUIC address".into(),
            ));
        }
        let base = path.parent().unwrap_or(Path::new(""));
        for pem in [&mut config.ca, &mut config.certificate, &mut config.key] {
            if let Pem::File(file) = pem {
                *file = base.join(&*file);
            }
        }
        Ok(config)
    }
}

impl TryFrom<&str> for ClientConfig {
    type Error = ConfigError;

    /// Reads the configuration file at this path.
    fn try_from(path: &str) -> Result<Self, ConfigError> {
        if path.contains("://") {
            Err(ConfigError::Url {
                url: path.to_owned(),
            })
        } else {
            ClientConfig::load(path)
        }
    }
}

macro_rules! impl_try_from_path {
    ($($path:ty),* => $load:expr) => {$(
        impl TryFrom<$path> for ClientConfig {
            type Error = ConfigError;

            /// Reads the configuration file at this path.
            fn try_from(path: $path) -> Result<Self, ConfigError> {
                $load(&path)
            }
        }
    )*};
}

impl_try_from_path!(&Path, &PathBuf, PathBuf => ClientConfig::load);
impl_try_from_path!(&String, String => <ClientConfig as TryFrom<&str>>::try_from);

fn non_empty_env_var(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns whether `text` is a node's configuration file rather than a client's.
fn is_node_config(text: &str) -> bool {
    let table = text.parse::<toml::Table>();
    table.is_ok_and(|table| table.contains_key("quic_listen") || table.contains_key("data_dir"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_file_and_the_mistake() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        let error = ClientConfig::load(&path).unwrap_err().to_string();
        assert!(
            error.contains("client.toml") && error.contains("quorate init"),
            "{error}"
        );

        std::fs::write(&path, "endpoint = []\n").unwrap();
        let error = ClientConfig::load(&path).unwrap_err().to_string();
        assert!(
            error.contains("client.toml") && error.contains("`endpoint`"),
            "{error}"
        );

        std::fs::write(&path, "name = \"node-1\"\ndata_dir = \"node-1/data\"\n").unwrap();
        let error = ClientConfig::load(&path).unwrap_err().to_string();
        assert!(error.contains("a node configuration"), "{error}");

        let rest = "ca = \"ca.pem\"\ncertificate = \"/c.pem\"\nkey = \"k\"\n";
        std::fs::write(&path, format!("endpoints = []\n{rest}")).unwrap();
        let error = ClientConfig::load(&path).unwrap_err().to_string();
        assert!(error.contains("endpoints is empty"), "{error}");

        std::fs::write(&path, format!("endpoints = [\"h:1\"]\n{rest}")).unwrap();
        let config = ClientConfig::load(&path).unwrap();
        assert_eq!(config.ca, Pem::File(dir.path().join("ca.pem")));
        assert_eq!(config.certificate, "/c.pem".into());
        assert_eq!(config.region, None);
        let same = ClientConfig::try_from(path.to_str().unwrap());
        assert_eq!(same.unwrap(), config);
        assert_eq!(ClientConfig::try_from(&path).unwrap(), config);
        let error = ClientConfig::try_from("http://127.0.0.1:8080").unwrap_err();
        assert!(error.to_string().contains("Client::from_env()"), "{error}");

        std::fs::write(
            &path,
            format!("endpoints = [\"h:1\"]\n{rest}region = \"eu\"\n"),
        )
        .unwrap();
        let config = ClientConfig::load(&path).unwrap();
        assert_eq!(config.region.as_deref(), Some("eu"));
    }

    #[test]
    fn certificates_can_be_text_and_never_appear_in_logs() {
        let text = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n";
        let config = ClientConfig::new(["h:1"], "ca.pem", PathBuf::from("c.pem"), text);
        assert_eq!(config.key, Pem::Text(text.to_owned()));
        assert!(!format!("{config:?}").contains("secret"));

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        std::fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
        let loaded = ClientConfig::load(&path).unwrap();
        assert_eq!(loaded.key, config.key);
        assert_eq!(loaded.ca, Pem::File(dir.path().join("ca.pem")));
    }

    #[test]
    fn overriding_endpoints_clears_the_region() {
        let mut config = ClientConfig::new(["h:1"], "ca.pem", "c.pem", "k.pem");
        config.region = Some("eu".to_owned());
        let us = Some("us".to_owned());
        assert_eq!(config.clone().with(Vec::new(), None), config);
        assert_eq!(config.clone().with(Vec::new(), us.clone()).region, us);
        let endpoints = vec!["h:2".to_owned()];
        assert_eq!(
            config.clone().with(endpoints.clone(), us.clone()).region,
            us
        );
        let other = config.with(endpoints, None);
        assert_eq!(
            (&*other.endpoints, other.region),
            (&["h:2".to_owned()][..], None)
        );
    }
}
