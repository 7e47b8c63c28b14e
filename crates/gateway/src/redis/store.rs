//! The way from the frontend to the store, and its requests.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_crdt::redis::to_text;
use quorate_crdt::{NAMED_MAX, Operation, Value};
use quorate_protocol::{
    Action, Answer, BucketKind, Change, Get, Header, KEY_BYTES_MAX, KeyAnswer, KeyContent,
    KeyWrite, Options, Refusal, Request, TypedValue, Write,
};
use quorate_redis::{Draft, Error, KeyCommand, Reply, ValueLimits};
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::Frontend;
use super::budget::Memory;
use super::databases::{BUCKET_MAX, BUCKET_PAUSE, bucket_of};
use super::errors::{error_of, error_of_refusal, is_lost};
use super::watch::Watch;
use crate::shared::access::RestrictedBackend;
use crate::shared::shares::Client;

/// The time for one request of the store. Some clients send a command again if they have no reply
/// after 5 s. So a command that has waited this long must not run later.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
/// The pause before a request is repeated.
pub(super) const REPEAT_PAUSE: Duration = Duration::from_millis(5);
/// The memory for an answer that belongs to each permit, in bytes. For a larger answer, the
/// frontend takes memory first, and asks again.
const ANSWER_BYTES: u32 = 256 << 10;

/// A command that changes nothing.
pub(super) static EXISTS: LazyLock<KeyCommand> =
    LazyLock::new(|| KeyCommand::parse("EXISTS").expect("the table has this command"));

/// A client of the frontend, with its token and its database.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) frontend: Arc<Frontend>,
    pub(super) backend: RestrictedBackend,
    /// The name of the client's credential.
    pub(super) credential: Option<Arc<str>>,
    /// The number of `SELECT`.
    pub(super) database: u16,
    /// What the client watches.
    pub(super) watch: Option<Arc<Watch>>,
    /// Only one request of a connection waits for a permit. So connections get permits in turn.
    gate: Arc<Mutex<()>>,
    /// The optimistic transactions of a connection store [padding](super::budget::Padding) one
    /// after the other.
    pub(super) padding_gate: Arc<Mutex<()>>,
}

/// The store, for a caller that has a permit. The permit is for one request at a time.
pub(super) struct Store {
    pub(super) caller: Arc<Caller>,
    _permit: OwnedSemaphorePermit,
}

/// A value that was read before a write.
pub(super) struct Snapshot {
    /// The value, with the limits that the store has for it. Its time of day is that of the clock
    /// which decides whether it has expired.
    pub(super) draft: Draft,
    /// Empty if the key has no value.
    pub(super) context: Bytes,
    /// The memory that was taken for it, in bytes.
    pub(super) bytes: usize,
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

/// A random number, which need not be secret.
pub(super) fn random() -> u64 {
    RandomState::new().hash_one(())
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
pub(super) fn name_of(key: &[u8]) -> Result<String, Error> {
    check_key(key).map(|()| to_text(key))
}

pub(super) fn encoded<'a>(commands: impl IntoIterator<Item = &'a KeyCommand>) -> Vec<Bytes> {
    let operations = commands.into_iter().cloned().map(Operation::Redis);
    operations.map(|operation| operation.encode()).collect()
}

pub(super) fn decoded(replies: &Bytes) -> Result<Vec<Reply>, Error> {
    let unreadable = |why| Error::Unconfirmed(format!("unreadable replies: {why}").into());
    Reply::decode(replies).map_err(unreadable)
}

impl Caller {
    pub(super) fn new(frontend: &Arc<Frontend>, client: Client) -> Caller {
        Caller {
            frontend: Arc::clone(frontend),
            backend: frontend.restricted.of(None, Some(client)),
            credential: None,
            database: 0,
            watch: None,
            gate: Arc::default(),
            padding_gate: Arc::default(),
        }
    }

    pub(super) fn bucket(&self) -> String {
        bucket_of(self.database)
    }

    /// The limit of a value, in bytes.
    pub(super) fn bytes_max(&self) -> usize {
        self.frontend.limits.value_bytes_max
    }

    /// Checks that the token allows reading the database.
    pub(super) fn check_reads(&self) -> Result<(), Error> {
        let checked = self.backend.check_reads(&self.bucket());
        checked.map_err(|refusal| error_of_refusal(&refusal, false))
    }

    /// Checks that the token allows changing the database.
    pub(super) fn check_writes(&self) -> Result<(), Error> {
        let write = KeyWrite::new(self.bucket(), "", Action::Delete);
        self.check(&Request::Write(Write::one(write)))
    }

    /// Checks that the token allows a request.
    pub(super) fn check(&self, request: &Request) -> Result<(), Error> {
        let checked = self.backend.check_request(request);
        checked.map_err(|refusal| error_of_refusal(&refusal, false))
    }

    /// Charges one request to the rate of the credential. Returns false if it must wait.
    pub(super) fn admit(&self) -> bool {
        let credential = self.credential.as_ref();
        credential.is_none_or(|name| self.frontend.quotas.admit(name).is_ok())
    }

    /// Charges one request, once the rate of the credential allows it.
    pub(super) async fn wait_for_quota(&self) {
        if let Some(name) = &self.credential {
            self.frontend.quotas.wait(name).await;
        }
    }

    pub(super) fn charge_bytes(&self, count: usize) {
        if let Some(name) = &self.credential {
            self.frontend.quotas.charge_bytes(name, count);
        }
    }

    /// Waits for a permit to use the store.
    pub(super) async fn enter(self: &Arc<Self>) -> Result<Store, Error> {
        self.enter_before(Instant::now() + TIMEOUT).await
    }

    /// Like [`Caller::enter`], but waits only until this time.
    pub(super) async fn enter_before(self: &Arc<Self>, deadline: Instant) -> Result<Store, Error> {
        let permits = || Arc::clone(&self.frontend.permits);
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
    fn of(found: Option<TypedValue>, limits: ValueLimits) -> Result<Snapshot, Error> {
        let Some(crdt) = found else {
            return Ok(Snapshot {
                draft: Draft::new(None, None, now_ms()).with_limits(limits),
                context: Bytes::new(),
                bytes: 0,
            });
        };
        let Ok(Value::Redis(value)) = Value::decode(&crdt.value) else {
            return Err(Error::Unavailable("the value cannot be read".into()));
        };
        let bytes = crdt.value.len() + crdt.context.len() + value.items() * Reply::BYTES;
        let read_ms = crdt.read_ms.unwrap_or_else(now_ms);
        Ok(Snapshot {
            draft: Draft::new(Some(value), crdt.expires_ms, read_ms).with_limits(limits),
            context: crdt.context,
            bytes,
        })
    }
}

impl Store {
    pub(super) async fn call(&self, request: Request) -> Answer {
        Store::call_through(&self.caller.backend, request).await
    }

    async fn call_through(backend: &RestrictedBackend, request: Request) -> Answer {
        let header = Header {
            timeout_ms: TIMEOUT.as_millis() as u32,
            ..Header::default()
        };
        let until = Instant::now() + BUCKET_MAX;
        loop {
            let answer = backend.call(header.clone(), request.clone()).await;
            // Another client has just created the bucket, and a node does not know it yet.
            let is_early = matches!(answer, Answer::Refused(Refusal::BucketChanged(_)));
            if !is_early || Instant::now() > until {
                return answer;
            }
            tokio::time::sleep(BUCKET_PAUSE).await;
        }
    }

    /// Sends a request whose answer may be large. The store refuses it if the answer needs more
    /// memory than the frontend has taken. `request` builds it with these options.
    pub(super) async fn call_with_room(
        backend: &RestrictedBackend,
        mut options: Options,
        memory: &Memory,
        request: impl Fn(Options) -> Request,
    ) -> Result<Answer, Error> {
        let (mut room, mut taken) = (ANSWER_BYTES, 0);
        loop {
            options.answer_bytes_max = Some(room);
            let answer = Store::call_through(backend, request(options)).await;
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

    /// The write that runs these commands on a key.
    pub(super) fn key_write<'a>(
        &self,
        key: &[u8],
        commands: impl IntoIterator<Item = &'a KeyCommand>,
    ) -> Result<KeyWrite, Error> {
        let change = Action::Change(Change {
            operations: encoded(commands),
            ..Change::default()
        });
        Ok(KeyWrite::new(self.caller.bucket(), name_of(key)?, change))
    }

    /// Reads the value of a key where it will be written. With a `reservation`, other clients of
    /// the hash tag wait until a write with the same number. The caller must release
    /// [`Snapshot::bytes`].
    pub(super) async fn read(
        &self,
        key: &[u8],
        reservation: Option<u32>,
        memory: &Memory,
    ) -> Result<Snapshot, Error> {
        let (caller, name) = (&self.caller, name_of(key)?);
        let limits = ValueLimits {
            items_max: quorate_crdt::Limits::default().items_max,
            bytes_max: caller.bytes_max(),
            ttl_ms: self.ttl_ms().await?,
        };
        let options = Options {
            before_write: Some(true),
            reservation,
            ..Options::default()
        };
        let get = |options| Request::Get(Get::new(caller.bucket(), &name, options));
        let answer = Store::call_with_room(&caller.backend, options, memory, get);
        let found = match answer.await?.of_key() {
            Ok(KeyAnswer::Found(KeyContent::Crdt(crdt))) if crdt.kind == BucketKind::Redis => {
                Some(crdt)
            }
            Ok(KeyAnswer::Absent) => None,
            Ok(_) => return Err(self.other_kind()),
            Err(answer) => return Err(error_of(answer, false)),
        };
        let read = Snapshot::of(found, limits)?;
        memory.take(read.bytes).map(|()| read)
    }

    /// Sends a write whose commands only read. The first replica runs them, and checks their
    /// conditions, in one step. It stores nothing, so the caller needs only the role `read`.
    pub(super) async fn read_together(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &Memory,
    ) -> Result<Answer, Error> {
        self.caller.check_reads()?;
        let backend = self.caller.backend.with_sender(None);
        Store::send_write(&backend, &write_of(keys, reservation), memory).await
    }

    /// Sends a write, and creates the bucket first if it does not exist.
    pub(super) async fn write(
        &self,
        keys: Vec<KeyWrite>,
        reservation: Option<u32>,
        memory: &Memory,
    ) -> Result<Answer, Error> {
        let (write, until) = (write_of(keys, reservation), Instant::now() + BUCKET_MAX);
        loop {
            self.create_bucket().await?;
            let answer = Store::send_write(&self.caller.backend, &write, memory).await?;
            // The coordinator does not know a new bucket yet, or the bucket was dropped.
            let lacks_bucket = matches!(answer, Answer::Refused(Refusal::NotFound(_)));
            if !lacks_bucket || Instant::now() > until {
                return Ok(answer);
            }
            self.forget_bucket();
            tokio::time::sleep(BUCKET_PAUSE).await;
        }
    }

    /// Sends a write. If its coordinator is lost, the retry policy decides whether the next replica
    /// gets the write, too. The policy allows this for commands that only read.
    async fn send_write(
        backend: &RestrictedBackend,
        write: &Write,
        memory: &Memory,
    ) -> Result<Answer, Error> {
        let request = |write: &Write, options| {
            let keys = write.keys.clone();
            Request::Write(Write { keys, options })
        };
        let first = |options| request(write, options);
        let answer = Store::call_with_room(backend, write.options, memory, first).await?;
        if is_lost(&answer)
            && let Some(retry) = write.retry(Operation::tolerates_duplicate)
        {
            let second = |options| request(&retry, options);
            return Store::call_with_room(backend, retry.options, memory, second).await;
        }
        Ok(answer)
    }
}

fn write_of(keys: Vec<KeyWrite>, reservation: Option<u32>) -> Write {
    let options = Options {
        reservation,
        ..Options::default()
    };
    Write { keys, options }
}
