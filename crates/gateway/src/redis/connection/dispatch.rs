//! The command loop of one connection: reads commands, dispatches them, and writes the replies.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use quorate_redis::{
    Arguments, Budget, Command, Error, ExecutionMode, FrontendCommand, Reply, ReplyWriter, shown,
};
use quorate_ring::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::frontend::Frontend;
use super::inbox::ReceiveBuffer;
use super::info::info;
use super::multi::{MultiQueue, needs_earlier_commands};
use super::session::Session;
use crate::redis::budget::size_of;
use crate::redis::execution::pipeline::{Pipeline, prevent_repetition};
use crate::redis::execution::scripts::script_keys;
use crate::redis::execution::transaction::time;
use crate::redis::execution::watch::watch_keys;
use crate::redis::pubsub::subscriber::Subscriber;
use crate::redis::stats::Outcome;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::watched::Watch;
use crate::shared::connections::OpenConnection;
use crate::shared::notify::TOKEN_CHECK_INTERVAL;
use crate::shared::resource_pool::ClientAddress;

/// The first words of the lines of an HTTP request.
const BROWSER: [&[u8]; 2] = [b"post", b"host:"];

/// A client that has closed its side of the connection may still read. So it gets this time for a
/// subscription.
const HALF_CLOSED_TIME: Duration = Duration::from_millis(500);

/// A connection of a Redis client.
pub(super) struct Connection {
    frontend: Arc<Frontend>,
    session: Session,
    client: ClientAddress,
    address: SocketAddr,
    place: Arc<OpenConnection>,
    /// The commands after `MULTI`.
    multi: Option<MultiQueue>,
    /// The node that has taken the last message of this connection.
    publishes_at: Option<NodeId>,
    is_over: bool,
}

/// Whether a client without a token may send a command, although it needs one.
fn is_open(command: &Command) -> bool {
    use FrontendCommand::{Auth, Hello, Quit, Reset};
    matches!(
        command.run,
        ExecutionMode::Frontend(Auth | Hello | Quit | Reset)
    )
}

/// Whether a client that [only listens](Session::only_listens) may send a command.
fn is_for_listeners(command: &Command) -> bool {
    use FrontendCommand::{Ping, Quit, Reset, Subscribe};
    matches!(
        command.run,
        ExecutionMode::Frontend(Ping | Quit | Reset | Subscribe)
    )
}

/// Whether the reply to a command is sent alone. It may have another version than those before.
fn ends_pipeline(command: &Command) -> bool {
    use FrontendCommand::{Hello, Reset, Subscribe};
    matches!(
        command.run,
        ExecutionMode::Frontend(Hello | Reset | Subscribe)
    )
}

/// Waits until a client has left, or has lost its token.
async fn gone(caller: Arc<ClientContext>, inbox: &mut ReceiveBuffer<impl AsyncRead + Unpin>) {
    tokio::time::sleep(HALF_CLOSED_TIME).await;
    while caller.backend.denied().is_none()
        && timeout(TOKEN_CHECK_INTERVAL, inbox.closed()).await.is_err()
    {}
}

impl Connection {
    pub(super) fn new(
        frontend: Arc<Frontend>,
        client: ClientAddress,
        address: SocketAddr,
        place: Arc<OpenConnection>,
    ) -> Connection {
        Connection {
            session: Session::new(&frontend, client),
            frontend,
            client,
            address,
            place,
            multi: None,
            publishes_at: None,
            is_over: false,
        }
    }

    /// Serves the client until it leaves, or until the frontend closes and all replies are sent.
    pub(super) async fn serve<S: AsyncRead + AsyncWrite>(
        mut self,
        stream: S,
        mut closing: tokio::sync::watch::Receiver<bool>,
    ) -> io::Result<()> {
        let frontend = Arc::clone(&self.frontend);
        let (from, mut to) = tokio::io::split(stream);
        let mut inbox = ReceiveBuffer::new(from, Arc::clone(&frontend), self.client);
        while !self.is_over {
            self.session.check_subscriptions();
            if let Some(subscriber) = self.session.subscriber() {
                let pushing = Box::pin(self.push(subscriber, &mut inbox, &mut to));
                tokio::select! {
                    biased;
                    pushed = pushing => pushed?,
                    _ = closing.wait_for(|closes| *closes) => return Ok(()),
                }
            }
            let share = self.session.caller.backend.share_of(&frontend.replies);
            let mut pipeline = Pipeline::new(&frontend.executor, share);
            self.take_commands(&mut inbox, &mut pipeline).await;
            if !pipeline.is_empty() || pipeline.is_full {
                let is_large = pipeline.is_large();
                // The memory of the replies is free after they were sent.
                let (mut replies, _memory) = pipeline
                    .finish(
                        &frontend.channels,
                        &frontend.context.stats,
                        &mut self.publishes_at,
                    )
                    .await;
                prevent_repetition(&mut replies, !is_large && inbox.is_drained());
                let pieces = ReplyWriter::new(replies, self.session.version, false);
                let sent = inbox.send(&mut to, pieces).await?;
                // Until now, the memory of the commands has covered their small replies.
                inbox.taken_bytes = self.multi.as_ref().map_or(0, MultiQueue::bytes)
                    + self.session.caller.watch.as_deref().map_or(0, Watch::bytes);
                inbox.reserve_memory();
                frontend.context.stats.sent(sent);
                self.session.caller.charge_bytes(sent);
                // Commands that were not read yet have not run.
                self.is_over |= *closing.borrow();
                continue;
            }
            let (is_idle, idle_max) = (inbox.is_empty(), frontend.context.limits.idle_max);
            let has_token = self.session.caller.credential.is_some();
            let needs_token = self.session.needs_token();
            let wakeup = self.session.subscriber().map(|own| own.wakeup.notified());
            let wakeup =
                OptionFuture::from(wakeup.map(|wakeup| timeout(TOKEN_CHECK_INTERVAL, wakeup)));
            self.is_over = self.is_over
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
        inbox.close(to).await
    }

    /// Sends the messages that wait. Fails if the subscriber was closed, or has lost its token.
    async fn push(
        &self,
        subscriber: &Subscriber,
        inbox: &mut ReceiveBuffer<impl AsyncRead + Unpin>,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let (session, mut queue) = (&self.session, std::mem::take(&mut *subscriber.queue()));
        let ends = async {
            let closes = || timeout(TOKEN_CHECK_INTERVAL, subscriber.must_close.notified());
            while session.caller.backend.denied().is_none() && closes().await.is_err() {}
        };
        let pushes = std::mem::take(&mut queue.pushes);
        let sending = async {
            if !pushes.is_empty() {
                session.caller.wait_for_quota().await;
            }
            let pieces = ReplyWriter::new(pushes, session.version, true);
            inbox.send(to, pieces).await
        };
        let sent = tokio::select! {
            biased;
            () = ends => return Err(io::ErrorKind::ConnectionAborted.into()),
            sent = sending => sent?,
        };
        subscriber.memory.release(queue.taken_bytes);
        self.frontend.context.stats.sent(sent);
        session.caller.charge_bytes(sent);
        Ok(())
    }

    /// Takes the commands that have arrived.
    async fn take_commands<R: AsyncRead + Unpin>(
        &mut self,
        inbox: &mut ReceiveBuffer<R>,
        pipeline: &mut Pipeline,
    ) {
        while pipeline.has_capacity(inbox.needs_token) && !self.is_over {
            let next = match inbox.next().await {
                Ok(Some(argv)) if pipeline.is_empty() => self.session.check_token().map(|()| argv),
                Ok(Some(argv)) => Ok(argv),
                Ok(None) => return,
                // The pipeline releases its memory when it has run.
                Err(Error::OutOfMemory(_)) if !pipeline.is_empty() => return,
                Err(error) => Err(error),
            };
            let argv = match next {
                Ok(argv) => argv,
                Err(error) => {
                    self.is_over = true;
                    return pipeline.reply(Some("unknown"), Reply::Error(error)).await;
                }
            };
            // A web page can send requests to this TCP port. Their bodies may contain commands.
            if BROWSER
                .iter()
                .any(|argument| argv[0].eq_ignore_ascii_case(argument))
            {
                let why = "received HTTP request on the Redis port";
                let actor = self.session.caller.backend.actor();
                actor.authorization_failed("request", &why);
                self.frontend.context.stats.count("http", Outcome::Denied);
                self.frontend
                    .context
                    .stats
                    .log_first_rejection("http", Outcome::Denied, &why);
                self.is_over = true;
                return;
            }
            let command = Command::of(&argv);
            let ends_pipeline = command.as_ref().is_ok_and(|command| ends_pipeline(command));
            let may_log_in = command.as_ref().is_ok_and(|command| is_open(command));
            if !may_log_in && pipeline.is_empty() && !self.place.claim(None) {
                if !argv[0].eq_ignore_ascii_case(b"ping") {
                    return self.reject(pipeline).await;
                }
                // A probe needs no slot, but the next command does.
                pipeline.is_full = true;
            }
            let caller = &self.session.caller;
            if pipeline.is_empty() {
                caller.wait_for_quota().await;
            } else if ends_pipeline || !caller.admit() {
                // The commands before it must not wait.
                return inbox.put_back(argv);
            }
            let bytes = size_of(&argv);
            caller.charge_bytes(bytes);
            pipeline.bytes += bytes;
            pipeline.is_full |= ends_pipeline;
            inbox.taken_bytes += bytes;
            let (limits, run) = (inbox.limits(), command.as_ref().map(|command| &command.run));
            if matches!(run, Ok(ExecutionMode::Frontend(FrontendCommand::Subscribe))) {
                // A subscription may read many keys. This work ends with its client.
                let gone = Box::pin(gone(Arc::clone(caller), inbox));
                tokio::select! {
                    biased;
                    () = Box::pin(self.take(command, argv, limits, pipeline)) => {}
                    () = gone => self.is_over = true,
                }
            } else {
                self.take(command, argv, limits, pipeline).await;
            }
            inbox.needs_token = self.session.needs_token();
            if may_log_in {
                // The replies of further commands are charged to the new credential.
                pipeline.is_full = true;
                if let Some(name) = &self.session.caller.credential
                    && !(self.place.claim(Some(name)) && inbox.assign(name))
                {
                    return self.reject(pipeline).await;
                }
            }
        }
    }

    /// Ends a connection beyond the limit.
    async fn reject(&mut self, pipeline: &mut Pipeline) {
        self.is_over = true;
        let error = Error::invalid("max number of clients reached");
        pipeline.reply(None, Reply::Error(error)).await;
    }

    /// Takes a command. Most commands only join the pipeline.
    async fn take(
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
        if self.session.needs_token() && !command.as_ref().is_ok_and(|command| is_open(command)) {
            // A load balancer has no token, and must still see whether the node works.
            let not_ready = (name == "ping").then(|| self.session.check_ready().err());
            if name != "ping" {
                self.session.log_missing_token();
            }
            let no_token = Error::NoAuth("Authentication required.".into());
            let error = not_ready.flatten().unwrap_or(no_token);
            return pipeline.reply(Some(name), Reply::Error(error)).await;
        }
        if name == "unknown" {
            // The error shows arguments, which do not belong in the log.
            let why = format!("unknown command '{}'", shown(&argv[0]).escape_debug());
            self.frontend
                .context
                .stats
                .log_first_rejection(name, Outcome::Unsupported, &why);
        }
        if self.session.only_listens() && command.as_ref().is_ok_and(|c| !is_for_listeners(c)) {
            let why = format!(
                "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            );
            let error = Reply::Error(Error::Invalid(why.into()));
            return pipeline.reply(Some(name), error).await;
        }
        if let Some(multi) = &mut self.multi
            && command
                .as_ref()
                .map_or(true, |command| MultiQueue::takes(command))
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
                if let Err(error) = self.execute(pipeline).await {
                    pipeline.reply(Some(name), Reply::Error(error)).await;
                }
            }
            Ok(command) => self.run(command, &argv[1..], pipeline).await,
            Err(error) => pipeline.reply(Some(name), Reply::Error(error)).await,
        }
    }

    /// `EXEC`: runs the commands of a transaction.
    async fn execute(&mut self, pipeline: &mut Pipeline) -> Result<(), Error> {
        let multi = self.multi.take();
        let multi = multi.ok_or(Error::invalid("EXEC without MULTI"))?;
        let why = match (self.unwatch(), multi.finish()) {
            (Some(watch), _) if watch.has_failed => "a previous WATCH failed",
            (_, None) => "of previous errors.",
            (watch, Some(commands)) => {
                pipeline.begin_multi(&commands, watch).await?;
                for (command, argv) in commands {
                    self.run(command, &argv[1..], pipeline).await;
                }
                pipeline.end_multi(&self.session.caller).await;
                return Ok(());
            }
        };
        let error = format!("EXECABORT Transaction discarded because {why}");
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

    /// Ends the watch, and returns it.
    fn unwatch(&mut self) -> Option<Arc<Watch>> {
        // Without a watch, the caller stays the same, and its waiting commands need not run yet.
        self.session.caller.watch.as_ref()?;
        Arc::make_mut(&mut self.session.caller).watch.take()
    }

    /// Runs a command, or adds it to the pipeline.
    async fn run(&mut self, command: &'static Command, args: &[Bytes], pipeline: &mut Pipeline) {
        let (caller, arguments) = (&self.session.caller, Arguments::new(command.name, args));
        pipeline.spend(size_of(args)).await;
        let reply = match command.run {
            ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..) => {
                return pipeline.add(caller, command, args).await;
            }
            ExecutionMode::Keyless(function) => {
                let mut budget = Budget::for_values(self.frontend.context.limits.value_bytes_max);
                let steps = budget.steps();
                let reply = function(arguments, &mut budget);
                // A step takes about as long as a byte.
                pipeline.spend(steps - budget.steps()).await;
                reply
            }
            ExecutionMode::MultiKey(..) => {
                match Box::pin(pipeline.add_together(caller, command, args)).await {
                    Ok(()) => return,
                    Err(error) => Err(error),
                }
            }
            ExecutionMode::Frontend(FrontendCommand::Eval | FrontendCommand::EvalSha) => match self
                .frontend
                .executor
                .scripts
                .script_call(caller, command, arguments)
            {
                Ok(call) => return Box::pin(pipeline.add_script(caller, command, call)).await,
                Err(error) if error.is_limit() => {
                    let keys = Vec::from_iter(script_keys(args).unwrap_or_default());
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
                    // The confirmations wait in the queue of the subscriber.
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

    /// Carries out a command on the connection, on the server, or on a whole database.
    async fn run_locally(
        &mut self,
        command: FrontendCommand,
        mut arguments: Arguments<'_>,
        pipeline: &mut Pipeline,
    ) -> Result<Reply, Error> {
        use FrontendCommand as P;
        if needs_earlier_commands(command) {
            // It sees the effect of all commands before it.
            pipeline.run().await;
            pipeline.is_full = true;
        }
        let caller = Arc::clone(&self.session.caller);
        let (session, frontend) = (&mut self.session, &self.frontend);
        let scanner = frontend.scans.of(&caller);
        match command {
            P::Scan => scanner.scan(arguments, &pipeline.memory).await,
            P::Keys => scanner.keys(arguments.bytes()?, &pipeline.memory).await,
            P::DbSize => scanner.count_keys().await.map(Reply::count),
            P::Watch => self.watch(arguments.rest(), pipeline).await,
            P::FlushDb | P::FlushAll => {
                let store = caller.enter().await?;
                store.flush(arguments, command == P::FlushAll).await
            }
            P::Wait => {
                arguments.integer()?;
                caller.enter().await?.replication_mismatch().await
            }
            P::Script => frontend.executor.scripts.script(&caller, arguments).await,
            P::Info => {
                let text = info(
                    &frontend.context.stats,
                    &frontend.key_counts,
                    &caller.backend,
                    frontend.tcp_port,
                    arguments.rest(),
                );
                Ok(Reply::bulk(text.await))
            }
            P::Time => Ok(time()),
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
                self.is_over = true;
                Ok(Reply::ok())
            }
            P::Exec | P::Eval | P::EvalSha | P::Publish | P::Subscribe => {
                unreachable!("handled by the caller")
            }
        }
    }
}
