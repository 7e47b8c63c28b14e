//! The connection to the source Redis or Valkey server. All functions are blocking.

use quorate_protocol::read_text;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redis::{ClientTlsConfig, Cmd, Connection, IntoConnectionInfo as _, RedisError};
use redis::{ErrorKind, TlsCertificates, Value as Response, cmd};

use crate::failure::Failure;

/// The timeout for connecting to, reading from and writing to the server.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The environment variable for the password. Unlike command-line arguments, the environment is
/// hidden from other users.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// TLS files for the source connection.
#[derive(clap::Args)]
pub(super) struct TlsArgs {
    /// CA certificate for rediss://, instead of the system trust store
    #[arg(long, value_name = "FILE", requires = "url")]
    from_ca: Option<PathBuf>,

    /// Client certificate for mutual TLS
    #[arg(long, value_name = "FILE", requires_all = ["url", "from_key"])]
    from_certificate: Option<PathBuf>,

    /// Client private key for mutual TLS
    #[arg(long, value_name = "FILE", requires = "from_certificate")]
    from_key: Option<PathBuf>,
}

/// The `INFO` statistics of a non-empty database.
#[derive(Clone, Copy)]
pub(super) struct SourceDatabaseStats {
    pub(super) keys: u64,
    pub(super) has_fields_with_expiries: bool,
}

/// A running Redis or Valkey.
pub(super) struct RedisSource {
    connection: Connection,
    /// The host and port, for error messages. The URL is never printed, because it may contain a
    /// password.
    address: String,
    /// The database selected by the URL, or `None` for all databases.
    only_database: Option<u32>,
}

impl TlsArgs {
    /// Reads the TLS files. Returns `None` if none were specified.
    fn load(&self) -> Result<Option<TlsCertificates>, Failure> {
        let client = read_optional_file(self.from_certificate.as_deref())?
            .zip(read_optional_file(self.from_key.as_deref())?);
        let files = TlsCertificates {
            root_cert: read_optional_file(self.from_ca.as_deref())?,
            client_tls: client.map(|(client_cert, client_key)| ClientTlsConfig {
                client_cert,
                client_key,
            }),
        };
        Ok((files.root_cert.is_some() || files.client_tls.is_some()).then_some(files))
    }
}

fn read_optional_file(path: Option<&Path>) -> Result<Option<Vec<u8>>, Failure> {
    let Some(path) = path else {
        return Ok(None);
    };
    read_text(path)
        .map(|text| Some(text.into_bytes()))
        .map_err(|error| Failure::io(format!("read {}", path.display()), &error))
}

impl RedisSource {
    pub(super) fn connect(url: &str, tls: &TlsArgs) -> Result<RedisSource, Failure> {
        let database_in = |path: &str| path.strip_prefix('/')?.parse::<u32>().ok();
        // Allow only a database number after the address. Otherwise, part of a password with
        // special characters could be mistaken for the address.
        let url = redis::parse_redis_url(url).filter(|url| {
            let is_plain = matches!(url.path(), "" | "/") || database_in(url.path()).is_some();
            is_plain && url.query().is_none() && url.fragment().is_none()
        });
        let only_database = url.as_ref().and_then(|url| database_in(url.path()));
        let Some(mut info) = url.and_then(|url| url.into_connection_info().ok()) else {
            return Err(Failure::Usage(format!(
                "invalid --from URL: expected redis://[USER[:PASSWORD]@]HOST[:PORT][/DATABASE], \
                 or rediss:// for TLS; use {PASSWORD_VARIABLE} for passwords with special \
                 characters"
            )));
        };
        let login = info.redis_settings().clone();
        if let (None, Ok(password)) = (login.password(), std::env::var(PASSWORD_VARIABLE)) {
            info = info.set_redis_settings(login.set_password(password));
        }
        let address = info.addr().to_string();
        // Only the first provider installation in a process succeeds, so ignore the error.
        #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = match tls.load()? {
            Some(files) => redis::Client::build_with_tls(info, files),
            None => redis::Client::open(info),
        };
        let connection = client.and_then(|client| {
            let connection = client.get_connection_with_timeout(TIMEOUT)?;
            connection.set_read_timeout(Some(TIMEOUT))?;
            connection.set_write_timeout(Some(TIMEOUT))?;
            Ok(connection)
        });
        Ok(RedisSource {
            connection: connection.map_err(|error| source_failure(&address, &error))?,
            address,
            only_database,
        })
    }

    /// Whether the import includes this database.
    pub(super) fn includes(&self, number: u32) -> bool {
        self.only_database.is_none_or(|only| only == number)
    }

    /// Sends commands as a pipeline. Per-command errors are returned among the responses.
    ///
    /// The `redis` crate's own pipelines are avoided, because they wait out the timeout once per
    /// command.
    pub(super) fn query_all(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> Result<Vec<Response>, Failure> {
        let packed: Vec<_> = commands
            .into_iter()
            .map(|command| command.get_packed_command())
            .collect();
        if packed.is_empty() {
            return Ok(Vec::new());
        }
        let sent = self.connection.send_packed_command(&packed.concat());
        let responses = sent.and_then(|()| {
            packed
                .iter()
                .map(|_| self.connection.recv_response())
                .collect()
        });
        responses.map_err(|error| source_failure(&self.address, &error))
    }

    /// Sends one command, which must succeed.
    pub(super) fn query<T: redis::FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        let response = command.query(&mut self.connection);
        response.map_err(|error| source_failure(&self.address, &error))
    }

    /// Converts the response to a command that must succeed.
    pub(super) fn parse<T: redis::FromRedisValue>(&self, response: Response) -> Result<T, Failure> {
        let parsed = response
            .extract_error()
            .and_then(|response| Ok(redis::from_redis_value(response)?));
        parsed.map_err(|error| source_failure(&self.address, &error))
    }

    /// Selects a database. Returns false if the server has fewer databases.
    pub(super) fn select(&mut self, number: u32) -> Result<bool, Failure> {
        match cmd("SELECT").arg(number).exec(&mut self.connection) {
            Ok(()) => Ok(true),
            Err(error) if error.to_string().contains("out of range") => Ok(false),
            Err(error) => Err(source_failure(&self.address, &error)),
        }
    }

    /// Returns the non-empty databases to import. Fails if the server may hold only part of the
    /// data.
    pub(super) fn databases(&mut self) -> Result<BTreeMap<u32, SourceDatabaseStats>, Failure> {
        let info: String = self.query(&cmd("INFO"))?;
        let mut databases = BTreeMap::new();
        for (name, text) in info.lines().filter_map(|line| line.split_once(':')) {
            if let Some(number) = name.strip_prefix("db").and_then(|n| n.parse().ok()) {
                // Check both `INFO` field names: Redis and Valkey use different ones for the number
                // of hashes with field TTLs.
                let hashes =
                    info_field(text, "subexpiry") + info_field(text, "keys_with_volatile_items");
                let database = SourceDatabaseStats {
                    keys: info_field(text, "keys"),
                    has_fields_with_expiries: hashes > 0,
                };
                databases.insert(number, database);
            }
            let reason = match (name, text) {
                ("cluster_enabled", "1") => "Redis Cluster is not supported as an import source",
                ("redis_mode" | "server_mode", "sentinel") => {
                    "source is a Sentinel; use the master's address"
                }
                ("server_name", "quorate") => {
                    "source is a Quorate server; use the Redis server's address"
                }
                ("loading", "1") => "source is still loading its dataset; retry later",
                ("master_link_status", "down") => "source is a replica whose master link is down",
                _ => continue,
            };
            return Err(Failure::new(format!("{}: {reason}", self.address)));
        }
        databases.retain(|number, _| self.includes(*number));
        Ok(databases)
    }

    /// Returns the call count of each command that the server has executed.
    pub(super) fn command_call_counts(&mut self) -> Result<BTreeMap<String, u64>, Failure> {
        let info: String = self.query(cmd("INFO").arg("commandstats"))?;
        let rows = info.lines().filter_map(|line| {
            let (name, text) = line.strip_prefix("cmdstat_")?.split_once(':')?;
            Some((name.to_owned(), info_field(text, "calls")))
        });
        Ok(rows.filter(|(_, calls)| *calls > 0).collect())
    }
}

/// Extracts a number from an `INFO` value such as `keys=3,expires=1`. Returns 0 if it is missing.
fn info_field(text: &str, name: &str) -> u64 {
    let mut parts = text.split(',');
    let digits = parts.find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

fn source_failure(address: &str, error: &RedisError) -> Failure {
    let text = error.to_string();
    let reason = if error.kind() == ErrorKind::AuthenticationFailed {
        "invalid username or password".to_owned()
    } else if error.code() == Some("NOAUTH") {
        format!("authentication required; set {PASSWORD_VARIABLE}")
    } else if error.is_timeout() {
        format!("no response within {TIMEOUT:?}")
    } else if text.contains("UnknownIssuer") {
        format!("{text}; specify the server's CA with --from-ca")
    } else if error.is_connection_dropped() && !error.is_connection_refusal() {
        format!(
            "{text}; if the server requires TLS, use rediss:// (and --from-certificate for \
             mutual TLS)"
        )
    } else {
        text
    };
    Failure::new(format!("failed to read from {address}: {reason}"))
}
