//! One connection: reads commands, runs them, and writes the replies.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use quorate_crdt::redis::Reply;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::batch::{Batch, prevent_repetition};
use super::commands::{self, Command, Described, StoreCommand};
use super::inbox::Inbox;
use super::keys::{Caller, bucket_of, error_of};
use super::session::Session;
use super::write;
use super::{Outcome, Port};
use crate::shares::Client;
use quorate_protocol::{Answer, BucketAction, BucketRequest, Refusal, Request};

/// The maximum size of a command in bytes. It may have many values.
const COMMAND_BYTES_MAX: usize = 64 << 20;
/// The limits for clients that have not sent a token yet, but must.
const STRANGERS: quorate_resp::Limits = quorate_resp::Limits {
    words_max: 10,
    bytes_max: 16 << 10,
};
/// The first words of the lines of an HTTP request.
const BROWSER: [&[u8]; 2] = [b"post", b"host:"];

/// A connection of a Redis client.
pub(super) struct Connection {
    session: Session,
    client: Client,
    /// The commands after `MULTI`.
    queue: Option<Queue>,
    /// Whether the client has sent a `WATCH`, which was refused. Some clients go on with `MULTI`,
    /// and would take the transaction for a success.
    has_watched: bool,
    is_over: bool,
}

#[derive(Default)]
struct Queue {
    commands: Vec<(&'static Described, Vec<Bytes>)>,
    /// The size of the commands.
    bytes: usize,
    has_failed: bool,
}

fn size_of(words: &[Bytes]) -> usize {
    words.iter().map(|word| word.len() + 32).sum()
}

impl Connection {
    pub(super) fn new(port: Arc<Port>, client: Client) -> Connection {
        let id = port.next_client.fetch_add(1, Ordering::Relaxed);
        let caller = Caller {
            backend: port.restricted.of(None, Some(client)),
            port,
            database: 0,
        };
        Connection {
            session: Session::new(caller, id),
            client,
            queue: None,
            has_watched: false,
            is_over: false,
        }
    }

    fn limits(&self) -> quorate_resp::Limits {
        match self.session.needs_token() {
            true => STRANGERS,
            false => quorate_resp::Limits {
                bytes_max: COMMAND_BYTES_MAX.max(2 * self.port().limits.value_bytes_max),
                ..quorate_resp::Limits::default()
            },
        }
    }

    fn port(&self) -> &Port {
        &self.session.caller.port
    }

    /// Serves the client until it leaves, or until the port closes and all replies are sent.
    pub(super) async fn serve<S: AsyncRead + AsyncWrite>(
        mut self,
        stream: S,
        mut closing: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let port = Arc::clone(&self.session.caller.port);
        let (from, mut to) = tokio::io::split(stream);
        let mut inbox = Inbox::new(from, port.received.share(Some(self.client)));
        while !self.is_over {
            let mut batch = Batch::new(port.replies.share(Some(self.client)));
            self.take_commands(&mut inbox, &mut batch).await;
            if !batch.is_empty() {
                let is_push = batch.is_push;
                // The memory of the replies is free after they were sent.
                let is_large = batch.is_large();
                let (mut replies, _memory) = batch.finish().await;
                prevent_repetition(&mut replies, !is_large && inbox.has_nothing_more());
                let replies = self.write(&replies, is_push);
                inbox.send(&mut to, &replies).await?;
                // Commands that were not read yet have not run.
                self.is_over |= *closing.borrow();
                continue;
            }
            let is_idle = inbox.is_empty();
            let (idle_max, is_stranger) = (port.limits.idle_max, self.session.needs_token());
            let is_over = tokio::select! {
                biased;
                more = inbox.wait(&port.limits) => !more?,
                _ = closing.wait_for(|closes| *closes), if is_idle => true,
                () = tokio::time::sleep(idle_max), if is_stranger => true,
            };
            self.is_over |= is_over;
        }
        inbox.close(to).await
    }

    fn write(&self, replies: &[Reply], is_push: bool) -> BytesMut {
        let (mut out, version) = (BytesMut::new(), self.session.version);
        for reply in replies {
            match reply {
                Reply::Array(parts) if is_push => write::push(&mut out, parts, version),
                reply => write::put(&mut out, reply, version),
            }
        }
        if let Some(credential) = &self.session.credential {
            self.port().quotas.charge_bytes(credential, out.len());
        }
        self.port().stats.sent(out.len());
        out
    }

    /// Takes the commands that have arrived.
    async fn take_commands<R: AsyncRead + Unpin>(
        &mut self,
        inbox: &mut Inbox<R>,
        batch: &mut Batch,
    ) {
        while batch.has_room() && !self.is_over {
            let words = match inbox.next(&self.limits()) {
                Ok(Some(words)) => words,
                Ok(None) => return,
                Err(error) => {
                    batch.reply(Reply::Error(error));
                    self.is_over = true;
                    return;
                }
            };
            // A web page can send requests to this port. Their bodies may contain commands.
            if BROWSER
                .iter()
                .any(|word| words[0].eq_ignore_ascii_case(word))
            {
                tracing::warn!("a web browser tried to use the port for Redis clients");
                self.is_over = true;
                return;
            }
            let described = commands::check(&words);
            let is_alone = described.as_ref().is_ok_and(|command| command.is_alone());
            if is_alone && !batch.is_empty() {
                return inbox.put_back(words);
            }
            if let Some(credential) = &self.session.credential {
                let quotas = &self.port().quotas;
                if batch.is_empty() {
                    quotas.wait(credential).await;
                } else if quotas.admit(credential).is_err() {
                    // The commands before it must not wait.
                    return inbox.put_back(words);
                }
                quotas.charge_bytes(credential, size_of(&words));
            }
            batch.bytes += size_of(&words);
            self.count(&described, &words);
            self.take(described, words, batch).await;
            inbox.queued = self.queue.as_ref().map_or(0, |queue| queue.bytes);
            if is_alone {
                return;
            }
        }
    }

    fn count(&self, described: &Result<&'static Described, String>, words: &[Bytes]) {
        let stats = &self.port().stats;
        stats.received(words.iter().map(Bytes::len).sum());
        match described {
            Ok(command) => stats.count(command.name, Outcome::Ok),
            Err(_) => {
                let name = commands::refused_name(&words[0]).unwrap_or("unknown");
                stats.count(name, Outcome::Unsupported);
                let why = commands::reason_against(name).unwrap_or("unknown command");
                stats.log_first_refusal(name, Outcome::Unsupported, &why);
            }
        }
    }

    /// Takes a command. Most commands only join the batch.
    async fn take(
        &mut self,
        described: Result<&'static Described, String>,
        words: Vec<Bytes>,
        batch: &mut Batch,
    ) {
        let is_open = described.as_ref().is_ok_and(|command| command.is_open());
        if self.session.needs_token() && !is_open {
            return batch.reply(Reply::Error("NOAUTH Authentication required.".to_owned()));
        }
        let ends_transaction = |command: &&Described| command.ends_transaction();
        if let Some(queue) = &mut self.queue
            && !described.as_ref().is_ok_and(ends_transaction)
        {
            return batch.reply(queue.add(described, words).unwrap_or_else(Reply::Error));
        }
        self.has_watched |= words[0].eq_ignore_ascii_case(b"watch");
        let command = described.and_then(|described| commands::parse(described, &words));
        if let Ok(Command::Exec) = command
            && let Some(queue) = self.queue.take()
        {
            return self.execute(queue, batch).await;
        }
        self.run(command, batch).await;
    }

    /// `EXEC`: runs the commands of a transaction.
    async fn execute(&mut self, queue: Queue, batch: &mut Batch) {
        let why = match (std::mem::take(&mut self.has_watched), queue.has_failed) {
            (true, _) => "WATCH was refused before it",
            (_, true) => "of previous errors.",
            _ => {
                let count = queue.commands.len();
                for (described, words) in queue.commands {
                    // As in Redis, a malformed argument is an error only now.
                    self.run(commands::parse(described, &words), batch).await;
                }
                return batch.join_last(count);
            }
        };
        let error = format!("EXECABORT Transaction discarded because {why}");
        batch.reply(Reply::Error(error));
    }

    /// Runs a command, or adds it to the batch.
    async fn run(&mut self, command: Result<Command, String>, batch: &mut Batch) {
        let reply = match command {
            Ok(Command::OnKeys(parts, join)) => {
                return batch.add(&self.session.caller, parts, join);
            }
            Ok(Command::OnStore(command)) => {
                batch.run().await;
                batch.is_full = true;
                run_on_store(&self.session.caller, command).await
            }
            Ok(Command::OnSession(name, words)) => {
                batch.is_push = name.ends_with("subscribe");
                if name == "wait" {
                    batch.run().await;
                }
                self.session.answer(name, &words).await
            }
            Ok(Command::Multi) => {
                self.queue = Some(Queue::default());
                Ok(Reply::ok())
            }
            Ok(Command::Exec) => Err("ERR EXEC without MULTI".to_owned()),
            Ok(Command::Discard) => match self.queue.take() {
                Some(_) => {
                    self.has_watched = false;
                    Ok(Reply::ok())
                }
                None => Err("ERR DISCARD without MULTI".to_owned()),
            },
            Ok(Command::Unwatch) => {
                self.has_watched = false;
                Ok(Reply::ok())
            }
            Ok(Command::Quit) => {
                self.is_over = true;
                Ok(Reply::ok())
            }
            Ok(Command::Reset) => {
                (self.queue, self.has_watched) = (None, false);
                Ok(self.session.reset())
            }
            Err(error) => Err(error),
        };
        batch.reply(reply.unwrap_or_else(Reply::Error));
    }
}

impl Queue {
    /// Adds a command between `MULTI` and `EXEC`.
    fn add(
        &mut self,
        described: Result<&'static Described, String>,
        words: Vec<Bytes>,
    ) -> Result<Reply, String> {
        let checked = described.and_then(|command| match command.name {
            "multi" => Err("ERR MULTI calls can not be nested".to_owned()),
            "auth" | "hello" | "subscribe" | "unsubscribe" => Err(format!(
                "ERR {} is not allowed in transactions",
                command.name.to_uppercase()
            )),
            _ => Ok(command),
        });
        self.has_failed |= checked.is_err();
        let described = checked?;
        if !self.has_failed {
            self.bytes += size_of(&words);
            self.commands.push((described, words));
        }
        Ok(Reply::Simple("QUEUED".to_owned()))
    }
}

async fn run_on_store(caller: &Caller, command: StoreCommand) -> Result<Reply, String> {
    match command {
        StoreCommand::Scan(words) => caller.scan(&words).await,
        StoreCommand::Keys(pattern) => caller.keys(&pattern).await,
        StoreCommand::DbSize => caller.count_keys().await.map(Reply::count),
        StoreCommand::Rename(from, to) => caller.rename(&from, &to).await,
        StoreCommand::Eval {
            text,
            keys,
            arguments,
        } => caller.eval(text, keys, arguments).await,
        StoreCommand::Flush { all } => {
            let databases = match all {
                true => 0..super::info::DATABASES,
                false => caller.database..caller.database + 1,
            };
            for database in databases {
                let clear = Request::Bucket(BucketRequest {
                    bucket: bucket_of(database),
                    action: BucketAction::Clear,
                });
                match caller.call(clear).await {
                    // The bucket is created with the first write.
                    Answer::Bucket(_) | Answer::Refused(Refusal::NotFound(_)) => {}
                    Answer::Refused(Refusal::Unavailable { .. }) => {
                        return Err(format!(
                            "NOREPLICAS all regions must be in reach to delete everything in \
                             bucket '{}'",
                            bucket_of(database)
                        ));
                    }
                    answer => return Err(error_of(answer, true)),
                }
            }
            Ok(Reply::ok())
        }
    }
}
