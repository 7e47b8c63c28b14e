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
    /// A put. Its value is the number of the operation.
    Put,
    /// A delete.
    Delete,
    /// A get, with the values that it showed.
    Get(Vec<u64>),
    /// A drop of the bucket with all its keys. It has an empty key.
    Drop,
    /// A listing of the whole bucket, with all keys that its pages showed.
    List(Vec<String>),
}

impl Kind {
    /// Whether the operation changes data.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self, Kind::Put | Kind::Delete | Kind::Drop)
    }
}

/// The condition of a write. A value is the number of the put that wrote it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has at least one value.
    Present,
    /// The key has exactly one value, and it is one of these.
    One(Vec<u64>),
}

/// A change of the expiry time of a key's values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExpiryUpdate {
    /// The new time to live in microseconds. `None` if it does not end during the run.
    pub ttl_us: Option<u64>,
    /// Whether an earlier expiry time changes nothing.
    pub extend_only: bool,
}

/// One operation of one client. Each put writes its own number as the value, so all values are
/// different.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The operation's number, from 0.
    pub id: u64,
    /// The client. A client does one operation at a time.
    pub process: usize,
    /// The number of the client's session, if the operation was part of one.
    pub session: Option<usize>,
    /// The key. It is empty for a listing and for a drop.
    pub key: String,
    /// The requested operation.
    pub kind: Kind,
    /// The values that the context of the request contains. `None` if the request has no context.
    /// For a put without a context, these are the values that its coordinator has replaced.
    pub seen: Option<Vec<u64>>,
    /// The condition of the write, if it has one.
    pub condition: Option<Condition>,
    /// Whether the write was rejected because its condition did not hold.
    pub condition_failed: bool,
    /// The TTL of the value in microseconds, if it has one.
    pub ttl_us: Option<u64>,
    /// A number that all writes of a batch share. Gets share one if they are one page of a listing
    /// that must show all of a batch or nothing.
    pub together: Option<u64>,
    /// The change of the expiry time that a get also asks for. The values of the get are then those
    /// whose expiry time was changed.
    pub expire: Option<ExpiryUpdate>,
    /// Two times in microseconds, if the value may expire during the run: from the first on, the
    /// value may be gone, and from the second on, no node may show it.
    pub ends: Option<(u64, u64)>,
    /// The number of replicas that must acknowledge the write (`w`), and the number that must
    /// respond to the read (`r`).
    pub quorum: (usize, usize),
    /// The number of primaries that certainly acknowledged the write, and the number that certainly
    /// served the read, if the operation succeeded.
    pub strict: (usize, usize),
    /// The region in whose replicas the quorums count. `None` if they count in all regions.
    pub region: Option<usize>,
    /// Whether disks may have lost this write, because a copy was lost that may have been the only
    /// one.
    pub fragile: bool,
    /// The time at which a disk lost a copy of this write, if reads may miss the write since then.
    /// `None` if this did not happen. Reads that end after this time prove nothing about this
    /// write.
    pub copy_lost: Option<u64>,
    /// When the operation began, in microseconds.
    pub start: u64,
    /// When the client knew its outcome, or gave up waiting, in microseconds.
    pub end: u64,
    /// Its outcome.
    pub outcome: Outcome,
    /// The node that the client asked.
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

    /// Whether the read of `reader`, which ended at `end`, certainly included this write. This
    /// assumes that the write was acknowledged before the read began. `n` is the number of replicas
    /// among which the quorums count.
    #[must_use]
    pub fn is_met_by(&self, reader: &Operation, end: u64, n: usize) -> bool {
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

    /// The operation as one line of JSON. Tests with real processes write their histories in the
    /// same format.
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
        if let Kind::Get(shown) = &self.kind {
            let _ = write!(line, ",\"values\":{shown:?}");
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
