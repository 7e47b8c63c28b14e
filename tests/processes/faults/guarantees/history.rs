//! The operations and faults of one round, in the same form for all protocols.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The purpose of a key. It decides which rules apply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Workload {
    /// One client puts, deletes and reads the key.
    SingleWriter,
    /// One put races with a change of its bucket.
    BucketChange,
    /// Clients add unique elements, and remove some of their own.
    Set,
    /// Each increment is another power of four, so the sum shows how often each has counted.
    Counter,
    /// Such amounts move between the two accounts of the key.
    Transfer,
    /// A lock, value or list that all primaries had before the faults.
    Replicated,
    /// Clients compete for the key in a healthy cluster.
    Linearizable,
    /// Clients ask which node coordinates a get of the key.
    Coordinator,
    /// Clients compete for the key during faults, in a linearizable bucket.
    Chain,
}

/// The kind of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    MultiValue,
    Lww,
    Set,
    Counter,
    Redis,
}

impl Kind {
    pub(super) fn name(self) -> String {
        match self {
            Self::MultiValue => "multi-value".to_owned(),
            _ => format!("{self:?}").to_lowercase(),
        }
    }

    /// Each kind has a bucket with sloppy quorums, such as `set-0`, and a strict one, `set-1`.
    pub(super) fn bucket(self, is_strict: bool) -> String {
        format!("{}-{}", self.name(), u8::from(is_strict))
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    pub(super) workload: Workload,
    pub(super) kind: Kind,
    pub(super) is_strict: bool,
    pub(super) bucket: String,
    pub(super) name: String,
}

impl Key {
    pub(super) fn new(workload: Workload, kind: Kind, is_strict: bool, name: &str) -> Key {
        Key {
            workload,
            kind,
            is_strict,
            bucket: kind.bucket(is_strict),
            name: format!("{workload:?}-{name}"),
        }
    }

    /// The source and the destination of transfers. They have the same group and the same hash tag.
    pub(super) fn accounts(&self) -> [Key; 2] {
        ["from", "to"].map(|account| Key {
            name: format!("{{{}}}/{account}", self.name),
            ..self.clone()
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Op {
    /// A put without a context, or `SET`.
    Put(i64),
    /// A delete without a context, or `DEL`.
    Delete,
    Get,
    /// A get whose response is the number of its coordinator.
    Explain,
    /// A read of all primaries, after all faults have ended and all hints are delivered.
    ReadAtRest,
    Add(i64),
    Remove(i64),
    Increment(i64),
    Transfer(i64),
    /// Reads both accounts at once.
    Balances,
    /// Stores this owner if the key has no value.
    Acquire(i64),
    /// Deletes the key if it has this owner.
    Release(i64),
    /// A compare-and-set, in which 0 stands for no value. The response has the fencing token.
    Swap {
        from: i64,
        to: i64,
    },
    Push(i64),
    Pop,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// Acknowledged, with the values or numbers of the response.
    Ok(Vec<i64>),
    /// The condition was false, or there was nothing to remove.
    No,
    /// The response says that the operation has no effect.
    Rejected(String),
    /// The operation may take effect at any time, or never.
    Unknown(String),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Protocol {
    Http,
    Rust,
    Redis,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) op: Op,
    pub(super) outcome: Outcome,
    pub(super) protocol: Protocol,
    /// The number of the node. `None` for the gateway.
    pub(super) node: Option<u16>,
    pub(super) start: Time,
    pub(super) end: Time,
}

impl Event {
    pub(super) fn is_ok(&self) -> bool {
        matches!(self.outcome, Outcome::Ok(_))
    }

    pub(super) fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown(_))
    }

    pub(super) fn is_rejected(&self) -> bool {
        matches!(self.outcome, Outcome::Rejected(_))
    }

    /// Whether the operation has not failed, and has taken less than this time.
    pub(super) fn is_prompt(&self, latency_max: Duration) -> bool {
        !self.is_rejected() && !self.is_unknown() && self.end.0 - self.start.0 < latency_max
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} {:?} ", self.start, self.end, self.protocol)?;
        match self.node {
            _ if self.protocol == Protocol::Rust => write!(f, "client")?,
            Some(node) => write!(f, "at node {node}")?,
            None => write!(f, "at the gateway")?,
        }
        write!(f, ": {:?} -> {:?}", self.op, self.outcome)
    }
}

/// Monotonic time. It is printed as the time of day in UTC, as in the logs of the nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Time(pub(super) Duration);

impl Time {
    pub(super) fn now() -> Time {
        static START: LazyLock<(Duration, Instant)> = LazyLock::new(|| {
            (
                SystemTime::now().duration_since(UNIX_EPOCH).unwrap(),
                Instant::now(),
            )
        });
        Time(START.0 + START.1.elapsed())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.as_secs();
        let ms = self.0.subsec_millis();
        let hours = all / 3_600 % 24;
        let minutes = all / 60 % 60;
        let seconds = all % 60;
        write!(f, "{hours:02}:{minutes:02}:{seconds:02}.{ms:03}")
    }
}

#[derive(Default)]
pub(super) struct History {
    events: Mutex<BTreeMap<Key, Vec<Event>>>,
    /// Faults and changes of buckets, one line each.
    notes: Mutex<Vec<String>>,
}

impl History {
    pub(super) fn record(&self, key: &Key, event: Event) {
        let mut events = self.events.lock().unwrap();
        events.entry(key.clone()).or_default().push(event);
    }

    /// Records a fault or a change of a bucket, which ends now.
    pub(super) fn note(&self, start: Time, what: &str) {
        let line = format!("{start} to {} -- {what}", Time::now());
        self.notes.lock().unwrap().push(line);
    }

    pub(super) fn notes(&self) -> Vec<String> {
        self.notes.lock().unwrap().clone()
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.events.lock().unwrap().keys().cloned().collect()
    }

    /// The events of a key. Those of one client are in order.
    pub(super) fn events(&self, key: &Key) -> Vec<Event> {
        self.events.lock().unwrap()[key].clone()
    }
}

/// A history in which no operations overlap, for the tests of the checkers.
pub(super) fn sequential(ops: &[(Op, Outcome)]) -> Vec<Event> {
    let event = |(index, (op, outcome))| Event {
        op,
        outcome,
        protocol: Protocol::Redis,
        node: Some(1),
        start: Time(Duration::from_secs(2 * index)),
        end: Time(Duration::from_secs(2 * index + 1)),
    };
    (0_u64..).zip(ops.iter().cloned()).map(event).collect()
}
