//! The configuration of the frontends for HTTP and Redis clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_gateway::{AccessRules, Limits, RouteScope, ServerTls};

use super::sources::MergedSettings;
use super::{ClientAddresses, ConfigError, sizes};
use crate::host::resources::HostResources;

/// How a node or a gateway serves HTTP and Redis clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FrontendConfig {
    /// Its own addresses. A node whose machine has an HTTP address may have none.
    pub addresses: ClientAddresses,
    /// Whether the same ports are also served at `::1`, because many clients use this address for
    /// `localhost`. Only `quorate dev` sets it.
    pub(crate) adds_ipv6_loopback: bool,
    /// Which clients may send requests.
    pub access: AccessRules,
    /// The certificate chain for HTTPS. `None` for plain HTTP.
    pub certificate: Option<PathBuf>,
    /// The private key of the certificate for HTTPS.
    pub key: Option<PathBuf>,
    /// The limits that apply to clients. The memory limits for bodies and responses are filled in
    /// at startup.
    pub limits: Limits,
    /// The configured memory limit for request bodies, in bytes. `None` derives it from the
    /// machine's memory.
    pub(super) body_bytes_max: Option<usize>,
    /// Like `body_bytes_max`, for buffered responses.
    pub(super) response_bytes_max: Option<usize>,
}

impl FrontendConfig {
    /// Reads the settings of a standalone gateway: the `QUORATE_…` variables in `env`, then
    /// `overrides`, which maps keys to values as given by flags.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`].
    pub fn load(
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Self, ConfigError> {
        let mut config = super::sources::load_gateway_settings(env, overrides)?.frontends()?;
        let memory = sizes::saturating_usize(HostResources::read().memory_bytes);
        config.set_default_memory(sizes::default_http_memory(memory / 8));
        Ok(config)
    }

    /// Sets the memory limits for request bodies and for responses to `bytes` each, unless they are
    /// configured explicitly.
    pub(crate) fn set_default_memory(&mut self, bytes: usize) {
        self.limits.body_bytes_max = self.body_bytes_max.unwrap_or(bytes);
        self.limits.response_bytes_max = self.response_bytes_max.unwrap_or(bytes);
    }

    /// Loads the HTTPS certificate, if one is configured. `file` is the configuration file to name
    /// in errors.
    pub(crate) fn load_tls(&self, file: &Path) -> Result<Option<ServerTls>, ConfigError> {
        let (Some(certificate), Some(key)) = (&self.certificate, &self.key) else {
            return Ok(None);
        };
        let tls = ServerTls::load(certificate, key).map_err(|reason| ConfigError::Unusable {
            key: "http_certificate and http_key",
            config: file.to_owned(),
            path: certificate.clone(),
            reason,
        })?;
        Ok(Some(tls))
    }
}

impl MergedSettings<'_> {
    /// Parses the HTTP and Redis frontend settings.
    pub(super) fn frontends(&self) -> Result<FrontendConfig, ConfigError> {
        let certificate = self.http_certificate()?;
        let key = self.http_key()?;
        if certificate.is_some() != key.is_some() {
            let setting = self.setting("http_certificate")?;
            return Err(setting.invalid_value("http_certificate and http_key must be set together"));
        }
        let access = AccessRules {
            requires_token: self.http_authentication()?,
            hosts: self.http_hosts()?,
            origins: self.http_origins()?,
            routes: RouteScope::All,
            rejects_scripts: !self.redis_scripts()?,
        };
        Ok(FrontendConfig {
            addresses: self.own_addresses()?,
            adds_ipv6_loopback: false,
            access,
            certificate,
            key,
            body_bytes_max: self.http_body_bytes_max()?,
            response_bytes_max: self.http_response_bytes_max()?,
            limits: Limits {
                value_bytes_max: self.value_bytes_max()?,
                connections_max: self.http_connections_max()?,
                requests_max: self.requests_max()?,
                client_percent: self.http_client_percent()?,
                credential_percent: self.credential_percent()?,
                idle_max: self.http_idle_timeout()?,
                bytes_per_second_min: self.http_bytes_per_second_min()?,
                requests_per_second_max: self.http_requests_per_second_max()?,
                bytes_per_second_max: self.http_bytes_per_second_max()?,
                ..Limits::default()
            },
        })
    }

    /// Requires tokens and TLS for an address other than loopback, unless `http_insecure` is set.
    pub(super) fn require_protection(
        &self,
        name: &'static str,
        address: SocketAddr,
    ) -> Result<(), ConfigError> {
        let is_protected = self.http_authentication()? && self.http_certificate()?.is_some();
        if self.http_insecure()? || is_protected || address.ip().is_loopback() {
            return Ok(());
        }
        Err(self.setting(name)?.invalid_value(
            "insecure HTTP on a non-loopback address; set http_authentication = \"token\", \
             http_certificate and http_key, or set http_insecure = true behind a proxy or on a \
             private network",
        ))
    }
}
