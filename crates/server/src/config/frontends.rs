//! The configuration of the frontends for HTTP and Redis clients.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use quorate_gateway::{AccessRules, Limits, RouteScope, ServerTls};

use super::sources::MergedSettings;
use super::{ConfigError, sizes};
use crate::host::machine::HostResources;

/// The distance between the port for clients and the default port for administrators.
const ADMIN_PORT_OFFSET: u16 = 1000;

/// How a node or a gateway serves HTTP and Redis clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FrontendConfig {
    /// The TCP address for clients.
    pub listen: SocketAddr,
    /// The TCP address for the routes of administrators. `None` if `listen` serves them.
    pub admin_listen: Option<SocketAddr>,
    /// The TCP address for Redis clients, if there is one. Everything else here applies to them,
    /// too.
    pub redis_listen: Option<SocketAddr>,
    /// Whether the same ports are also served at `::1`, because many clients use this address for
    /// `localhost`. Only `quorate dev` sets it.
    pub(crate) adds_ipv6_loopback: bool,
    /// Which clients may send requests.
    pub access: AccessRules,
    /// The certificate chain for HTTPS. `None` for plain HTTP.
    pub certificate: Option<PathBuf>,
    /// The private key of the certificate for HTTPS.
    pub key: Option<PathBuf>,
    /// The limits of clients. The start sets the memory for bodies and responses.
    pub limits: Limits,
    /// The configured memory for bodies, in bytes. `None` follows from the machine.
    body_bytes_max: Option<usize>,
    /// The same for responses.
    response_bytes_max: Option<usize>,
}

impl FrontendConfig {
    /// Reads the settings of a gateway without a node: the `QUORATE_…` variables in `env`, then
    /// `overrides`, which maps keys to values as given by flags.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`].
    pub fn load(
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Self, ConfigError> {
        let mut config = super::sources::load_http(env, overrides)?;
        let memory = sizes::saturated(HostResources::read().memory_bytes);
        config.set_default_memory(sizes::http_bytes(memory / 8));
        Ok(config)
    }

    /// Gives this many bytes to bodies, and as many to responses, unless their limits are
    /// configured.
    pub(crate) fn set_default_memory(&mut self, bytes: usize) {
        self.limits.body_bytes_max = self.body_bytes_max.unwrap_or(bytes);
        self.limits.response_bytes_max = self.response_bytes_max.unwrap_or(bytes);
    }

    /// Reads the certificate for HTTPS, if there is one. `file` is the configuration file, for the
    /// error.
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
    /// Parses all settings of HTTP.
    pub(super) fn frontends(&self) -> Result<FrontendConfig, ConfigError> {
        let certificate = self.http_certificate()?;
        let key = self.http_key()?;
        if certificate.is_some() != key.is_some() {
            let setting = self.setting("http_certificate")?;
            return Err(setting.wrong("http_certificate and http_key must be set together"));
        }
        let access = AccessRules {
            requires_token: self.http_authentication()?,
            hosts: self.http_hosts()?,
            origins: self.http_origins()?,
            routes: RouteScope::All,
            rejects_scripts: !self.redis_scripts()?,
        };
        let is_protected = access.requires_token && certificate.is_some();
        let is_accepted = self.http_insecure()?;
        let listen = self.http_listen()?;
        let admin_listen = self.admin_address(listen)?;
        let redis_listen = self.redis_listen()?;
        if !is_protected && !is_accepted {
            self.check_local("http_listen", listen)?;
            self.check_local("admin_listen", admin_listen.unwrap_or(listen))?;
            self.check_local("redis_listen", redis_listen.unwrap_or(listen))?;
        }
        Ok(FrontendConfig {
            listen,
            admin_listen,
            redis_listen,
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

    /// The address for administrators, if it is not the one for clients.
    fn admin_address(&self, listen: SocketAddr) -> Result<Option<SocketAddr>, ConfigError> {
        let admin = match self.admin_listen()? {
            Some(admin) => admin,
            None if listen.ip().is_loopback() => listen,
            None => {
                let port = listen.port().checked_add(ADMIN_PORT_OFFSET);
                let port = port.unwrap_or_else(|| listen.port() - ADMIN_PORT_OFFSET);
                SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
            }
        };
        Ok((admin != listen).then_some(admin))
    }

    /// Checks that other machines cannot reach an address, because HTTP is not protected.
    fn check_local(&self, name: &'static str, address: SocketAddr) -> Result<(), ConfigError> {
        if address.ip().is_loopback() {
            return Ok(());
        }
        Err(self.setting(name)?.wrong(
            "insecure HTTP on a non-loopback address; set http_authentication = \"token\", \
             http_certificate and http_key, or set http_insecure = true behind a proxy or on a \
             private network",
        ))
    }
}
