//! The history of a run: the operations of all clients, with their responses.

use std::fmt::Write as _;

use quorate_protocol::Response;

/// The outcome of an operation, as observed by its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation succeeded.
    Ok,
    /// The operation had no effect, and will have none.
    Fail,
    /// The operation may have taken effect, or may still take effect later.
    Unknown,
}

impl From<&Response> for Outcome {
    fn from(response: &Response) -> Self {
        match response {
            Response::Rejected(_) => Outcome::Fail,
            Response::QuorumTimeout(timeout) if !timeout.may_have_written => Outcome::Fail,
            Response::QuorumTimeout(_) => Outcome::Unknown,
            _ => Outcome::Ok,
        }
    }
}

/// The kind of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A put, whose value is the operation's id.
    Put,
    /// A delete.
    Delete,
    /// A get, with the values that it returned.
    Get(Vec<u64>),
    /// A drop of the bucket with all its keys. It has an empty key.
    Drop,
    /// A listing of the whole bucket, with the keys from all its pages.
    List(Vec<String>),
}

impl Kind {
    /// Whether the operation changes data.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self, Kind::Put | Kind::Delete | Kind::Drop)
    }
}

/// A write's precondition. Each value is identified by the id of the put that wrote it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has at least one value.
    Present,
    /// The key has exactly one value, and it is one of these.
    One(Vec<u64>),
}

/// An update to the expiry time of a key's values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExpiryUpdate {
    /// The new TTL in microseconds. `None` if it does not elapse during the run.
    pub ttl_us: Option<u64>,
    /// Whether the update may only extend the expiry time.
    pub extend_only: bool,
}

/// A client operation. Each put writes its own id as the value, so all values are unique.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The operation's id, counting from 0.
    pub id: u64,
    /// The index of the client, which runs one operation at a time.
    pub process: usize,
    /// The number of the client's session, if the operation was part of one.
    pub session: Option<usize>,
    /// The key. It is empty for a listing and for a drop.
    pub key: String,
    /// The requested operation.
    pub kind: Kind,
    /// The values covered by the request's context, or `None` if it has no context. For a put
    /// without a context, the values that its coordinator replaced.
    pub seen: Option<Vec<u64>>,
    /// The condition of the write, if it has one.
    pub condition: Option<Condition>,
    /// Whether the write was rejected because its condition did not hold.
    pub condition_failed: bool,
    /// The TTL of the value in microseconds, if it has one.
    pub ttl_us: Option<u64>,
    /// An id shared by all writes of a batch, or by the gets of a single-page listing that must
    /// observe batches atomically.
    pub together: Option<u64>,
    /// The expiry update that accompanies a get. The get then returns the values whose expiry time
    /// was updated.
    pub expire: Option<ExpiryUpdate>,
    /// The earliest and the latest time at which the value expires, in microseconds. The value may
    /// be absent after the earliest time, and no node may return it after the latest. `None` if it
    /// cannot expire during the run.
    pub ends: Option<(u64, u64)>,
    /// The number of replicas that must acknowledge the write (`w`), and the number that must
    /// respond to the read (`r`).
    pub quorum: (usize, usize),
    /// The minimum number of primaries that acknowledged the write and that served the read, if the
    /// operation succeeded.
    pub strict: (usize, usize),
    /// The region whose replicas form the quorums. `None` if the quorums span all regions.
    pub region: Option<usize>,
    /// Whether this write may be lost, because a disk lost what may have been its only replica.
    pub fragile: bool,
    /// The time at which a disk lost a replica of this write. Reads that end after this time may
    /// miss the write. `None` if there was no such loss.
    pub copy_lost: Option<u64>,
    /// When the operation began, in microseconds.
    pub start: u64,
    /// When the client knew its outcome, or gave up waiting, in microseconds.
    pub end: u64,
    /// The outcome that the client observed.
    pub outcome: Outcome,
    /// The node that received the request.
    pub node: usize,
}

impl Operation {
    /// Whether this is a write that reads the key first and then removes the values that it found:
    /// a conditional write, or a delete without a context.
    #[must_use]
    pub fn reads_first(&self) -> bool {
        match self.kind {
            Kind::Get(_) | Kind::List(_) | Kind::Drop => false,
            Kind::Put => self.condition.is_some(),
            Kind::Delete => self.condition.is_some() || self.seen.is_none(),
        }
    }

    /// Whether the operation may have changed anything.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        self.kind.is_write() && self.outcome != Outcome::Fail
    }

    /// Whether `reader`, which ended at `end`, is guaranteed to have observed this write. Assumes
    /// that the write was acknowledged before the read began. `n` is the replication factor.
    #[must_use]
    pub fn is_visible_to(&self, reader: &Operation, end: u64, n: usize) -> bool {
        let is_in_region = self.region.is_none() || self.region == reader.region;
        is_in_region
            && self.strict.0 + reader.strict.1 > n
            && self.copy_lost.is_none_or(|lost| end < lost)
    }

    /// Whether this is an acknowledged write.
    #[must_use]
    pub fn acknowledged(&self) -> bool {
        self.kind.is_write() && self.outcome == Outcome::Ok
    }

    /// Returns the operation as one line of JSON. Tests with real processes write their histories
    /// in the same format.
    #[must_use]
    pub fn to_json(&self) -> String {
        let op = match self.kind {
            Kind::Put => "put",
            Kind::Delete => "delete",
            Kind::Get(_) => "get",
            Kind::Drop => "drop",
            Kind::List(_) => "list",
        };
        let outcome = match self.outcome {
            Outcome::Ok => "ok",
            Outcome::Fail => "fail",
            Outcome::Unknown => "unknown",
        };
        let mut line = format!(
            "{{\"process\":{},\"op\":\"{op}\",\"key\":\"{}\",\"id\":{},\"w\":{},\
             \"r\":{},\"strict_w\":{},\"strict_r\":{}",
            self.process,
            self.key,
            self.id,
            self.quorum.0,
            self.quorum.1,
            self.strict.0,
            self.strict.1
        );
        if let Some(session) = self.session {
            let _ = write!(line, ",\"session\":{session}");
        }
        if let Some(region) = self.region {
            let _ = write!(line, ",\"region\":{region}");
        }
        if let Some(together) = self.together {
            let _ = write!(line, ",\"together\":{together}");
        }
        if let Some(seen) = &self.seen {
            let _ = write!(line, ",\"context\":{seen:?}");
        }
        match &self.condition {
            None => {}
            Some(Condition::Absent) => line.push_str(",\"if\":\"absent\""),
            Some(Condition::Present) => line.push_str(",\"if\":\"present\""),
            Some(Condition::One(values)) => {
                let _ = write!(line, ",\"if\":{values:?}");
            }
        }
        if let Some(ttl) = self.ttl_us {
            let _ = write!(line, ",\"ttl\":{ttl}");
        }
        if let Some(ExpiryUpdate {
            ttl_us,
            extend_only,
        }) = self.expire
        {
            let ttl_us = ttl_us.map_or("null".to_owned(), |ttl| ttl.to_string());
            let _ = write!(line, ",\"expire\":{ttl_us},\"extend_only\":{extend_only}");
        }
        if self.condition_failed {
            line.push_str(",\"condition_failed\":true");
        }
        if let Kind::Get(values) = &self.kind {
            let _ = write!(line, ",\"values\":{values:?}");
        }
        // Simulated keys need no escaping.
        if let Kind::List(keys) = &self.kind {
            let _ = write!(line, ",\"keys\":{keys:?}");
        }
        let _ = write!(
            line,
            ",\"outcome\":\"{outcome}\",\"start\":{},\"end\":{},\"node\":{}}}",
            self.start, self.end, self.node
        );
        line
    }
}
