//! Client addresses, and the rules for those that all nodes of a machine share.

use std::net::SocketAddr;
use std::path::Path;

use super::frontends::default_admin_address;
use super::sources::{MergedSettings, from_file};
use super::{ConfigError, NodeConfig, SettingSource};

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
    /// The addresses, each with the key that configures it for a machine.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> + use<> {
        let addresses = [
            ("machine_http_listen", self.http),
            ("machine_admin_listen", self.admin),
            ("machine_redis_listen", self.redis),
        ];
        addresses
            .into_iter()
            .filter_map(|(key, address)| Some((key, address?)))
    }

    /// Whether no address is configured.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}

impl MergedSettings<'_> {
    /// Parses the machine addresses, and applies the security rules of a node's addresses to them.
    pub(super) fn machine_addresses(&self) -> Result<ClientAddresses, ConfigError> {
        let http = self.machine_http_listen()?;
        let admin = self
            .machine_admin_listen()?
            .or(http.map(default_admin_address));
        let addresses = ClientAddresses {
            http,
            admin: admin.filter(|admin| Some(*admin) != http),
            redis: self.machine_redis_listen()?,
        };
        let own = self.frontends()?;
        let own_addresses = [
            ("http_listen", Some(own.listen)),
            ("admin_listen", own.admin_listen),
            ("redis_listen", own.redis_listen),
        ];
        for (key, address) in addresses.iter() {
            self.require_protection(key, address)?;
            for (own_key, own_address) in own_addresses {
                if own_address.is_some_and(|own| is_same_socket(own, address)) {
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

/// Reads the ports of the machine addresses that a file sets. It does not validate the file, which
/// may be meant for another host.
pub(crate) fn read_machine_ports(file: &Path) -> Result<Vec<u16>, ConfigError> {
    let ports = from_file(file)?
        .into_iter()
        .flatten()
        .filter(|(key, _)| key.starts_with("machine_"))
        .filter_map(|(_, setting)| setting.text.rsplit_once(':')?.1.parse().ok())
        .collect();
    Ok(ports)
}

/// Reads the machine's HTTP address from a file. `None` if the file is unreadable or sets none.
pub(crate) fn read_machine_http(file: &Path) -> Option<SocketAddr> {
    let (_, setting) = from_file(file)
        .ok()?
        .into_iter()
        .flatten()
        .find(|(key, _)| *key == "machine_http_listen")?;
    setting.text.parse().ok()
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
    let Some((key, address)) = nodes.first().and_then(|node| node.machine.iter().next()) else {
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
