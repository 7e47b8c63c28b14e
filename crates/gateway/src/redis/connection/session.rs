//! Connection state, and the commands that change it, such as `AUTH`, `HELLO` and `SELECT`.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_access::{AuthError, TOKEN_PREFIX};
use quorate_redis::{Arguments, DATABASES, Error, REDIS_VERSION, Reply, Version};

use super::frontend::Frontend;
use crate::redis::pubsub::subscriber::Subscriber;
use crate::redis::pubsub::subscriptions::Subscriptions;
use crate::redis::store::caller::ClientContext;
use crate::shared::access::RequestCredential;
use crate::shared::resource_pool::ClientAddress;

/// The longest name of a client, and the longest token, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// The state of a connection.
pub(super) struct Session {
    frontend: Arc<Frontend>,
    /// A new token or database makes a new caller. Commands that wait keep the old one.
    pub(super) caller: Arc<ClientContext>,
    pub(super) version: Version,
    id: i64,
    client: ClientAddress,
    name: Bytes,
    /// `None` before the first command about subscriptions.
    subscriptions: Option<Subscriptions>,
}

impl Session {
    pub(super) fn new(frontend: &Arc<Frontend>, client: ClientAddress) -> Session {
        Session {
            frontend: Arc::clone(frontend),
            caller: Arc::new(ClientContext::new(&frontend.context, client)),
            version: Version::default(),
            id: frontend.new_id(),
            client,
            name: Bytes::new(),
            subscriptions: None,
        }
    }

    /// Whether the client must send a token before anything else.
    pub(super) fn needs_token(&self) -> bool {
        self.caller.credential.is_none() && self.caller.context.rules.requires_token
    }

    /// Logs that the client has sent a command before its token.
    pub(super) fn log_missing_token(&self) {
        let actor = self.caller.backend.actor();
        actor.authentication_failed(&"missing token");
    }

    /// Checks that the client's token, if it has sent one, was not revoked and has not expired.
    pub(super) fn check_token(&self) -> Result<(), Error> {
        match self.caller.backend.denied() {
            None | Some(AuthError::NotLoaded) => Ok(()),
            Some(why) => Err(Error::NoAuth(
                format!("authentication failed: {why}").into(),
            )),
        }
    }

    /// Checks that the store can serve requests.
    pub(super) fn check_ready(&self) -> Result<(), Error> {
        let ready = self.caller.backend.ready();
        ready.map_err(|why| Error::Loading(why.into()))
    }

    /// `PING`. It fails if other commands would, so that load balancers take the node out.
    pub(super) fn ping(&self, arguments: &[Bytes]) -> Result<Reply, Error> {
        self.check_ready()?;
        match arguments {
            [] | [_] if self.only_listens() => {
                let text = arguments.first().cloned().unwrap_or_default();
                Ok(Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(text)]))
            }
            [] => Ok(Reply::Simple("PONG".to_owned())),
            [text] => Ok(Reply::Bulk(text.clone())),
            _ => Err(Error::wrong_number("ping")),
        }
    }

    /// `RESET`: forgets everything about the client.
    pub(super) fn reset(&mut self) -> Reply {
        self.set_sender(None);
        Arc::make_mut(&mut self.caller).database = 0;
        (self.version, self.name, self.subscriptions) = (Version::Resp2, Bytes::new(), None);
        Reply::Simple("RESET".to_owned())
    }

    fn set_sender(&mut self, sender: Option<RequestCredential>) {
        let caller = Arc::make_mut(&mut self.caller);
        caller.credential = sender.as_ref().map(|sender| Arc::clone(&sender.name));
        caller.backend = caller.backend.with_sender(sender);
        // The next subscription is charged to the new token.
        self.subscriptions.take_if(|own| own.is_empty());
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.authorize(&self.caller);
        }
    }

    /// `SELECT`.
    pub(super) fn select(&mut self, mut arguments: Arguments<'_>) -> Result<Reply, Error> {
        let number = u16::try_from(arguments.integer()?).ok();
        let number = number.filter(|number| *number < DATABASES);
        let number = number.ok_or(Error::invalid("DB index is out of range"))?;
        Arc::make_mut(&mut self.caller).database = number;
        Ok(Reply::ok())
    }

    /// `AUTH`.
    pub(super) async fn auth(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let (user, token) = match arguments {
            [token] => (&[][..], token),
            [user, token] => (&user[..], token),
            _ => return Err(Error::wrong_number("auth")),
        };
        let frontend = Arc::clone(&self.frontend);
        let token = String::from_utf8_lossy(&token[..token.len().min(TEXT_BYTES_MAX)]);
        // For an unknown token, the node reads the credentials again, which takes time.
        let sender = if token.starts_with(TOKEN_PREFIX) {
            RequestCredential::of(&*frontend.backend, &token).await
        } else {
            Err(AuthError::Unknown)
        };
        match sender {
            Ok(sender) => self.set_sender(Some(sender)),
            // As in Redis without a password, the user `default` can send anything.
            Err(_) if user == b"default" && !frontend.context.rules.requires_token => {}
            Err(why @ AuthError::NotLoaded) => return Err(Error::Loading(why.to_string().into())),
            Err(why) => {
                self.caller.backend.actor().credential_denied(&why);
                let why = format!(
                    "authentication failed: {why}; use a token from `quorate access create` as \
                     the password, with any username"
                );
                return Err(Error::WrongPass(why.into()));
            }
        }
        Ok(Reply::ok())
    }

    /// `HELLO`.
    pub(super) async fn hello(&mut self, mut arguments: Arguments<'_>) -> Result<Reply, Error> {
        let version = match (!arguments.rest().is_empty()).then(|| arguments.integer()) {
            None => self.version,
            Some(Ok(2)) => Version::Resp2,
            Some(Ok(3)) => Version::Resp3,
            Some(Ok(_)) => return Err(Error::Other("NOPROTO unsupported protocol version".into())),
            Some(Err(_)) => {
                return Err(Error::invalid(
                    "Protocol version is not an integer or out of range",
                ));
            }
        };
        let (mut login, mut name) = (None, None);
        while let Some(option) = arguments.option() {
            let wrong =
                |_| Error::Invalid(format!("Syntax error in HELLO option '{option}'").into());
            let mut argument = || arguments.bytes().cloned().map_err(wrong);
            match &option[..] {
                "auth" => login = Some([argument()?, argument()?]),
                "setname" => name = Some(argument()?),
                _ => return Err(wrong(Error::SYNTAX)),
            }
        }
        if let Some(login) = login {
            self.auth(&login).await?;
        }
        if self.needs_token() {
            self.log_missing_token();
            let why = "HELLO must be called with the client already authenticated, otherwise the \
                       HELLO <proto> AUTH <user> <pass> option can be used to authenticate the \
                       client and select the RESP protocol version at the same time";
            return Err(Error::NoAuth(why.into()));
        }
        if let Some(name) = name {
            self.set_name(&name)?;
        }
        self.version = version;
        let fields = [
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            (
                "proto",
                Reply::Int(if version == Version::Resp2 { 2 } else { 3 }),
            ),
            ("id", Reply::Int(self.id)),
            ("mode", Reply::bulk("standalone")),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        let fields = fields
            .into_iter()
            .flat_map(|(name, value)| [Reply::bulk(name), value]);
        Ok(Reply::Map(fields.collect()))
    }

    fn set_name(&mut self, name: &Bytes) -> Result<Reply, Error> {
        if name.len() > TEXT_BYTES_MAX {
            let why = format!("client name too long (limit {TEXT_BYTES_MAX} bytes)");
            return Err(Error::TooLarge(why.into()));
        }
        if !name.iter().all(u8::is_ascii_graphic) {
            let why = "Client names cannot contain spaces, newlines or special characters.";
            return Err(Error::invalid(why));
        }
        self.name = name.clone();
        Ok(Reply::ok())
    }

    /// `CLIENT`.
    pub(super) fn client(
        &mut self,
        mut arguments: Arguments<'_>,
        address: SocketAddr,
    ) -> Result<Reply, Error> {
        let subcommand = arguments.option().unwrap_or_default();
        match (&subcommand[..], arguments.rest()) {
            ("id", []) => Ok(Reply::Int(self.id)),
            ("getname", []) if self.name.is_empty() => Ok(Reply::Nil),
            ("getname", []) => Ok(Reply::Bulk(self.name.clone())),
            ("setname", [name]) => self.set_name(name),
            // These only describe the client, or save memory.
            ("setinfo", [_, _]) | ("no-evict" | "no-touch", [_]) => Ok(Reply::ok()),
            // Clients probe for this when they connect. Redis has the same error, so it does not
            // count as a rejection.
            ("maint_notifications", _) => Err(Error::invalid(
                "unknown subcommand 'maint_notifications' of CLIENT",
            )),
            ("info" | "list", []) => {
                let name = String::from_utf8_lossy(&self.name);
                let (id, database) = (self.id, self.caller.database);
                Ok(Reply::bulk(format!(
                    "id={id} addr={address} name={name} db={database}\n"
                )))
            }
            _ => Err(Error::unknown_subcommand("CLIENT", &subcommand)),
        }
    }

    pub(super) fn subscriber(&self) -> Option<&Subscriber> {
        Some(&self.subscriptions.as_ref()?.subscriber)
    }

    /// See [`Subscriptions::check_readiness`].
    pub(super) fn check_subscriptions(&mut self) {
        if let Some(subscriptions) = &mut self.subscriptions {
            subscriptions.check_readiness(&self.caller);
        }
    }

    /// Whether the client has subscriptions, and could not tell other replies from messages.
    pub(super) fn only_listens(&self) -> bool {
        self.version == Version::Resp2 && self.subscriptions.as_ref().is_some_and(|s| !s.is_empty())
    }

    /// `SUBSCRIBE`, `UNSUBSCRIBE`, and their forms for patterns.
    pub(super) async fn subscribe(
        &mut self,
        command: &'static str,
        names: &[Bytes],
    ) -> Result<(), Error> {
        let (frontend, caller) = (&self.frontend, &self.caller);
        let new = || Subscriptions::new(&frontend.channels, caller, self.client, frontend.new_id());
        let subscriptions = self.subscriptions.get_or_insert_with(new);
        if command.ends_with("unsubscribe") {
            subscriptions.remove(command, names).await;
        } else {
            subscriptions.add(&self.caller, command, names).await?;
        }
        Ok(())
    }
}
