//! What a connection remembers, and the commands that change it.

use std::sync::Arc;

use bytes::Bytes;
use quorate_access::Denied;
use quorate_crdt::redis::{Reply, wrong_number};
use quorate_protocol::{Answer, BucketAction, BucketRequest, Quorum, Request};

use super::info::{self, DATABASES, unknown_subcommand};
use super::keys::{Caller, error_of};
use super::write::Version;
use crate::access::Sender;

/// The channel on which `StackExchange.Redis` listens for a new master. It does so on every
/// connection. Quorate has no master, so no message ever comes.
const MASTER_CHANGED: &[u8] = b"__Booksleeve_MasterChanged";

/// The state of a connection.
pub(super) struct Session {
    pub(super) caller: Caller,
    pub(super) version: Version,
    /// The name of the client's credential.
    pub(super) credential: Option<Arc<str>>,
    id: u64,
    name: Bytes,
    /// Whether the client listens for messages.
    is_subscribed: bool,
}

/// `TIME`.
pub(super) fn time() -> Reply {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.unwrap_or_default();
    let parts = [now.as_secs().to_string(), now.subsec_micros().to_string()];
    Reply::Array(
        parts
            .into_iter()
            .map(|part| Reply::Bulk(part.into()))
            .collect(),
    )
}

fn bulk(text: &'static str) -> Reply {
    Reply::Bulk(Bytes::from_static(text.as_bytes()))
}

fn lower(word: &Bytes) -> String {
    String::from_utf8_lossy(word).to_lowercase()
}

impl Session {
    pub(super) fn new(caller: Caller, id: u64) -> Session {
        Session {
            caller,
            version: Version::default(),
            credential: None,
            id,
            name: Bytes::new(),
            is_subscribed: false,
        }
    }

    /// Whether the client must send a token before anything else.
    pub(super) fn needs_token(&self) -> bool {
        self.credential.is_none() && self.caller.port.rules.requires_token
    }

    /// Carries out a command on the connection or the server.
    pub(super) async fn answer(&mut self, name: &str, words: &[Bytes]) -> Result<Reply, String> {
        match (name, words) {
            ("ping", []) if self.is_subscribed && self.version == Version::Two => {
                Ok(Reply::Array(vec![bulk("pong"), bulk("")]))
            }
            ("ping", []) => Ok(Reply::Simple("PONG".to_owned())),
            ("ping" | "echo", [text]) => Ok(Reply::Bulk(text.clone())),
            ("time", _) => Ok(time()),
            ("select", [number]) => self.select(number),
            ("auth", [token]) => self.authenticate(b"", token).await,
            ("auth", [user, token]) => self.authenticate(user, token).await,
            ("hello", words) => self.hello(words).await,
            ("client", [subcommand, words @ ..]) => self.client(subcommand, words),
            ("config", words) => info::config(words),
            ("info", sections) => {
                let Caller { port, backend, .. } = &self.caller;
                let text = super::info_text::info(&port.stats, backend, port.number, sections);
                Ok(Reply::Bulk(text.await.into()))
            }
            ("command", words) => info::command(words),
            ("cluster" | "readonly" | "readwrite", _) => {
                Err("ERR This instance has cluster support disabled".to_owned())
            }
            ("wait", [wanted, _]) => self.wait(wanted).await,
            ("script", [subcommand, words @ ..]) => self.script(subcommand, words),
            // Functions are not supported, so there is nothing to delete.
            ("function", [subcommand, ..]) if lower(subcommand) == "flush" => Ok(Reply::ok()),
            ("function", [subcommand, ..]) => Err(unknown_subcommand("FUNCTION", subcommand)),
            ("subscribe" | "unsubscribe", words) => self.subscribe(name, words),
            _ => Err(wrong_number(name)),
        }
    }

    /// Forgets everything about the client.
    pub(super) fn reset(&mut self) -> Reply {
        self.credential = None;
        self.caller.backend = self.caller.backend.with_sender(None);
        self.caller.database = 0;
        (self.version, self.name, self.is_subscribed) = (Version::Two, Bytes::new(), false);
        Reply::Simple("RESET".to_owned())
    }

    fn select(&mut self, number: &Bytes) -> Result<Reply, String> {
        let number: Option<i64> = lower(number).parse().ok();
        let number = number.ok_or("ERR value is not an integer or out of range")?;
        let known = u16::try_from(number)
            .ok()
            .filter(|number| *number < DATABASES);
        self.caller.database = known.ok_or("ERR DB index is out of range")?;
        Ok(Reply::ok())
    }

    async fn authenticate(&mut self, user: &[u8], token: &Bytes) -> Result<Reply, String> {
        let token = String::from_utf8_lossy(token);
        let port = Arc::clone(&self.caller.port);
        match Sender::of(&*port.backend, &token).await {
            Ok(sender) => {
                self.credential = Some(Arc::clone(&sender.name));
                self.caller.backend = self.caller.backend.with_sender(Some(sender));
                Ok(Reply::ok())
            }
            // As in Redis without a password, the user `default` can send anything.
            Err(_) if user == b"default" && !port.rules.requires_token => Ok(Reply::ok()),
            Err(Denied::NotLoaded) => Err(format!("LOADING {}", Denied::NotLoaded)),
            Err(denied) => Err(format!(
                "WRONGPASS the token is not accepted: {denied}. Send a token of `quorate access \
                 create` as the password, with any user name"
            )),
        }
    }

    async fn hello(&mut self, words: &[Bytes]) -> Result<Reply, String> {
        let (mut rest, mut version) = (words, self.version);
        if let [number, others @ ..] = rest {
            version = match &number[..] {
                b"2" => Version::Two,
                b"3" => Version::Three,
                other if std::str::from_utf8(other).is_ok_and(|t| t.parse::<i64>().is_ok()) => {
                    return Err("NOPROTO unsupported protocol version".to_owned());
                }
                _ => {
                    let why = "ERR Protocol version is not an integer or out of range";
                    return Err(why.to_owned());
                }
            };
            rest = others;
        }
        let mut name = None;
        while let [option, others @ ..] = rest {
            rest = match (&lower(option)[..], others) {
                ("auth", [user, token, others @ ..]) => {
                    self.authenticate(user, token).await?;
                    others
                }
                ("setname", [given, others @ ..]) => {
                    name = Some(given.clone());
                    others
                }
                (option, _) => return Err(format!("ERR Syntax error in HELLO option '{option}'")),
            };
        }
        if self.needs_token() {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                 HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client \
                 and select the RESP protocol version at the same time"
                    .to_owned(),
            );
        }
        if let Some(name) = name {
            self.set_name(&name)?;
        }
        self.version = version;
        Ok(Reply::Map(vec![
            bulk("server"),
            bulk("redis"),
            bulk("version"),
            bulk(info::REDIS_VERSION),
            bulk("proto"),
            Reply::Int(match version {
                Version::Two => 2,
                Version::Three => 3,
            }),
            bulk("id"),
            Reply::Int(self.id as i64),
            bulk("mode"),
            bulk("standalone"),
            bulk("role"),
            bulk("master"),
            bulk("modules"),
            Reply::Array(vec![]),
        ]))
    }

    fn set_name(&mut self, name: &Bytes) -> Result<Reply, String> {
        if name.iter().any(|byte| !(b'!'..=b'~').contains(byte)) {
            return Err(
                "ERR Client names cannot contain spaces, newlines or special characters."
                    .to_owned(),
            );
        }
        // The received bytes may be many.
        self.name = Bytes::copy_from_slice(name);
        Ok(Reply::ok())
    }

    fn client(&mut self, subcommand: &Bytes, words: &[Bytes]) -> Result<Reply, String> {
        match (&lower(subcommand)[..], words) {
            ("id", []) => Ok(Reply::Int(self.id as i64)),
            ("getname", []) => Ok(match self.name.is_empty() {
                true => Reply::Nil,
                false => Reply::Bulk(self.name.clone()),
            }),
            ("setname", [name]) => self.set_name(name),
            // These only describe the client, or save memory.
            ("setinfo", [_, _]) | ("no-evict" | "no-touch", [_]) => Ok(Reply::ok()),
            ("info" | "list", []) => {
                let name = String::from_utf8_lossy(&self.name);
                let (id, database) = (self.id, self.caller.database);
                Ok(Reply::Bulk(
                    format!("id={id} name={name} db={database}\n").into(),
                ))
            }
            _ => Err(unknown_subcommand("CLIENT", subcommand)),
        }
    }

    fn script(&self, subcommand: &Bytes, words: &[Bytes]) -> Result<Reply, String> {
        let scripts = &self.caller.port.scripts;
        match (&lower(subcommand)[..], words) {
            ("load", [text]) => Ok(Reply::Bulk(scripts.load(text).into())),
            ("exists", digests @ [_, ..]) => {
                let known = digests
                    .iter()
                    .map(|digest| Reply::flag(scripts.has(digest)));
                Ok(Reply::Array(known.collect()))
            }
            ("flush", [] | [_]) => {
                scripts.flush();
                Ok(Reply::ok())
            }
            _ => Err(unknown_subcommand("SCRIPT", subcommand)),
        }
    }

    /// `WAIT`: how many other replicas have confirmed the writes of this client. Each write has
    /// already waited for the bucket's `w`.
    async fn wait(&self, wanted: &Bytes) -> Result<Reply, String> {
        let wanted: Option<i64> = lower(wanted).parse().ok();
        wanted.ok_or("ERR value is not an integer or out of range")?;
        let show = Request::Bucket(BucketRequest {
            bucket: self.caller.bucket(),
            action: BucketAction::Show,
        });
        match self.caller.call(show).await {
            Answer::Bucket(bucket) => {
                let copies = match bucket.w.parse() {
                    Ok(Quorum::Count(count)) => count,
                    Ok(Quorum::All) => bucket.n,
                    _ => bucket.n / 2 + 1,
                };
                Ok(Reply::Int(i64::from(copies.min(bucket.n)) - 1))
            }
            answer => Err(error_of(answer, false)),
        }
    }

    /// `SUBSCRIBE` and `UNSUBSCRIBE`: a message for each channel.
    fn subscribe(&mut self, name: &str, words: &[Bytes]) -> Result<Reply, String> {
        let is_subscribed = name == "subscribe";
        match words {
            [channel] if &channel[..] == MASTER_CHANGED => {
                self.is_subscribed = is_subscribed;
                let name = Reply::Bulk(Bytes::copy_from_slice(name.as_bytes()));
                let channel = Reply::Bulk(channel.clone());
                let count = Reply::flag(is_subscribed);
                Ok(Reply::Array(vec![name, channel, count]))
            }
            [] if !is_subscribed => {
                let was_subscribed = std::mem::take(&mut self.is_subscribed);
                let channel = was_subscribed.then_some(MASTER_CHANGED);
                let parts = vec![bulk("unsubscribe"), Reply::bulk(channel), Reply::Int(0)];
                Ok(Reply::Array(parts))
            }
            _ => Err("ERR Quorate delivers no messages to other clients".to_owned()),
        }
    }
}
