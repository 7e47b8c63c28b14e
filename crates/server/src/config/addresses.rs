//! Client addresses, and the rules for addresses that all nodes of a machine share.

use std::net::{Ipv4Addr, SocketAddr};

use super::sources::MergedSettings;
use super::{ConfigError, NodeConfig, SettingSource};

/// The keys for the HTTP, admin and Redis addresses of a node or a gateway.
pub(super) const NODE_KEYS: [&str; 3] = ["http_listen", "admin_listen", "redis_listen"];

/// The corresponding keys of a machine.
pub(super) const MACHINE_KEYS: [&str; 3] = [
    "machine_http_listen",
    "machine_admin_listen",
    "machine_redis_listen",
];

/// The offset of the default admin port from the client port.
const ADMIN_PORT_OFFSET: u16 = 1000;

/// The settings that decide what a client of a machine address may do. Any node may get the
/// client's connection, so all nodes must agree on them.
const ACCESS_KEYS: [&str; 7] = [
    "http_authentication",
    "http_certificate",
    "http_key",
    "http_insecure",
    "http_hosts",
    "http_origins",
    "redis_scripts",
];

/// The TCP addresses at which a node, a machine or a gateway serves clients, or a value for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientAddresses<T = SocketAddr> {
    /// The address for HTTP clients.
    pub http: Option<T>,
    /// The address for metrics and the admin API. If it is `None`, `http` serves them.
    pub admin: Option<T>,
    /// The address for Redis clients.
    pub redis: Option<T>,
}

impl<T> ClientAddresses<T> {
    /// Converts the value of each address.
    pub(crate) fn map<U>(&self, mut convert: impl FnMut(&T) -> U) -> ClientAddresses<U> {
        ClientAddresses {
            http: self.http.as_ref().map(&mut convert),
            admin: self.admin.as_ref().map(&mut convert),
            redis: self.redis.as_ref().map(&mut convert),
        }
    }
}

impl<T, E> ClientAddresses<Result<T, E>> {
    /// Returns all values, or the first error.
    pub(crate) fn transpose(self) -> Result<ClientAddresses<T>, E> {
        Ok(ClientAddresses {
            http: self.http.transpose()?,
            admin: self.admin.transpose()?,
            redis: self.redis.transpose()?,
        })
    }
}

impl ClientAddresses {
    /// Resolves the settings. An `admin` of `None` stands for `auto`.
    fn new(http: Option<SocketAddr>, admin: Option<SocketAddr>, redis: Option<SocketAddr>) -> Self {
        let admin = admin.or(http.map(default_admin_address));
        ClientAddresses {
            http,
            admin: admin.filter(|admin| Some(*admin) != http),
            redis,
        }
    }

    /// The configured addresses.
    pub(crate) fn iter(&self) -> impl Iterator<Item = SocketAddr> + use<> {
        [self.http, self.admin, self.redis].into_iter().flatten()
    }

    /// The configured addresses, each with its key among [`NODE_KEYS`] or [`MACHINE_KEYS`].
    pub(super) fn with_keys(
        &self,
        keys: [&'static str; 3],
    ) -> impl Iterator<Item = (&'static str, SocketAddr)> + use<> {
        keys.into_iter()
            .zip([self.http, self.admin, self.redis])
            .filter_map(|(key, address)| Some((key, address?)))
    }

    /// Whether no address is configured.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns these addresses, and those of `fallback` for the clients that they do not serve.
    #[must_use]
    pub fn or(self, fallback: ClientAddresses) -> ClientAddresses {
        let admin = self
            .admin
            .or(self.http)
            .or(fallback.admin)
            .or(fallback.http);
        ClientAddresses::new(
            self.http.or(fallback.http),
            admin,
            self.redis.or(fallback.redis),
        )
    }
}

/// Returns the admin API address that `auto` stands for, given the address for HTTP clients.
fn default_admin_address(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_loopback() {
        return listen;
    }
    let port = listen
        .port()
        .checked_add(ADMIN_PORT_OFFSET)
        .unwrap_or_else(|| listen.port() - ADMIN_PORT_OFFSET);
    SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
}

impl MergedSettings<'_> {
    /// Parses the addresses of a node or a gateway. A machine's HTTP address can replace its own.
    pub(super) fn own_addresses(&self) -> Result<ClientAddresses, ConfigError> {
        let has_own = self.is_explicit("http_listen") || self.machine_http_listen()?.is_none();
        let http = has_own.then(|| self.http_listen()).transpose()?;
        let addresses = ClientAddresses::new(http, self.admin_listen()?, self.redis_listen()?);
        for (key, address) in addresses.with_keys(NODE_KEYS) {
            self.require_protection(key, address)?;
        }
        Ok(addresses)
    }

    /// Parses the addresses that all nodes of the file share.
    pub(super) fn machine_addresses(&self) -> Result<ClientAddresses, ConfigError> {
        let addresses = ClientAddresses::new(
            self.machine_http_listen()?,
            self.machine_admin_listen()?,
            self.machine_redis_listen()?,
        );
        for (key, address) in addresses.with_keys(MACHINE_KEYS) {
            self.require_protection(key, address)?;
            for (own_key, own) in self.own_addresses()?.with_keys(NODE_KEYS) {
                if is_same_socket(own, address) {
                    let node = self.name()?;
                    return Err(self.setting(key)?.invalid_value(format!(
                        "port {} is also used by {own_key} of {node}; choose another port",
                        address.port()
                    )));
                }
            }
        }
        Ok(addresses)
    }
}

/// Whether the two addresses cannot be bound at the same time.
fn is_same_socket(a: SocketAddr, b: SocketAddr) -> bool {
    let is_same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && is_same_ip
}

/// Checks that nodes which share an address agree on [`ACCESS_KEYS`].
pub(super) fn check_access_settings(nodes: &[MergedSettings<'_>]) -> Result<(), ConfigError> {
    let Some((first, others)) = nodes.split_first() else {
        return Ok(());
    };
    if first.machine_addresses()?.is_empty() {
        return Ok(());
    }
    for key in ACCESS_KEYS {
        let expected = first.setting(key)?.text;
        for other in others {
            let setting = other.setting(key)?;
            if setting.text != expected {
                return Err(setting.invalid_value(format!(
                    "{} has this value and {} has \"{expected}\", but they share a machine \
                     address; set {key} once, above the [nodes.NAME] tables",
                    other.name()?,
                    first.name()?
                )));
            }
        }
    }
    Ok(())
}

/// See [`NodeConfig::check_machine`].
pub(super) fn check_identities(nodes: &[NodeConfig]) -> Result<(), ConfigError> {
    let Some((key, address)) = nodes
        .first()
        .and_then(|node| node.machine.with_keys(MACHINE_KEYS).next())
    else {
        return Ok(());
    };
    let mut usable = nodes.iter().filter_map(|node| node.check().ok());
    let Some(first) = usable.next() else {
        return Ok(());
    };
    if let Some(other) = usable.find(|node| node.layout.cluster() != first.layout.cluster()) {
        return Err(ConfigError::Value {
            origin: SettingSource::File(first.config.file.clone()),
            key: key.to_owned(),
            value: address.to_string(),
            reason: format!(
                "{} and {} belong to different clusters, so they cannot share an address; \
                 run them from separate files",
                first.own.name, other.own.name
            ),
        });
    }
    Ok(())
}
