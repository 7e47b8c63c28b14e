//! Formats events for the test log, with short aliases for random ids.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use quorate_causal::{Actor, Digest, Dot, DotSet, Record};
use quorate_node::Caller;
use quorate_protocol::{
    Action, Condition, KeyContent, KeyResponse, KeyWrite, LogEntry, Message, Options, Phase,
    ReplicaReply, ReplicaRequest, Request, RequestId, Response, Route, Vote, decode_value,
};

use super::records::dots_in;
use super::{Cluster, foreign_dot};

/// Short aliases for random ids, assigned in order of appearance.
#[derive(Default)]
pub(super) struct IdAliases {
    requests: BTreeMap<RequestId, usize>,
    digests: BTreeMap<[u8; 16], usize>,
    actors: BTreeMap<Actor, String>,
}

impl IdAliases {
    pub(super) fn new() -> Self {
        IdAliases {
            actors: BTreeMap::from([(foreign_dot(1).actor, "x".to_owned())]),
            ..IdAliases::default()
        }
    }
}

impl Cluster {
    pub(super) fn requested_key(&self, caller: Caller) -> String {
        self.requests
            .get(&caller)
            .and_then(|(_, request)| request.target())
            .map(|(_, key)| key.to_owned())
            .unwrap_or_default()
    }

    pub(super) fn request(&mut self, request: &Request) -> String {
        match request {
            Request::Write(write) => {
                let keys: Vec<String> = write.keys.iter().map(|key| self.key_write(key)).collect();
                format!("{}{}", keys.join(", "), options(&write.options))
            }
            Request::Get(get) => format!("get {}{}", get.key, options(&get.options)),
            Request::Describe => "describe".to_owned(),
            Request::List(list) => {
                let after = list.after.as_deref().unwrap_or("the beginning");
                format!("list {} after {after}", list.prefix)
            }
            Request::Bucket(request) => {
                format!("{:?} of bucket {}", request.action, request.bucket)
            }
            Request::Buckets => "buckets".to_owned(),
            Request::Status => "status".to_owned(),
            Request::Apply(apply) => format!("layout {}", apply.version),
            Request::Revocations | Request::Revoke(_) => "revocations".to_owned(),
            Request::Top(_) => "top".to_owned(),
            Request::Erase(erase) => format!("{erase:?}"),
            Request::Layouts => "layouts".to_owned(),
            Request::Notify(notify) => format!("{notify:?}"),
            Request::SetThrottle(bytes_per_second) => format!("set throttle {bytes_per_second:?}"),
            Request::Repair(repair) => format!("repair partition {}", repair.partition),
        }
    }

    fn key_write(&mut self, write: &KeyWrite) -> String {
        let key = &write.key;
        let mut text = match &write.action {
            Action::Put(values) => match &values[..] {
                [new] => {
                    let value = String::from_utf8_lossy(&new.value.data);
                    format!("put {key} = {value}")
                }
                several => format!("put {key} = {} values", several.len()),
            },
            Action::Delete => format!("delete {key}"),
            Action::Change(change) => {
                let operations: Vec<_> = change
                    .operations
                    .iter()
                    .map(|bytes| quorate_crdt::Operation::decode(bytes))
                    .collect();
                format!("change {key} by {operations:?}")
            }
            Action::Lock(operation) => format!("lock {key} {operation:?}"),
            Action::Expire(expiry) => format!("expire {key} {expiry:?}"),
        };
        if let Some(sealed) = &write.context {
            let _ = write!(text, " having seen {}", self.format_context(key, sealed));
        }
        text + &condition(&write.condition)
    }

    fn describe_key(&mut self, key: &str, response: &KeyResponse) -> String {
        match response {
            KeyResponse::Written { context } if context.is_empty() => "written".to_owned(),
            KeyResponse::Written { context } => {
                format!("written, context {}", self.format_context(key, context))
            }
            KeyResponse::Found(KeyContent::Values { siblings, context }) => {
                let values: Vec<_> = siblings
                    .iter()
                    .map(|s| String::from_utf8_lossy(&s.value.data).into_owned())
                    .collect();
                let context = self.format_context(key, context);
                format!("found {}, context {context}", values.join(" and "))
            }
            KeyResponse::Found(KeyContent::Crdt(crdt)) => {
                format!("found {:?}", quorate_crdt::Value::decode(&crdt.value))
            }
            KeyResponse::Absent => "absent".to_owned(),
            KeyResponse::Replies(replies) => {
                format!("replies {:?}", quorate_crdt::redis::Reply::decode(replies))
            }
        }
    }

    pub(super) fn response_text(&mut self, key: &str, response: &Response) -> String {
        match response {
            Response::Keys(keys) => match &keys[..] {
                [only] => self.describe_key(key, only),
                several => format!("answers about {} keys", several.len()),
            },
            Response::FencedKeys { keys, token } => {
                let text = self.response_text(key, &Response::Keys(keys.clone()));
                format!("{text}, fencing token {token}")
            }
            Response::Described(_) => "described".to_owned(),
            Response::Listed(listing) => {
                format!("{} then {:?}", listing.keys.join(" "), listing.next)
            }
            Response::Bucket(bucket) => format!("{bucket:?}"),
            Response::Layouts(payload) => format!("{payload:?}"),
            Response::Lock(outcome) => format!("{outcome:?}"),
            Response::Notifications(_) | Response::Appended(_) => response.name().to_owned(),
            Response::Revocations(revoked) => revoked.to_string(),
            Response::Top(sample) => format!("{sample:?}"),
            Response::Erasure(progress) => format!("{progress:?}"),
            Response::Throttle(throttle) => format!("{throttle:?}"),
            Response::Buckets(buckets) => format!("{buckets:?}"),
            Response::MergedBuckets { .. } => format!("{response:?}"),
            Response::Status(status) => {
                let payload: Vec<&str> = status.nodes.iter().map(|n| n.name.as_str()).collect();
                format!(
                    "told by {}; silent: [{}]",
                    payload.join(" "),
                    status.silent.join(" ")
                )
            }
            Response::Repaired(repaired) => format!("{repaired:?}"),
            Response::Applied(version) => format!("layout {version} is applied"),
            Response::Explained(explained) => match explained.clone().open() {
                Ok((response, _)) => format!("{}, explained", self.response_text(key, &response)),
                Err(reason) => reason,
            },
            Response::InSession(payload) => match payload.clone().open() {
                Ok((response, _)) => {
                    format!("{}, within its session", self.response_text(key, &response))
                }
                Err(reason) => reason,
            },
            Response::Rejected(rejection) => format!("REJECTED: {rejection}"),
            Response::QuorumTimeout(timeout) => format!("QUORUM TIMEOUT: {timeout}"),
        }
    }

    pub(super) fn message(&mut self, from: usize, message: &Message) -> String {
        match message {
            Message::Request(id, header, request) => {
                let forwarded = if header.forwarded { "forwarded " } else { "" };
                let line = self.request(request);
                let remaining_ms = header.timeout_ms;
                format!(
                    "{} {forwarded}{line} ({remaining_ms} ms left)",
                    self.id(*id)
                )
            }
            Message::Response(id, response) => {
                // All requests in these logs are about the same key.
                let key = self
                    .requests
                    .values()
                    .last()
                    .and_then(|(_, r)| r.target())
                    .map(|(_, key)| key.to_owned())
                    .unwrap_or_default();
                format!("{} {}", self.id(*id), self.response_text(&key, response))
            }
            Message::Abandon(ids) => {
                let ids: Vec<String> = ids.iter().map(|id| self.id(*id)).collect();
                format!("{} are abandoned", ids.join(", "))
            }
            Message::Replica(id, _, ReplicaRequest::Merge(merge)) => {
                let record = match Record::decode(&merge.changes[0].record) {
                    Ok(record) => self.record_from(from, &record),
                    Err(error) => format!("bytes that are {error}"),
                };
                let durable = if merge.durable { ", and sync" } else { "" };
                let Route {
                    may_wait: _,
                    quiet,
                    forward_to,
                    coordinator,
                } = &merge.route;
                let mut route = String::new();
                for node in forward_to {
                    let _ = write!(route, ", pass it on to n{}", node.0);
                }
                if let Some(coordinator) = coordinator {
                    let _ = write!(route, ", for n{}", coordinator.0);
                }
                if *quiet {
                    route.push_str(", quietly");
                }
                match merge.hint_for {
                    None => format!("{} merge {record}{durable}{route}", self.id(*id)),
                    Some(target) => {
                        format!("{} keep {record} for n{}{durable}", self.id(*id), target.0)
                    }
                }
            }
            Message::Replica(id, _, ReplicaRequest::Read(read)) => {
                let subject = match (read.hinted, read.digest_only) {
                    (true, _) => "hints",
                    (false, true) => "digest",
                    (false, false) => "record",
                };
                format!("{} your {subject}?", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Scan(scan)) => {
                format!("{} scan up to {} keys", self.id(*id), scan.limit)
            }
            Message::Replica(id, _, ReplicaRequest::Bucket(entry)) => {
                format!("{} join {entry:?}", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Buckets(_)) => {
                format!("{} your buckets?", self.id(*id))
            }
            Message::Replica(
                id,
                _,
                ReplicaRequest::Ownership(_) | ReplicaRequest::Permission(_),
            ) => {
                format!("{} may I own it?", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Recall(_)) => {
                format!("{} return my permission", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Stopping) => {
                format!("{} may I stop?", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Status) => {
                format!("{} how are you?", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Maintenance(request)) => {
                format!("{} maintenance {request:?}", self.id(*id))
            }
            Message::Replica(id, _, ReplicaRequest::Layout(request)) => {
                format!("{} {}", self.id(*id), request.name())
            }
            Message::Replica(id, _, ReplicaRequest::Consensus(request)) => {
                format!("{} {}", self.id(*id), self.phase(from, &request.phase))
            }
            Message::Reply(id, reply) => {
                let line = match reply {
                    ReplicaReply::Done | ReplicaReply::Granted(_) => "go ahead".to_owned(),
                    ReplicaReply::Revoked(_) => "permission revoked".to_owned(),
                    ReplicaReply::Vote(vote) => self.vote(from, vote),
                    ReplicaReply::Layout(_) => "about layouts".to_owned(),
                    ReplicaReply::Merged { synced: true } => "merged, synced".to_owned(),
                    ReplicaReply::Merged { synced: false } => "merged, not synced".to_owned(),
                    ReplicaReply::Record(bytes)
                    | ReplicaReply::Incomplete { record: bytes, .. }
                        if bytes.is_empty() =>
                    {
                        "nothing here".to_owned()
                    }
                    ReplicaReply::Record(bytes)
                    | ReplicaReply::Incomplete { record: bytes, .. } => {
                        match Record::decode(bytes) {
                            Ok(record) => self.record_from(from, &record),
                            Err(error) => format!("bytes that are {error}"),
                        }
                    }
                    ReplicaReply::Digest(digest) if *digest == Digest::empty().0 => {
                        "digest of nothing".to_owned()
                    }
                    ReplicaReply::Digest(digest) => {
                        let known = self.names.digests.len() + 1;
                        let name = self.names.digests.entry(*digest).or_insert(known);
                        format!("digest {name}")
                    }
                    ReplicaReply::Rejected(rejection) => format!("REJECTED: {rejection}"),
                    ReplicaReply::Scanned(scanned) => format!("{} keys", scanned.entries.len()),
                    ReplicaReply::Bucket(entry) => format!("now {entry:?}"),
                    ReplicaReply::Buckets(None) => "the same buckets".to_owned(),
                    ReplicaReply::Buckets(Some(entries)) => format!("buckets {entries:?}"),
                    ReplicaReply::Maintenance(reply) => format!("{reply:?}"),
                    ReplicaReply::SameRecord => "the same record".to_owned(),
                    ReplicaReply::MissingDependencies(_) => "missing dependencies".to_owned(),
                    ReplicaReply::NotForwarded(nodes) => format!("not passed on to {nodes:?}"),
                    ReplicaReply::Status(status) => match &status.not_ready {
                        None => format!("{} is well", status.name),
                        Some(reason) => format!("{}: {reason}", status.name),
                    },
                };
                format!("{} {line}", self.id(*id))
            }
        }
    }

    fn phase(&mut self, from: usize, phase: &Phase) -> String {
        let round = phase.ballot().round;
        let Phase::Accept {
            proposal,
            chosen,
            uses_reserve,
            ..
        } = phase
        else {
            return format!("prepare ballot {round}");
        };
        let log = self.entries(from, &proposal.log);
        let reserve = if *uses_reserve {
            ", use your reserve"
        } else {
            ""
        };
        format!("accept {log} in ballot {round}, {chosen} chosen{reserve}")
    }

    fn vote(&mut self, from: usize, vote: &Vote) -> String {
        match vote {
            Vote::Promised(accepted) => {
                let log = self.entries(from, &accepted.log);
                format!("promised, has {log} of ballot {}", accepted.ballot.round)
            }
            Vote::LogTooLarge(bytes) => format!("has a log of {bytes} bytes"),
            Vote::Accepted => "accepted".to_owned(),
            Vote::Rejected(promised) => format!("REJECTED for ballot {}", promised.round),
        }
    }

    /// Formats a Paxos log, showing the first delta of each entry.
    fn entries(&mut self, from: usize, log: &[LogEntry]) -> String {
        let mut deltas = Vec::new();
        for change in log.iter().filter_map(|entry| entry.changes.first()) {
            deltas.push(match Record::decode(&change.record) {
                Ok(record) => self.record_from(from, &record),
                Err(error) => format!("bytes that are {error}"),
            });
        }
        format!("[{}]", deltas.join(", "))
    }

    fn id(&mut self, id: RequestId) -> String {
        let known = self.names.requests.len() + 1;
        format!("#{}", self.names.requests.entry(id).or_insert(known))
    }

    /// Names a dot after the node that generated it. A node's own actor first appears in a message
    /// from that node.
    fn dot(&mut self, from: Option<usize>, dot: Dot) -> String {
        let primes = |from: usize| "'".repeat(usize::from(self.starts[from]) - 1);
        let name = match (self.names.actors.get(&dot.actor), from) {
            (Some(name), _) => name.clone(),
            (None, Some(from)) => {
                let name = format!("n{from}{}", primes(from));
                self.names.actors.insert(dot.actor, name.clone());
                name
            }
            (None, None) => format!("{}", dot.actor),
        };
        format!("{name}:{}", dot.counter)
    }

    fn record_from(&mut self, from: usize, record: &Record) -> String {
        let mut parts = Vec::new();
        for sibling in record.live() {
            let value = decode_value(&sibling.payload)
                .map(|v| v.data)
                .map(|v| String::from_utf8_lossy(&v).into_owned());
            let dot = self.dot(Some(from), sibling.range.dot);
            parts.push(format!("{dot} = {}", value.unwrap_or_else(|reason| reason)));
        }
        let removed = self.format_intervals(Some(from), record.tombstones());
        parts.extend(removed.into_iter().map(|run| format!("{run} removed")));
        format!("{{{}}}", parts.join(", "))
    }

    /// Formats each interval of dots.
    fn format_intervals(&mut self, from: Option<usize>, dots: &DotSet) -> Vec<String> {
        let mut runs = Vec::new();
        for (actor, intervals) in dots.iter() {
            for (first, last) in intervals.iter() {
                let counter = first;
                let mut run = self.dot(from, Dot { actor, counter });
                if first < last {
                    let _ = write!(run, "-{last}");
                }
                runs.push(run);
            }
        }
        runs
    }

    fn format_context(&mut self, key: &str, sealed: &Bytes) -> String {
        if sealed.is_empty() {
            return "nothing".to_owned();
        }
        match dots_in(key, sealed) {
            Some(dots) => format!("{{{}}}", self.format_intervals(None, &dots).join(", ")),
            None => "(unreadable)".to_owned(),
        }
    }
}

fn condition(condition: &Option<Condition>) -> String {
    match condition {
        None => String::new(),
        Some(Condition::Absent) => " if absent".to_owned(),
        Some(Condition::Present) => " if present".to_owned(),
        Some(Condition::Unchanged) => " if unchanged".to_owned(),
        Some(Condition::Dots(dots)) => format!(" if it is {}", dots.join(" or ")),
    }
}

fn options(options: &Options) -> String {
    let mut text = String::new();
    let all = [
        ("r", options.r),
        ("w", options.w),
        ("pr", options.pr),
        ("pw", options.pw),
        ("dw", options.dw),
    ];
    for (name, quorum) in all {
        if let Some(quorum) = quorum {
            let _ = write!(text, " {name}={quorum}");
        }
    }
    if let Some(sloppy) = options.sloppy {
        let _ = write!(text, " sloppy={sloppy}");
    }
    if options.return_body {
        text.push_str(" return_body");
    }
    if options.explain {
        text.push_str(" explain");
    }
    text
}
