//! The connection to the server that an import reads. All functions block.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use redis::{ClientTlsConfig, Cmd, Connection, IntoConnectionInfo as _, RedisError};
use redis::{ErrorKind, TlsCertificates, Value as Response, cmd};

use crate::failure::Failure;

/// How long the server may be silent.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Other users of a machine can see the arguments of a process, but not its environment.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// The files for a connection with TLS.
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
    /// The host and the port. Errors name these and never the URL, which may have a password.
    address: String,
    /// The database that the URL names. `None` for all.
    only_database: Option<u32>,
}

impl TlsArgs {
    /// `None` if no file was named.
    fn load(&self) -> Result<Option<TlsCertificates>, Failure> {
        let read = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| {
                fs::read(path).map_err(|why| Failure::io(format!("read {}", path.display()), &why))
            };
            path.as_ref().map(read).transpose()
        };
        let client = read(&self.from_certificate)?.zip(read(&self.from_key)?);
        let files = TlsCertificates {
            root_cert: read(&self.from_ca)?,
            client_tls: client.map(|(client_cert, client_key)| ClientTlsConfig {
                client_cert,
                client_key,
            }),
        };
        Ok((files.root_cert.is_some() || files.client_tls.is_some()).then_some(files))
    }
}

impl RedisSource {
    pub(super) fn connect(url: &str, tls: &TlsArgs) -> Result<RedisSource, Failure> {
        let database_in = |path: &str| path.strip_prefix('/')?.parse::<u32>().ok();
        // A part of a password could be mistaken for the address, if anything else follows.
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
        // Only the first call in a process has an effect.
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
            connection: connection.map_err(|error| failure(&address, &error))?,
            address,
            only_database,
        })
    }

    /// Whether the import includes this database.
    pub(super) fn includes(&self, number: u32) -> bool {
        self.only_database.is_none_or(|only| only == number)
    }

    /// Sends commands as a pipeline. An error of a command is among the responses.
    ///
    /// The library's own pipelines wait for the timeout once for each command.
    pub(super) fn query_all(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> Result<Vec<Response>, Failure> {
        let packed = Vec::from_iter(commands.into_iter().map(|one| one.get_packed_command()));
        if packed.is_empty() {
            return Ok(Vec::new());
        }
        let sent = self.connection.send_packed_command(&packed.concat());
        let receive = |_| self.connection.recv_response();
        let responses = sent.and_then(|()| packed.iter().map(receive).collect());
        responses.map_err(|error| failure(&self.address, &error))
    }

    /// Sends one command, which must succeed.
    pub(super) fn query<T: redis::FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        let response = command.query(&mut self.connection);
        response.map_err(|error| failure(&self.address, &error))
    }

    /// Converts the response to a command that must succeed.
    pub(super) fn parse<T: redis::FromRedisValue>(&self, response: Response) -> Result<T, Failure> {
        let parsed = response.extract_error();
        let parsed = parsed.and_then(|response| Ok(redis::from_redis_value(response)?));
        parsed.map_err(|error| failure(&self.address, &error))
    }

    /// Selects a database. Returns false if the server has fewer databases.
    pub(super) fn select(&mut self, number: u32) -> Result<bool, Failure> {
        match cmd("SELECT").arg(number).exec(&mut self.connection) {
            Ok(()) => Ok(true),
            Err(error) if error.to_string().contains("out of range") => Ok(false),
            Err(error) => Err(failure(&self.address, &error)),
        }
    }

    /// The included databases with keys. Fails if the server may have only a part of the data.
    pub(super) fn databases(&mut self) -> Result<BTreeMap<u32, SourceDatabaseStats>, Failure> {
        let info: String = self.query(&cmd("INFO"))?;
        let mut databases = BTreeMap::new();
        for (name, text) in info.lines().filter_map(|line| line.split_once(':')) {
            if let Some(number) = name.strip_prefix("db").and_then(|n| n.parse().ok()) {
                // Redis and Valkey have different names for it.
                let hashes = count(text, "subexpiry") + count(text, "keys_with_volatile_items");
                let database = SourceDatabaseStats {
                    keys: count(text, "keys"),
                    has_fields_with_expiries: hashes > 0,
                };
                databases.insert(number, database);
            }
            let why = match (name, text) {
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
            return Err(Failure::new(format!("{}: {why}", self.address)));
        }
        databases.retain(|number, _| self.includes(*number));
        Ok(databases)
    }

    /// The commands that the server has run, each with the number of its calls.
    pub(super) fn commands(&mut self) -> Result<BTreeMap<String, u64>, Failure> {
        let info: String = self.query(cmd("INFO").arg("commandstats"))?;
        let rows = info.lines().filter_map(|line| {
            let (name, text) = line.strip_prefix("cmdstat_")?.split_once(':')?;
            Some((name.to_owned(), count(text, "calls")))
        });
        Ok(rows.filter(|(_, calls)| *calls > 0).collect())
    }
}

/// A number in a text such as `keys=3,expires=1`. 0 if it is missing.
fn count(text: &str, name: &str) -> u64 {
    let mut parts = text.split(',');
    let digits = parts.find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

fn failure(address: &str, error: &RedisError) -> Failure {
    let text = error.to_string();
    let why = if error.kind() == ErrorKind::AuthenticationFailed {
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
    Failure::new(format!("failed to read from {address}: {why}"))
}
