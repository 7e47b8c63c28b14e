//! The command loop of one connection: reads commands, dispatches them, and writes the replies.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use quorate_redis::{
    Arguments, Budget, Command, Error, ExecutionMode, FrontendCommand, Reply, ReplyWriter,
    argument_excerpt,
};
use quorate_ring::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::atomicity::{is_atomic, is_bulk_operation};
use super::frontend::{Frontend, ServedAddress};
use super::inbox::ReceiveBuffer;
use super::info::info;
use super::multi::{MultiQueue, needs_earlier_commands};
use super::session::Session;
use crate::redis::budget::command_bytes;
use crate::redis::execution::pipeline::{Pipeline, prevent_unsafe_retry};
use crate::redis::execution::scripts::script_keys;
use crate::redis::execution::transaction::time_reply;
use crate::redis::execution::watch::watch_keys;
use crate::redis::pubsub::subscriber::Subscriber;
use crate::redis::stats::Outcome;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::watched::Watch;
use crate::shared::connections::OpenConnection;
use crate::shared::notify::TOKEN_CHECK_INTERVAL;
use crate::shared::resource_pool::ClientAddress;

/// Command names that identify an HTTP request: the first words of its request and header lines.
const HTTP_KEYWORDS: [&[u8]; 2] = [b"post", b"host:"];

/// The grace period in which a `SUBSCRIBE` can complete after the client has half-closed the
/// connection. Such a client may still be reading.
const HALF_CLOSED_TIME: Duration = Duration::from_millis(500);

/// A connection of a Redis client.
pub(super) struct Connection {
    frontend: Arc<Frontend>,
    session: Session,
    client: ClientAddress,
    address: SocketAddr,
    local: Arc<ServedAddress>,
    slot: Arc<OpenConnection>,
    /// The commands queued since `MULTI`.
    multi: Option<MultiQueue>,
    /// The node that accepted this connection's last `PUBLISH`.
    publish_node: Option<NodeId>,
    must_close: bool,
}

/// Whether a command is allowed before authentication.
fn is_allowed_before_auth(command: &Command) -> bool {
    use FrontendCommand::{Auth, Hello, Quit, Reset};
    matches!(
        command.run,
        ExecutionMode::Frontend(Auth | Hello | Quit | Reset)
    )
}

/// Whether a command is allowed in [subscriber mode](Session::is_in_subscriber_mode).
fn is_allowed_in_subscriber_mode(command: &Command) -> bool {
    use FrontendCommand::{Ping, Quit, Reset, Subscribe};
    matches!(
        command.run,
        ExecutionMode::Frontend(Ping | Quit | Reset | Subscribe)
    )
}

/// Whether a command needs its own pipeline, because its reply may use a different RESP version
/// than earlier replies.
fn ends_pipeline(command: &Command) -> bool {
    use FrontendCommand::{Hello, Reset, Subscribe};
    matches!(
        command.run,
        ExecutionMode::Frontend(Hello | Reset | Subscribe)
    )
}

/// Waits until the client disconnects or its token becomes invalid.
async fn wait_for_disconnect(
    caller: Arc<ClientContext>,
    inbox: &mut ReceiveBuffer<impl AsyncRead + Unpin>,
) {
    tokio::time::sleep(HALF_CLOSED_TIME).await;
    while caller.backend.token_error().is_none()
        && timeout(TOKEN_CHECK_INTERVAL, inbox.wait_for_close())
            .await
            .is_err()
    {}
}

impl Connection {
    pub(super) fn new(
        frontend: Arc<Frontend>,
        client: ClientAddress,
        address: SocketAddr,
        local: Arc<ServedAddress>,
        slot: Arc<OpenConnection>,
    ) -> Connection {
        Connection {
            session: Session::new(&frontend, client),
            frontend,
            client,
            address,
            local,
            slot,
            multi: None,
            publish_node: None,
            must_close: false,
        }
    }

    /// Serves the client until it disconnects, or until the frontend shuts down and all replies are
    /// sent.
    pub(super) async fn serve<S: AsyncRead + AsyncWrite>(
        mut self,
        stream: S,
        mut closing: tokio::sync::watch::Receiver<bool>,
    ) -> io::Result<()> {
        let frontend = Arc::clone(&self.frontend);
        let (reader, mut writer) = tokio::io::split(stream);
        let mut inbox = ReceiveBuffer::new(reader, Arc::clone(&frontend), self.client);
        while !self.must_close {
            self.session.check_subscriptions();
            if let Some(subscriber) = self.session.subscriber() {
                let pushing = Box::pin(self.send_pushes(subscriber, &mut inbox, &mut writer));
                tokio::select! {
                    biased;
                    pushed = pushing => pushed?,
                    _ = closing.wait_for(|closes| *closes) => return Ok(()),
                }
            }
            let share = self.session.caller.backend.new_permit(&frontend.replies);
            let mut pipeline = Pipeline::new(&frontend.executor, share);
            self.read_commands(&mut inbox, &mut pipeline).await;
            if !pipeline.is_empty() || pipeline.is_full {
                let is_large = pipeline.is_large();
                // The reply memory remains reserved until the replies are sent.
                let (mut replies, _memory) = pipeline
                    .finish(
                        &frontend.channels,
                        &frontend.context.stats,
                        &mut self.publish_node,
                    )
                    .await;
                prevent_unsafe_retry(&mut replies, !is_large && inbox.is_drained());
                let chunks = ReplyWriter::new(replies, self.session.version, false);
                let sent = inbox.send(&mut writer, chunks).await?;
                // Release the commands' memory only now that the replies are sent, because the same
                // reservation covered their small replies.
                inbox.taken_bytes = self.multi.as_ref().map_or(0, MultiQueue::bytes)
                    + self.session.caller.watch.as_deref().map_or(0, Watch::bytes);
                inbox.reserve_memory();
                frontend.context.stats.count_sent_bytes(sent);
                self.session.caller.charge_bytes(sent);
                // Closing here is safe, because unread commands have not run.
                self.must_close |= *closing.borrow();
                continue;
            }
            let is_idle = inbox.is_empty();
            let idle_max = frontend.context.limits.idle_max;
            let has_token = self.session.caller.credential.is_some();
            let needs_token = self.session.needs_token();
            let wakeup = OptionFuture::from(
                self.session
                    .subscriber()
                    .map(|subscriber| timeout(TOKEN_CHECK_INTERVAL, subscriber.wakeup.notified())),
            );
            self.must_close = self.must_close
                || tokio::select! {
                    biased;
                    more = inbox.wait() => !more?,
                    _ = closing.wait_for(|closes| *closes), if is_idle => true,
                    Some(_) = wakeup => false,
                    () = tokio::time::sleep(idle_max), if needs_token || has_token => {
                        needs_token || self.session.check_token().is_err()
                    }
                };
        }
        inbox.close(writer).await
    }

    /// Sends the queued pub/sub messages. Fails if the subscriber was closed or its token is no
    /// longer valid.
    async fn send_pushes(
        &self,
        subscriber: &Subscriber,
        inbox: &mut ReceiveBuffer<impl AsyncRead + Unpin>,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let session = &self.session;
        let mut queue = std::mem::take(&mut *subscriber.queue());
        let aborted = async {
            while session.caller.backend.token_error().is_none() {
                let must_close = subscriber.must_close.notified();
                if timeout(TOKEN_CHECK_INTERVAL, must_close).await.is_ok() {
                    break;
                }
            }
        };
        let pushes = std::mem::take(&mut queue.pushes);
        let sending = async {
            if !pushes.is_empty() {
                session.caller.wait_for_quota().await;
            }
            let chunks = ReplyWriter::new(pushes, session.version, true);
            inbox.send(writer, chunks).await
        };
        let sent = tokio::select! {
            biased;
            () = aborted => return Err(io::ErrorKind::ConnectionAborted.into()),
            sent = sending => sent?,
        };
        subscriber.memory.release(queue.taken_bytes);
        self.frontend.context.stats.count_sent_bytes(sent);
        session.caller.charge_bytes(sent);
        Ok(())
    }

    /// Parses and dispatches the commands received so far, until the pipeline is full.
    async fn read_commands<R: AsyncRead + Unpin>(
        &mut self,
        inbox: &mut ReceiveBuffer<R>,
        pipeline: &mut Pipeline,
    ) {
        while pipeline.has_capacity(inbox.needs_token) && !self.must_close {
            let next = match inbox.next().await {
                Ok(Some(argv)) if pipeline.is_empty() => self.session.check_token().map(|()| argv),
                Ok(Some(argv)) => Ok(argv),
                Ok(None) => return,
                // Stop reading and run the pipeline first, which releases memory.
                Err(Error::OutOfMemory(_)) if !pipeline.is_empty() => return,
                Err(error) => Err(error),
            };
            let argv = match next {
                Ok(argv) => argv,
                Err(error) => {
                    self.must_close = true;
                    return pipeline.reply(Some("unknown"), Reply::Error(error)).await;
                }
            };
            // Guards against cross-protocol scripting: a web page can POST commands to this port.
            if HTTP_KEYWORDS
                .iter()
                .any(|argument| argv[0].eq_ignore_ascii_case(argument))
            {
                let reason = "received HTTP request on the Redis port";
                let actor = self.session.caller.backend.actor();
                actor.authorization_failed("request", &reason);
                self.frontend.context.stats.count("http", Outcome::Denied);
                self.frontend
                    .context
                    .stats
                    .log_first_rejection("http", Outcome::Denied, &reason);
                self.must_close = true;
                return;
            }
            let command = Command::from_argv(&argv);
            let ends_pipeline = command.as_ref().is_ok_and(|command| ends_pipeline(command));
            let may_log_in = command
                .as_ref()
                .is_ok_and(|command| is_allowed_before_auth(command));
            if !may_log_in && pipeline.is_empty() && !self.slot.claim_slot(None) {
                if !argv[0].eq_ignore_ascii_case(b"ping") {
                    return self.reject_over_limit(pipeline).await;
                }
                // Serve the `PING` without a connection slot, because it may be a health probe. End
                // the pipeline after it, so that the next command must claim a slot.
                pipeline.is_full = true;
            }
            let caller = &self.session.caller;
            if pipeline.is_empty() {
                caller.wait_for_quota().await;
            } else if ends_pipeline || !caller.try_charge_request() {
                // Run the earlier commands first, so that they do not wait for this one.
                return inbox.put_back(argv);
            }
            let bytes = command_bytes(&argv);
            caller.charge_bytes(bytes);
            pipeline.bytes += bytes;
            pipeline.is_full |= ends_pipeline;
            inbox.taken_bytes += bytes;
            let limits = inbox.limits();
            let run = command.as_ref().map(|command| &command.run);
            if matches!(run, Ok(ExecutionMode::Frontend(FrontendCommand::Subscribe))) {
                // Subscribing may read many keys, so cancel it if the client disconnects.
                let disconnected = Box::pin(wait_for_disconnect(Arc::clone(caller), inbox));
                tokio::select! {
                    biased;
                    () = Box::pin(self.dispatch(command, argv, limits, pipeline)) => {}
                    () = disconnected => self.must_close = true,
                }
            } else {
                self.dispatch(command, argv, limits, pipeline).await;
            }
            inbox.needs_token = self.session.needs_token();
            if may_log_in {
                // End the pipeline, so that the replies of further commands are charged to the new
                // credential.
                pipeline.is_full = true;
                if let Some(name) = &self.session.caller.credential
                    && !(self.slot.claim_slot(Some(name)) && inbox.assign_to_credential(name))
                {
                    return self.reject_over_limit(pipeline).await;
                }
            }
        }
    }

    /// Closes a connection that exceeds the connection limit.
    async fn reject_over_limit(&mut self, pipeline: &mut Pipeline) {
        self.must_close = true;
        let error = Error::invalid("max number of clients reached");
        pipeline.reply(None, Reply::Error(error)).await;
    }

    /// Checks and dispatches one command. Most commands are only added to the pipeline.
    async fn dispatch(
        &mut self,
        command: Result<&'static Command, Error>,
        argv: Vec<Bytes>,
        limits: quorate_redis::Limits,
        pipeline: &mut Pipeline,
    ) {
        let name = match &command {
            Ok(command) => command.name,
            Err(_) => Command::label(&argv[0]),
        };
        if self.session.needs_token()
            && !command
                .as_ref()
                .is_ok_and(|command| is_allowed_before_auth(command))
        {
            // If the node is not ready, report that to `PING` instead of the authentication error,
            // because load balancers send `PING` without a token.
            let not_ready = (name == "ping").then(|| self.session.check_ready().err());
            if name != "ping" {
                self.session.log_missing_token();
            }
            let no_token = Error::NoAuth("Authentication required.".into());
            let error = not_ready.flatten().unwrap_or(no_token);
            return pipeline.reply(Some(name), Reply::Error(error)).await;
        }
        if name == "unknown" {
            // Log only the command name. The error sent to the client also quotes the arguments,
            // which must not be logged.
            let reason = format!(
                "unknown command '{}'",
                argument_excerpt(&argv[0]).escape_debug()
            );
            self.frontend
                .context
                .stats
                .log_first_rejection(name, Outcome::Unsupported, &reason);
        }
        if self.session.is_in_subscriber_mode()
            && command
                .as_ref()
                .is_ok_and(|c| !is_allowed_in_subscriber_mode(c))
        {
            let reason = format!(
                "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            );
            let error = Reply::Error(Error::Invalid(reason.into()));
            return pipeline.reply(Some(name), error).await;
        }
        if let Some(multi) = &mut self.multi
            && command
                .as_ref()
                .map_or(true, |command| MultiQueue::should_queue(command))
        {
            return match multi.add(command, argv, limits) {
                Ok(()) => {
                    pipeline
                        .reply(None, Reply::Simple("QUEUED".to_owned()))
                        .await
                }
                Err(error) => pipeline.reply(Some(name), Reply::Error(error)).await,
            };
        }
        match command {
            Ok(command)
                if matches!(command.run, ExecutionMode::Frontend(FrontendCommand::Exec)) =>
            {
                if let Err(error) = self.exec(pipeline).await {
                    pipeline.reply(Some(name), Reply::Error(error)).await;
                }
            }
            Ok(command) => self.run(command, &argv[1..], pipeline).await,
            Err(error) => pipeline.reply(Some(name), Reply::Error(error)).await,
        }
    }

    /// `EXEC`: runs the commands of a transaction.
    async fn exec(&mut self, pipeline: &mut Pipeline) -> Result<(), Error> {
        let multi = self
            .multi
            .take()
            .ok_or(Error::invalid("EXEC without MULTI"))?;
        let reason = match (self.unwatch(), multi.finish()) {
            (Some(watch), _) if watch.has_failed => "a previous WATCH failed",
            (_, None) => "of previous errors.",
            (watch, Some(commands)) => {
                let caller = &self.session.caller;
                let is_allowed = is_atomic(&commands, watch.as_deref(), caller.database)
                    || (watch.is_none() && is_bulk_operation(&commands));
                if !is_allowed {
                    let store = caller.acquire_store().await?;
                    Box::pin(store.check_non_atomic_allowed("transaction")).await?;
                }
                pipeline.begin_multi(&commands, watch).await?;
                for (command, argv) in commands {
                    self.run(command, &argv[1..], pipeline).await;
                }
                pipeline.end_multi(&self.session.caller).await;
                return Ok(());
            }
        };
        let error = format!("EXECABORT Transaction discarded because {reason}");
        Err(Error::from_text(error))
    }

    /// `WATCH`.
    async fn watch(&mut self, keys: &[Bytes], pipeline: &Pipeline) -> Result<Reply, Error> {
        let database = self.session.caller.database;
        let before = self.unwatch().map(Arc::unwrap_or_clone);
        let mut watch = before.unwrap_or_else(|| Watch::new(database, &keys[0]));
        let added = watch_keys(&mut watch, &self.session.caller, keys, &pipeline.memory).await;
        watch.has_failed |= added.is_err();
        Arc::make_mut(&mut self.session.caller).watch = Some(Arc::new(watch));
        added.map(|()| Reply::ok())
    }

    /// Clears and returns the connection's watch.
    fn unwatch(&mut self) -> Option<Arc<Watch>> {
        // Return early if there is no watch: `make_mut` could create a new `ClientContext`, which
        // would force the pending commands to run.
        self.session.caller.watch.as_ref()?;
        Arc::make_mut(&mut self.session.caller).watch.take()
    }

    /// Runs a command, or adds it to the pipeline.
    async fn run(&mut self, command: &'static Command, args: &[Bytes], pipeline: &mut Pipeline) {
        let caller = &self.session.caller;
        let arguments = Arguments::new(command.name, args);
        pipeline.record_work(command_bytes(args)).await;
        let reply = match command.run {
            ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..) => {
                return pipeline.add(caller, command, args).await;
            }
            ExecutionMode::Keyless(function) => {
                let mut budget = Budget::for_values(self.frontend.context.limits.value_bytes_max);
                let steps = budget.steps();
                let reply = function(arguments, &mut budget);
                // Count the command's work towards the time slice. One step of the work budget
                // takes about as long as processing one byte.
                pipeline.record_work(steps - budget.steps()).await;
                reply
            }
            ExecutionMode::MultiKey(..) => {
                match Box::pin(pipeline.add_multi_key(caller, command, args)).await {
                    Ok(()) => return,
                    Err(error) => Err(error),
                }
            }
            ExecutionMode::Frontend(FrontendCommand::Eval | FrontendCommand::EvalSha) => match self
                .frontend
                .executor
                .scripts
                .parse_script_call(caller, command, arguments)
            {
                Ok(call) => return Box::pin(pipeline.add_script(caller, command, call)).await,
                Err(error) if error.is_limit() => {
                    let keys: Vec<_> = script_keys(args).unwrap_or_default().iter().collect();
                    Box::pin(pipeline.reject_hash_tags(caller, &keys, &error)).await;
                    Err(error)
                }
                Err(error) => Err(error),
            },
            ExecutionMode::Frontend(FrontendCommand::Publish) => {
                return pipeline.add_message(caller, args);
            }
            ExecutionMode::Frontend(FrontendCommand::Subscribe) => {
                match Box::pin(self.session.subscribe(command.name, args)).await {
                    // Add no reply, because the confirmations were pushed to the subscriber's
                    // queue.
                    Ok(()) => return self.frontend.context.stats.count(command.name, Outcome::Ok),
                    Err(error) => Err(error),
                }
            }
            ExecutionMode::Frontend(other) => {
                Box::pin(self.run_locally(other, arguments, pipeline)).await
            }
        };
        pipeline.reply(Some(command.name), reply.into()).await;
    }

    /// Runs a command that applies to the connection, the server or a whole database.
    async fn run_locally(
        &mut self,
        command: FrontendCommand,
        mut arguments: Arguments<'_>,
        pipeline: &mut Pipeline,
    ) -> Result<Reply, Error> {
        use FrontendCommand as P;
        if needs_earlier_commands(command) {
            // Run the pending commands first, because this command must see their effects.
            pipeline.run().await;
            pipeline.is_full = true;
        }
        let caller = Arc::clone(&self.session.caller);
        let session = &mut self.session;
        let frontend = &self.frontend;
        let scanner = frontend.scans.scanner(&caller);
        match command {
            P::Scan => scanner.scan(arguments, &pipeline.memory).await,
            P::Keys => scanner.keys(arguments.bytes()?, &pipeline.memory).await,
            P::DbSize => scanner.count_keys().await.map(Reply::count),
            P::Watch => self.watch(arguments.rest(), pipeline).await,
            P::FlushDb | P::FlushAll => {
                let store = caller.acquire_store().await?;
                store.flush(arguments, command == P::FlushAll).await
            }
            P::Wait => {
                arguments.integer()?;
                caller.acquire_store().await?.acknowledged_replicas().await
            }
            P::Script => {
                frontend
                    .executor
                    .scripts
                    .run_script_command(&caller, arguments)
                    .await
            }
            P::Info => {
                let text = info(
                    &self.local.stats,
                    &frontend.key_counts,
                    &caller.backend,
                    self.local.port,
                    arguments.rest(),
                );
                Ok(Reply::bulk(text.await))
            }
            P::Time => Ok(time_reply(&caller)),
            P::Ping => session.ping(arguments.rest()),
            P::Select => session.select(arguments),
            P::Auth => session.auth(arguments.rest()).await,
            P::Hello => session.hello(arguments).await,
            P::Client => session.client(arguments, self.address),
            P::PubSub => frontend.channels.pubsub(&caller, arguments).await,
            P::Multi => {
                self.multi = Some(MultiQueue::new(caller.watch.is_some()));
                Ok(Reply::ok())
            }
            P::Discard if self.multi.is_none() => Err(Error::invalid("DISCARD without MULTI")),
            P::Discard | P::Unwatch => {
                self.multi = None;
                self.unwatch();
                Ok(Reply::ok())
            }
            P::Reset => {
                self.multi = None;
                self.unwatch();
                Ok(self.session.reset())
            }
            P::Quit => {
                self.must_close = true;
                Ok(Reply::ok())
            }
            P::Exec | P::Eval | P::EvalSha | P::Publish | P::Subscribe => {
                unreachable!("handled by the caller")
            }
        }
    }
}
