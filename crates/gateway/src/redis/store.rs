//! The way from the port to the store, and the requests on one key.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_crdt::redis::{self, to_text};
use quorate_crdt::{NAMED_MAX, Operation, Value};
use quorate_protocol::{
    Action, Answer, BucketKind, Change, Condition, Get, Header, KEY_BYTES_MAX, KeyAnswer,
    KeyContent, KeyWrite, Lifetime, Options, Refusal, Request, TypedValue, Write,
};
use quorate_redis::{Budget, Draft, Error, KeyCommand, Reply, ValueLimits};
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::Port;
use super::budget::{Memory, SMALL_REPLY_BYTES};
use super::databases::{BUCKET_MAX, BUCKET_PAUSE, bucket_of};
use super::errors::{error_of, error_of_refusal, is_lost};
use crate::shared::access::RestrictedBackend;
use crate::shared::shares::Client;

/// The time for one request of the store. Some clients send a command again if they have no reply
/// after 5 s. So a command that has waited this long must not run later.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
/// The pause before a request is repeated.
pub(super) const REPEAT_PAUSE: Duration = Duration::from_millis(5);
/// The memory for an answer that belongs to each permit, in bytes. For a larger answer, the port
/// takes memory first, and asks again.
const ANSWER_BYTES: u32 = 256 << 10;

static EXISTS: LazyLock<KeyCommand> =
    LazyLock::new(|| KeyCommand::parse("EXISTS").expect("the table has this command"));

/// A client of the port, with its token and its database.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) port: Arc<Port>,
    pub(super) backend: RestrictedBackend,
    /// The name of the client's credential.
    pub(super) credential: Option<Arc<str>>,
    /// The number of `SELECT`.
    pub(super) database: u16,
    /// Only one request of a connection waits for a permit. So connections get permits in turn.
    gate: Arc<Mutex<()>>,
}

/// The store, for a caller that has a permit. The permit is for one request at a time.
pub(super) struct Store {
    pub(super) caller: Arc<Caller>,
    _permit: OwnedSemaphorePermit,
}

/// A value that was read before a write.
pub(super) struct Snapshot {
    found: Option<TypedValue>,
    /// The number of the turn that the read has taken.
    turn: Option<u32>,
}

/// Counts the commands of a request, which must stay within the limits of the store.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestSize {
    named: usize,
    bytes: usize,
}

impl RequestSize {
    /// Adds a command.
    ///
    /// # Errors
    /// If the request would be too large. `bytes_max` is the limit of a value.
    pub(super) fn add(&mut self, command: &KeyCommand, bytes_max: usize) -> Result<(), Error> {
        let named = self.named + command.arguments().len().max(1);
        // An operation has two bytes more than its command.
        let bytes = self.bytes + 2 + command.encoded_len();
        let (size, unit, limit) = match named > NAMED_MAX {
            true => (named, "arguments", NAMED_MAX),
            false => (bytes, "bytes", bytes_max),
        };
        if size > limit {
            let why =
                format!("the request for one key has {size} {unit}, and the limit is {limit}");
            return Err(Error::TooLarge(why.into()));
        }
        *self = RequestSize { named, bytes };
        Ok(())
    }
}

/// The time of day, in milliseconds since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| now.as_millis() as u64)
}

/// Checks that the name of a key in the store is not too long.
pub(super) fn check_key(key: &[u8]) -> Result<(), Error> {
    let (size, half) = (key.len(), KEY_BYTES_MAX / 2 - 1);
    if size <= half || (size <= KEY_BYTES_MAX && to_text(key).len() <= KEY_BYTES_MAX) {
        return Ok(());
    }
    let why = format!(
        "the key has {size} bytes, and the limit is {KEY_BYTES_MAX}, or {half} if it is not UTF-8 \
         or begins with \\x"
    );
    Err(Error::TooLarge(why.into()))
}

/// The name under which the store has a key.
fn name_of(key: &[u8]) -> Result<String, Error> {
    check_key(key).map(|()| to_text(key))
}

fn encoded<'a>(commands: impl IntoIterator<Item = &'a KeyCommand>) -> Vec<Bytes> {
    let operations = commands.into_iter().cloned().map(Operation::Redis);
    operations.map(|operation| operation.encode()).collect()
}

fn decoded(replies: &Bytes) -> Result<Vec<Reply>, Error> {
    let unreadable = |why| Error::Unconfirmed(format!("unreadable replies: {why}").into());
    Reply::decode(replies).map_err(unreadable)
}

/// The replies to the commands of a write.
fn replies_of(answer: Answer) -> Result<Vec<Reply>, Error> {
    match answer.of_key() {
        Ok(KeyAnswer::Replies(replies)) => decoded(&replies),
        Ok(other) => Err(error_of(other.into(), true)),
        Err(answer) => Err(error_of(answer, true)),
    }
}

impl Caller {
    pub(super) fn new(port: &Arc<Port>, client: Client) -> Caller {
        Caller {
            port: Arc::clone(port),
            backend: port.restricted.of(None, Some(client)),
            credential: None,
            database: 0,
            gate: Arc::default(),
        }
    }

    pub(super) fn bucket(&self) -> String {
        bucket_of(self.database)
    }

    /// Checks that the token allows a request.
    pub(super) fn check(&self, request: &Request) -> Result<(), Error> {
        let checked = self.backend.check_request(request);
        checked.map_err(|refusal| error_of_refusal(&refusal, false))
    }

    /// Charges one request to the rate of the credential. Returns false if it must wait.
    pub(super) fn admit(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|name| self.port.quotas.admit(name).is_ok())
    }

    /// Charges one request, once the rate of the credential allows it.
    pub(super) async fn wait_for_quota(&self) {
        if let Some(name) = &self.credential {
            self.port.quotas.wait(name).await;
        }
    }

    pub(super) fn charge_bytes(&self, count: usize) {
        if let Some(name) = &self.credential {
            self.port.quotas.charge_bytes(name, count);
        }
    }

    /// Waits for a permit to use the store.
    pub(super) async fn enter(self: &Arc<Self>) -> Result<Store, Error> {
        self.enter_before(Instant::now() + TIMEOUT).await
    }

    /// Like [`Caller::enter`], but waits only until this time.
    pub(super) async fn enter_before(self: &Arc<Self>, deadline: Instant) -> Result<Store, Error> {
        let permits = || Arc::clone(&self.port.permits);
        let waiting = async {
            let _gate = self.gate.lock().await;
            permits().acquire_owned().await.ok()
        };
        let permit = match permits().try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => tokio::time::timeout_at(deadline, waiting)
                .await
                .ok()
                .flatten(),
        };
        Ok(Store {
            caller: Arc::clone(self),
            _permit: permit.ok_or_else(|| error_of_refusal(&Refusal::Overloaded, false))?,
        })
    }
}

impl Snapshot {
    /// The memory that the value takes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.found
            .as_ref()
            .map_or(0, |typed| typed.value.len() + typed.context.len())
    }

    /// The value, with the limits that the store has for it. Its time of day is that of the clock
    /// which decides whether it has expired.
    pub(super) fn draft(&self, bytes_max: usize, ttl_ms: Option<u64>) -> Result<Draft, Error> {
        let draft = match &self.found {
            None => Draft::new(None, None, now_ms()),
            Some(typed) => match Value::decode(&typed.value) {
                Ok(Value::Redis(value)) => Draft::new(
                    Some(value),
                    typed.expires_ms,
                    typed.read_ms.unwrap_or_else(now_ms),
                ),
                _ => return Err(Error::Unavailable("the value cannot be read".into())),
            },
        };
        Ok(draft.with_limits(ValueLimits {
            items_max: quorate_crdt::Limits::default().items_max,
            bytes_max,
            ttl_ms,
        }))
    }
}

impl Store {
    pub(super) async fn call(&self, request: Request) -> Answer {
        let header = Header {
            timeout_ms: TIMEOUT.as_millis() as u32,
            ..Header::default()
        };
        let until = Instant::now() + BUCKET_MAX;
        loop {
            let answer = self
                .caller
                .backend
                .call(header.clone(), request.clone())
                .await;
            // Another client has just created the bucket, and a node does not know it yet.
            let is_early = matches!(answer, Answer::Refused(Refusal::BucketChanged(_)));
            if !is_early || Instant::now() > until {
                return answer;
            }
            tokio::time::sleep(BUCKET_PAUSE).await;
        }
    }

    /// Sends a request whose answer may be large. The store refuses it if the answer needs more
    /// memory than the port has taken. `request` builds it with these options.
    async fn call_with_room(
        &self,
        mut options: Options,
        memory: &Memory,
        request: impl Fn(Options) -> Request,
    ) -> Result<Answer, Error> {
        let (mut room, mut taken) = (ANSWER_BYTES, 0);
        loop {
            options.answer_bytes_max = Some(room);
            let answer = self.call(request(options)).await;
            memory.release(taken);
            room = match answer {
                Answer::Refused(Refusal::TooLarge { size, limit }) if limit == u64::from(room) => {
                    // The value may grow in the meantime.
                    u32::try_from(size + size / 8).unwrap_or(u32::MAX)
                }
                answer => return Ok(answer),
            };
            taken = room as usize;
            memory.take(taken)?;
        }
    }

    /// Runs commands on one key, one after the other. Usually, this takes one request.
    pub(super) async fn run(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        memory: &Memory,
    ) -> Vec<Reply> {
        let mut replies = Vec::with_capacity(commands.len());
        while let rest @ [_, ..] = &commands[replies.len()..] {
            let bytes_max = self.caller.port.limits.value_bytes_max;
            let (mut size, mut last) = (RequestSize::default(), Ok(()));
            let fits = |command: &&KeyCommand| {
                last = size.add(command, bytes_max);
                last.is_ok()
            };
            let next = &rest[..rest.iter().take_while(fits).count()];
            let has_writes = !next.iter().all(KeyCommand::only_reads);
            let answered = match (next, last) {
                ([], Err(error)) => Ok(vec![Reply::Error(error)]),
                _ if !has_writes => self.run_reads(key, next, size, memory).await,
                _ => self.run_writes(key, next, memory).await,
            };
            match answered {
                Ok(answered) => replies.extend(kept(answered, rest, memory)),
                Err(error @ (Error::NoPermission(_) | Error::NoRoom(_))) if has_writes => {
                    replies.extend(Box::pin(self.run_only_reads(key, next, error, memory)).await);
                }
                Err(error) => replies.extend(vec![Reply::Error(error); next.len()]),
            }
        }
        replies
    }

    /// The store has refused the writes among these commands with an error. The reads still run.
    async fn run_only_reads(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        error: Error,
        memory: &Memory,
    ) -> Vec<Reply> {
        let reads: Vec<KeyCommand> = commands
            .iter()
            .filter(|c| c.only_reads())
            .cloned()
            .collect();
        let mut answers = self.run(key, &reads, memory).await.into_iter();
        let replies = commands.iter().map(|command| {
            let answer = command.only_reads().then(|| answers.next()).flatten();
            answer.unwrap_or_else(|| Reply::Error(error.clone()))
        });
        replies.collect()
    }

    /// Returns the replies to the first commands, at least one.
    async fn run_reads(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        mut size: RequestSize,
        memory: &Memory,
    ) -> Result<Vec<Reply>, Error> {
        let (port, name) = (&self.caller.port, name_of(key)?);
        // One more command shows whether the key has a value, for the statistics.
        let exists = size
            .add(&EXISTS, port.limits.value_bytes_max)
            .ok()
            .map(|()| &*EXISTS);
        let all = || commands.iter().chain(exists);
        let get = |options| {
            Request::Get(Get {
                commands: Some(encoded(all())),
                ..Get::new(self.caller.bucket(), &name, options)
            })
        };
        let answer = self.call_with_room(Options::default(), memory, get).await?;
        let mut replies = match answer.of_key() {
            Ok(KeyAnswer::Replies(replies)) => decoded(&replies)?,
            // The bucket was not created yet.
            Ok(KeyAnswer::Absent) => {
                Draft::new(None, None, now_ms()).run_some(all(), Budget::for_values(0))
            }
            Ok(_) => return Err(self.other_kind()),
            Err(answer) => return Err(error_of(answer, false)),
        };
        if replies.len() > commands.len() {
            let is_hit = replies.pop() == Some(Reply::Int(1));
            commands.iter().for_each(|_| port.stats.read_key(is_hit));
        }
        Ok(replies)
    }

    /// Returns the replies to the first commands, at least one.
    async fn run_writes(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        memory: &Memory,
    ) -> Result<Vec<Reply>, Error> {
        let is_blind = commands.iter().all(KeyCommand::is_blind);
        let write = self.key_write(key, commands, None)?;
        replies_of(self.write(write, None, is_blind, memory).await?)
    }

    fn key_write(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        lifetime: Option<Lifetime>,
    ) -> Result<KeyWrite, Error> {
        let change = Action::Change(Change {
            operations: encoded(commands),
            lifetime,
            ..Change::default()
        });
        Ok(KeyWrite::new(self.caller.bucket(), name_of(key)?, change))
    }

    /// Reads the value of a key where it will be written. With `takes_turn`, other clients of the
    /// key wait until [`Store::write_if_unchanged`]. The caller must release [`Snapshot::bytes`].
    pub(super) async fn read(
        &self,
        key: &[u8],
        takes_turn: bool,
        memory: &Memory,
    ) -> Result<Snapshot, Error> {
        let turn = takes_turn.then(|| RandomState::new().hash_one(()) as u32);
        let options = Options {
            before_write: Some(true),
            turn,
            ..Options::default()
        };
        let name = name_of(key)?;
        let get = |options| Request::Get(Get::new(self.caller.bucket(), &name, options));
        let found = match self.call_with_room(options, memory, get).await?.of_key() {
            Ok(KeyAnswer::Found(KeyContent::Typed(typed))) if typed.kind == BucketKind::Redis => {
                Some(typed)
            }
            Ok(KeyAnswer::Absent) => None,
            Ok(_) => return Err(self.other_kind()),
            Err(answer) => return Err(error_of(answer, false)),
        };
        let read = Snapshot { found, turn };
        if let Err(error) = memory.take(read.bytes()) {
            self.write_if_unchanged(key, &[], &read, memory).await?;
            return Err(error);
        }
        Ok(read)
    }

    /// Runs all of these commands or none, if the key has not changed since it was read. Returns
    /// whether that was so. Ends the turn of the read, also without commands.
    pub(super) async fn write_if_unchanged(
        &self,
        key: &[u8],
        commands: &[KeyCommand],
        read: &Snapshot,
        memory: &Memory,
    ) -> Result<bool, Error> {
        if commands.is_empty() {
            if read.turn.is_some() {
                let nothing = self.key_write(key, std::slice::from_ref(&EXISTS), None)?;
                // If this fails, the turn ends by itself.
                let _ = self.write(nothing, read.turn, false, memory).await;
            }
            return Ok(true);
        }
        let context = read.found.as_ref().map(|typed| typed.context.clone());
        let write = KeyWrite {
            condition: Some(Condition::Unchanged),
            context: Some(context.unwrap_or_default()),
            ..self.key_write(key, commands, None)?
        };
        match self.write(write, read.turn, false, memory).await? {
            // A context is not accepted if its bucket was emptied in the meantime.
            Answer::Refused(Refusal::ConditionFailed(_) | Refusal::BadContext(_)) => Ok(false),
            answer => first_error(replies_of(answer)?).map(|()| true),
        }
    }

    /// Sends a write, and creates the bucket first if it does not exist. `is_blind` says whether
    /// the effect and the reply are the same if the write is made twice.
    async fn write(
        &self,
        write: KeyWrite,
        turn: Option<u32>,
        is_blind: bool,
        memory: &Memory,
    ) -> Result<Answer, Error> {
        let options = Options {
            turn,
            ..Options::default()
        };
        let request = |options| {
            Request::Write(Write {
                options,
                ..Write::one(write.clone())
            })
        };
        let (until, mut lost) = (Instant::now() + BUCKET_MAX, None);
        let answer = loop {
            let answer = match self.create_bucket().await {
                Ok(()) => self.call_with_room(options, memory, request).await,
                Err(error) => Err(error),
            };
            let pause = match answer {
                _ if Instant::now() > until => break answer,
                // The first replica was lost while it made the write. Another one takes over.
                Ok(answer) if is_blind && is_lost(&answer) => {
                    lost = Some(answer);
                    REPEAT_PAUSE
                }
                // The coordinator does not know a new bucket yet, or the bucket was dropped.
                Ok(Answer::Refused(Refusal::NotFound(_))) => {
                    self.forget_bucket();
                    BUCKET_PAUSE
                }
                answer => break answer,
            };
            tokio::time::sleep(pause).await;
        };
        // If the last attempt has failed, the outcome of an earlier one is still unknown.
        match lost {
            Some(lost) if !matches!(answer, Ok(Answer::Keys(_))) => Ok(lost),
            _ => answer,
        }
    }

    /// `RENAME`. The target is stored first, and the source is deleted only if it has not changed
    /// since. So no change of the source is lost. Other clients of the source wait meanwhile.
    pub(super) async fn rename(
        &self,
        from: &[u8],
        to: &[u8],
        memory: &Memory,
    ) -> Result<Reply, Error> {
        let (until, mut is_copied) = (Instant::now() + TIMEOUT / 2, false);
        let error = loop {
            match self.try_rename(from, to, &mut is_copied, memory).await {
                Ok(true) => return Ok(Reply::ok()),
                Ok(false) if Instant::now() < until => {}
                Ok(false) => {
                    break Error::Unavailable("other clients keep changing the key".into());
                }
                Err(error) => break error,
            }
        };
        let why = format!("the key was copied, and may still exist under its old name: {error}");
        Err(if is_copied {
            Error::Unconfirmed(why.into())
        } else {
            error
        })
    }

    /// Returns whether the source was unchanged.
    async fn try_rename(
        &self,
        from: &[u8],
        to: &[u8],
        is_copied: &mut bool,
        memory: &Memory,
    ) -> Result<bool, Error> {
        let read = self.read(from, true, memory).await?;
        let copied = self.copy(&read, (from != to).then_some(to), memory).await;
        let moves = copied.is_ok() && from != to;
        *is_copied |= moves;
        let delete = moves.then(redis::delete);
        let deleted = self
            .write_if_unchanged(from, delete.as_slice(), &read, memory)
            .await;
        memory.release(read.bytes());
        copied.and(deleted)
    }

    /// Stores a value that was read under another key. Without one, only checks that there is a
    /// value.
    async fn copy(&self, read: &Snapshot, to: Option<&[u8]>, memory: &Memory) -> Result<(), Error> {
        let draft = read.draft(usize::MAX, None)?;
        let value = draft.value().ok_or(Error::invalid("no such key"))?;
        let Some(to) = to else {
            return Ok(());
        };
        let lifetime = draft
            .expires_ms()
            .map_or(Lifetime::Unlimited, Lifetime::Until);
        let write = self.key_write(to, &[KeyCommand::restore(value)], Some(lifetime))?;
        first_error(replies_of(self.write(write, None, true, memory).await?)?)
    }
}

fn first_error(replies: Vec<Reply>) -> Result<(), Error> {
    replies
        .iter()
        .find_map(Reply::error)
        .cloned()
        .map_or(Ok(()), Err)
}

/// Takes the memory for the replies of one answer. They share it, so they are kept or dropped
/// together.
fn kept(mut replies: Vec<Reply>, commands: &[KeyCommand], memory: &Memory) -> Vec<Reply> {
    let sizes = replies.iter().map(Reply::size);
    let Err(error) = memory.take(sizes.filter(|bytes| *bytes > SMALL_REPLY_BYTES).sum()) else {
        return replies;
    };
    let done = "the command was carried out, but too many replies are in memory to return its own";
    for (reply, command) in replies.iter_mut().zip(commands) {
        if let Reply::Bulk(_) | Reply::Array(_) | Reply::Map(_) | Reply::Set(_) = reply {
            *reply = Reply::Error(match command.only_reads() {
                true => error.clone(),
                false => Error::Unconfirmed(done.into()),
            });
        }
    }
    replies
}
