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

/// The maximum length of a client name or a token, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// The state of a connection.
pub(super) struct Session {
    frontend: Arc<Frontend>,
    /// The client's identity and selected database. A change of either creates a new context, so
    /// pending commands keep the context in which they were sent.
    pub(super) caller: Arc<ClientContext>,
    pub(super) version: Version,
    id: i64,
    client: ClientAddress,
    name: Bytes,
    /// The pub/sub subscriptions. `None` until the first subscribe or unsubscribe command.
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

    /// Whether the client has yet to authenticate on a frontend that requires it.
    pub(super) fn needs_token(&self) -> bool {
        self.caller.credential.is_none() && self.caller.context.rules.requires_token
    }

    /// Logs that the client sent a command before authenticating.
    pub(super) fn log_missing_token(&self) {
        let actor = self.caller.backend.actor();
        actor.authentication_failed(&"missing token");
    }

    /// Checks that the client's token, if any, has not been revoked and has not expired.
    pub(super) fn check_token(&self) -> Result<(), Error> {
        match self.caller.backend.token_error() {
            None | Some(AuthError::NotLoaded) => Ok(()),
            Some(reason @ AuthError::NodeRemoved) => Err(Error::Loading(reason.to_string().into())),
            Some(reason) => Err(Error::NoAuth(
                format!("authentication failed: {reason}").into(),
            )),
        }
    }

    /// Checks that the store can serve requests.
    pub(super) fn check_ready(&self) -> Result<(), Error> {
        self.caller
            .backend
            .ready()
            .map_err(|reason| Error::Loading(reason.into()))
    }

    /// `PING`. Fails while the node is not ready, so that load balancers stop routing to it.
    pub(super) fn ping(&self, arguments: &[Bytes]) -> Result<Reply, Error> {
        self.check_ready()?;
        match arguments {
            [] | [_] if self.is_in_subscriber_mode() => {
                let text = arguments.first().cloned().unwrap_or_default();
                Ok(Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(text)]))
            }
            [] => Ok(Reply::Simple("PONG".to_owned())),
            [text] => Ok(Reply::Bulk(text.clone())),
            _ => Err(Error::wrong_arity("ping")),
        }
    }

    /// `RESET`: restores the connection's initial state.
    pub(super) fn reset(&mut self) -> Reply {
        self.set_credential(None);
        Arc::make_mut(&mut self.caller).database = 0;
        self.version = Version::Resp2;
        self.name = Bytes::new();
        self.subscriptions = None;
        Reply::Simple("RESET".to_owned())
    }

    fn set_credential(&mut self, credential: Option<RequestCredential>) {
        let caller = Arc::make_mut(&mut self.caller);
        caller.credential = credential
            .as_ref()
            .map(|credential| Arc::clone(&credential.name));
        caller.backend = caller.backend.with_sender(credential);
        // Drop empty subscription state, so that the next subscription is charged to the new token.
        self.subscriptions
            .take_if(|subscriptions| subscriptions.is_empty());
        if let Some(subscriptions) = &self.subscriptions {
            subscriptions.authorize(&self.caller);
        }
    }

    /// `SELECT`: switches to another database.
    pub(super) fn select(&mut self, mut arguments: Arguments<'_>) -> Result<Reply, Error> {
        let number = u16::try_from(arguments.integer()?)
            .ok()
            .filter(|number| *number < DATABASES)
            .ok_or(Error::invalid("DB index is out of range"))?;
        Arc::make_mut(&mut self.caller).database = number;
        Ok(Reply::ok())
    }

    /// `AUTH`: authenticates the connection, with a token as the password.
    pub(super) async fn auth(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let (user, token) = match arguments {
            [token] => (&[][..], token),
            [user, token] => (&user[..], token),
            _ => return Err(Error::wrong_arity("auth")),
        };
        let frontend = Arc::clone(&self.frontend);
        let token = String::from_utf8_lossy(&token[..token.len().min(TEXT_BYTES_MAX)]);
        // Check the prefix first, because an unknown token triggers a slow credential reload.
        let credential = if token.starts_with(TOKEN_PREFIX) {
            RequestCredential::authenticate(&*frontend.backend, &token).await
        } else {
            Err(AuthError::Unknown)
        };
        match credential {
            Ok(credential) => self.set_credential(Some(credential)),
            // Like Redis without `requirepass`, accept any password for the user `default`.
            Err(_) if user == b"default" && !frontend.context.rules.requires_token => {}
            Err(reason @ (AuthError::NotLoaded | AuthError::NodeRemoved)) => {
                return Err(Error::Loading(reason.to_string().into()));
            }
            Err(reason) => {
                self.caller.backend.actor().credential_denied(&reason);
                let reason = format!(
                    "authentication failed: {reason}; use a token from `quorate access create` as \
                     the password, with any username"
                );
                return Err(Error::WrongPass(reason.into()));
            }
        }
        Ok(Reply::ok())
    }

    /// `HELLO`: negotiates the RESP version, and optionally authenticates and names the client.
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
        let mut login = None;
        let mut name = None;
        while let Some(option) = arguments.option() {
            let syntax_error =
                |_| Error::Invalid(format!("Syntax error in HELLO option '{option}'").into());
            let mut argument = || arguments.bytes().cloned().map_err(syntax_error);
            match &option[..] {
                "auth" => login = Some([argument()?, argument()?]),
                "setname" => name = Some(argument()?),
                _ => return Err(syntax_error(Error::SYNTAX)),
            }
        }
        if let Some(login) = login {
            self.auth(&login).await?;
        }
        if self.needs_token() {
            self.log_missing_token();
            let reason = "HELLO must be called with the client already authenticated, otherwise \
                          the HELLO <proto> AUTH <user> <pass> option can be used to authenticate \
                          the client and select the RESP protocol version at the same time";
            return Err(Error::NoAuth(reason.into()));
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
        ]
        .into_iter()
        .flat_map(|(name, value)| [Reply::bulk(name), value]);
        Ok(Reply::Map(fields.collect()))
    }

    fn set_name(&mut self, name: &Bytes) -> Result<Reply, Error> {
        if name.len() > TEXT_BYTES_MAX {
            let reason = format!("client name too long (limit {TEXT_BYTES_MAX} bytes)");
            return Err(Error::TooLarge(reason.into()));
        }
        if !name.iter().all(u8::is_ascii_graphic) {
            let reason = "Client names cannot contain spaces, newlines or special characters.";
            return Err(Error::invalid(reason));
        }
        self.name = name.clone();
        Ok(Reply::ok())
    }

    /// `CLIENT` and its subcommands.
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
            // Accepted and ignored: these only describe the client or tune memory eviction.
            ("setinfo", [_, _]) | ("no-evict" | "no-touch", [_]) => Ok(Reply::ok()),
            // Return the same error as Redis, and do not count it as a rejection, because clients
            // probe for this subcommand when they connect.
            ("maint_notifications", _) => Err(Error::invalid(
                "unknown subcommand 'maint_notifications' of CLIENT",
            )),
            ("info" | "list", []) => {
                let name = String::from_utf8_lossy(&self.name);
                let id = self.id;
                let database = self.caller.database;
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

    /// Whether the connection is in RESP2 subscriber mode, in which the client cannot distinguish
    /// ordinary replies from messages.
    pub(super) fn is_in_subscriber_mode(&self) -> bool {
        self.version == Version::Resp2 && self.subscriptions.as_ref().is_some_and(|s| !s.is_empty())
    }

    /// `SUBSCRIBE`, `UNSUBSCRIBE`, and their pattern variants.
    pub(super) async fn subscribe(
        &mut self,
        command: &'static str,
        names: &[Bytes],
    ) -> Result<(), Error> {
        let frontend = &self.frontend;
        let caller = &self.caller;
        let subscriptions = self.subscriptions.get_or_insert_with(|| {
            Subscriptions::new(&frontend.channels, caller, self.client, frontend.new_id())
        });
        if command.ends_with("unsubscribe") {
            subscriptions.remove(command, names).await;
        } else {
            subscriptions.add(&self.caller, command, names).await?;
        }
        Ok(())
    }
}
