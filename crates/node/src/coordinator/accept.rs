//! Checks a request before anything is done for it, and computes its quorums.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{
    Action, BUCKET_BYTES_MAX, BucketAction, Header, KEY_BYTES_MAX, LIST_KEYS_MAX, List,
    META_PAIRS_MAX, Options, PUT_VALUES_MAX, Quorum, RESERVED_PREFIX, Refusal, Request, Superseded,
    Value, WRITE_KEYS_MAX, Write,
};
use quorate_ring::Partition;

use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::target::Target;
use crate::config::{BucketDefaults, Limits};
use crate::coordinator::read::state::ReadTerms;
use crate::coordinator::write::state::WriteTerms;
use crate::replica::session::Session;

/// Checks the name of a bucket.
pub(crate) fn bucket_name(bucket: &str) -> Result<(), Refusal> {
    let bucket = Superseded::bucket_of(bucket);
    if bucket.is_empty() {
        return Err(Refusal::Malformed("the bucket's name is empty".to_owned()));
    }
    if bucket.len() > BUCKET_BYTES_MAX {
        return Err(Refusal::Impossible(format!(
            "the bucket's name has {} bytes, and the limit is {BUCKET_BYTES_MAX}",
            bucket.len()
        )));
    }
    Ok(())
}

/// Refuses a request for one of the cluster's own buckets, unless the request comes from a `quorate
/// cluster` command. A superseded generation can only be shown, listed and dropped.
pub(crate) fn reserved(header: &Header, request: &Request) -> Result<(), Refusal> {
    if let Some(name) = request
        .buckets()
        .find(|b| Superseded::parse_name(b).is_some())
    {
        return match request {
            Request::List(_) => Ok(()),
            Request::Bucket(asked)
                if matches!(asked.action, BucketAction::Show | BucketAction::Drop) =>
            {
                Ok(())
            }
            _ => Err(Refusal::NotAllowed(format!(
                "'{name}' is a superseded generation: it can only be listed, exported and dropped"
            ))),
        };
    }
    let mut reserved = request.buckets().filter(|b| b.starts_with(RESERVED_PREFIX));
    match reserved.next() {
        Some(bucket) if !header.is_command => Err(Refusal::NotAllowed(format!(
            "bucket '{bucket}' is the cluster's own, like all whose names begin with \
                 '{RESERVED_PREFIX}': use another name, or \
                 `quorate cluster` to change the layout"
        ))),
        _ => Ok(()),
    }
}

/// Checks the names of a bucket and a key.
pub(crate) fn names(bucket: &str, key: &str) -> Result<(), Refusal> {
    bucket_name(bucket)?;
    if key.is_empty() {
        return Err(Refusal::Malformed(
            "the key is empty: a key has 1 to 1,024 bytes".to_owned(),
        ));
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(Refusal::Impossible(format!(
            "the key has {} bytes, and the limit is {KEY_BYTES_MAX}",
            key.len()
        )));
    }
    Ok(())
}

/// Checks the parameters of a listing.
pub(crate) fn list(list: &List) -> Result<(), Refusal> {
    bucket_name(&list.bucket)?;
    if list.limit == 0 || list.limit > LIST_KEYS_MAX {
        return Err(Refusal::Impossible(format!(
            "limit={} is out of range: it must be from 1 to {LIST_KEYS_MAX}",
            list.limit
        )));
    }
    let given = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    for (name, bytes) in [
        ("prefix", list.prefix.len()),
        ("start", given(&list.start)),
        ("end", given(&list.end)),
        ("after", given(&list.after)),
    ] {
        if bytes > KEY_BYTES_MAX {
            return Err(Refusal::Impossible(format!(
                "{name} has {bytes} bytes, and no key has more than {KEY_BYTES_MAX}"
            )));
        }
    }
    Ok(())
}

/// Checks the names, the number and the size of what a write stores.
pub(crate) fn write(write: &Write, limits: &Limits) -> Result<(), Refusal> {
    let count = write.keys.len();
    if !(1..=WRITE_KEYS_MAX).contains(&count) {
        return Err(Refusal::Impossible(format!(
            "the write has {count} keys: give 1 to {WRITE_KEYS_MAX}"
        )));
    }
    for key in &write.keys {
        names(&key.bucket, &key.key)?;
        action(&key.action, limits).map_err(|refusal| match count {
            1 => refusal,
            _ => refusal.of_key(&key.bucket, &key.key),
        })?;
    }
    // All changes are in one message between nodes.
    match (write.bytes(), limits.value_bytes_max) {
        (size, limit) if size > limit && count > 1 => Err(Refusal::TooLarge {
            size: size as u64,
            limit: limit as u64,
        }),
        _ => Ok(()),
    }
}

fn action(action: &Action, limits: &Limits) -> Result<(), Refusal> {
    match action {
        Action::Put(values) => {
            if !(1..=PUT_VALUES_MAX).contains(&values.len()) {
                return Err(Refusal::Malformed(format!(
                    "the request stores {} values under one key: give 1 to {PUT_VALUES_MAX}",
                    values.len()
                )));
            }
            values
                .iter()
                .try_for_each(|new| value(&new.value, limits))?;
            // Leave room in the record for concurrent writes, because the whole record must fit
            // into one message.
            let (size, limit) = (action.bytes(), limits.siblings_bytes_max);
            match values.len() > 1 && size > limit {
                true => Err(Refusal::SiblingsTooLarge {
                    size: size as u64,
                    limit: limit as u64,
                }),
                false => Ok(()),
            }
        }
        Action::Change(_) => size(action.bytes(), limits),
        Action::Delete | Action::Expire(_) => Ok(()),
    }
}

/// Checks the size of a value, or of the operations on one.
pub(crate) fn size(bytes: usize, limits: &Limits) -> Result<(), Refusal> {
    match bytes > limits.value_bytes_max {
        true => Err(Refusal::TooLarge {
            size: bytes as u64,
            limit: limits.value_bytes_max as u64,
        }),
        false => Ok(()),
    }
}

fn value(value: &Value, limits: &Limits) -> Result<(), Refusal> {
    size(value.data.len(), limits)?;
    // The number of pairs is limited too, because even an empty pair takes memory and time.
    if value.meta.len() > META_PAIRS_MAX {
        return Err(Refusal::Impossible(format!(
            "the value has {} pairs of metadata, and the limit is {META_PAIRS_MAX}",
            value.meta.len()
        )));
    }
    if value.meta.iter().any(|(name, _)| name.is_empty()) {
        let why = "a name in the metadata is empty: give it one, or leave the pair out";
        return Err(Refusal::Malformed(why.to_owned()));
    }
    let meta: usize = value.meta.iter().map(|(k, v)| k.len() + v.len()).sum();
    let meta = meta + value.content_type.as_ref().map_or(0, String::len);
    if meta > limits.meta_bytes_max {
        return Err(Refusal::TooLarge {
            size: meta as u64,
            limit: limits.meta_bytes_max as u64,
        });
    }
    Ok(())
}

/// The timeout of a request.
pub(crate) fn timeout(header: &Header, limits: &Limits) -> Result<Duration, Refusal> {
    match header.timeout_ms {
        0 => Ok(limits.timeout),
        ms => {
            let asked = Duration::from_millis(u64::from(ms));
            if asked > limits.timeout_max {
                return Err(Refusal::Malformed(format!(
                    "timeout={}s is longer than the limit of {}s",
                    asked.as_secs(),
                    limits.timeout_max.as_secs()
                )));
            }
            Ok(asked)
        }
    }
}

/// What determines the quorums of a request.
pub(crate) struct Terms<'a> {
    pub(crate) placement: &'a Placement,
    pub(crate) partition: Partition,
    pub(crate) defaults: &'a BucketDefaults,
    pub(crate) options: &'a Options,
    /// What the client's session has seen of the key, if the request belongs to a session.
    pub(crate) session: Option<&'a Arc<Session>>,
}

impl<'a> Terms<'a> {
    /// The terms of a request about this key.
    pub(crate) fn new(
        target: &'a Target,
        options: &'a Options,
        session: Option<&'a Arc<Session>>,
    ) -> Self {
        Terms {
            placement: &target.policy.placement,
            partition: target.vnode.partition,
            defaults: &target.policy.defaults,
            options,
            session,
        }
    }

    /// The quorum for one parameter of the request, among these replicas.
    fn one(
        &self,
        replicas: &[ReplicaNode],
        name: &str,
        (asked, default): (Option<Quorum>, Quorum),
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Refusal> {
        let quorum = quorum(replicas, asked, default);
        QuorumSpec::new(name, quorum, replicas, self.placement.region(), may_be_zero)
    }

    /// The quorum for a parameter of a read, among the replicas that answer reads.
    fn reading(
        &self,
        name: &str,
        asked: (Option<Quorum>, Quorum),
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Refusal> {
        let replicas = self.placement.readers_with_dead(self.partition);
        self.one(replicas, name, asked, may_be_zero)
    }

    /// The quorum for a parameter of a write. It consists of one quorum in each live layout.
    fn writing(
        &self,
        name: &str,
        asked: (Option<Quorum>, Quorum),
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Refusal> {
        let mut all = QuorumSpec::default();
        for replicas in self.placement.writers(self.partition) {
            all = all.and(self.one(replicas, name, asked, may_be_zero)?);
        }
        Ok(all)
    }

    /// Describes the quorums for an explanation, for example `w=2 of 3`. A quorum that can never be
    /// met is left out, because the request is refused anyway.
    pub(crate) fn words(&self, reads: bool, writes: bool) -> Vec<String> {
        let (options, defaults) = (self.options, self.defaults);
        let all = [
            (reads, false, "r", options.r, defaults.r),
            (reads, false, "pr", options.pr, defaults.pr),
            (writes, true, "w", options.w, defaults.w),
            (writes, true, "pw", options.pw, defaults.pw),
            (writes, true, "dw", options.dw, defaults.dw),
        ];
        let asked = all.into_iter().filter(|(applies, ..)| *applies);
        asked
            .filter_map(|(_, writes, name, asked, default)| {
                let needed = match writes {
                    true => self.writing(name, (asked, default), true).ok()?,
                    false => self.reading(name, (asked, default), true).ok()?,
                };
                let replicas = self.placement.readers_with_dead(self.partition);
                needed.words(name, quorum(replicas, asked, default), replicas)
            })
            .collect()
    }

    /// The quorums and options of a read.
    pub(crate) fn read(&self) -> Result<ReadTerms, Refusal> {
        Ok(ReadTerms {
            r: self.reading("r", (self.options.r, self.defaults.r), false)?,
            pr: self.reading("pr", (self.options.pr, self.defaults.pr), true)?,
            sloppy: self.sloppy(),
            options: *self.options,
            session: self.session.cloned(),
        })
    }

    /// The quorum of a read, if only primaries may answer it.
    pub(crate) fn strict_read(&self) -> Result<QuorumSpec, Refusal> {
        self.read().map(|terms| terms.r.and(terms.pr))
    }

    fn sloppy(&self) -> bool {
        self.options.sloppy.unwrap_or(self.defaults.sloppy)
    }

    /// The quorums and options of a write.
    pub(crate) fn write(&self) -> Result<WriteTerms, Refusal> {
        let w = self.writing("w", (self.options.w, self.defaults.w), false)?;
        let pw = self.writing("pw", (self.options.pw, self.defaults.pw), true)?;
        let dw = self.writing("dw", (self.options.dw, self.defaults.dw), true)?;
        Ok(WriteTerms {
            w,
            pw,
            sloppy: self.sloppy(),
            durable: dw.needed() > 0,
            dw,
            return_body: self.options.return_body,
            options: *self.options,
            session: self.session.cloned(),
        })
    }
}

/// The quorum that the request asks for, or else the default.
fn quorum(replicas: &[ReplicaNode], asked: Option<Quorum>, default: Quorum) -> Quorum {
    // If a key has fewer replicas than the default asks for, all of them are enough. Otherwise a
    // cluster of two nodes could refuse all requests.
    match (asked, default) {
        (Some(asked), _) => asked,
        (None, Quorum::Count(count)) => Quorum::Count(count.min(replicas.len() as u8)),
        (None, default) => default,
    }
}

/// The quorums and options of a write to these keys. Their buckets may have different defaults, and
/// the write meets all of them.
pub(crate) fn write_terms<'a>(
    targets: impl Iterator<Item = &'a Target>,
    options: &Options,
    session: Option<&Arc<Session>>,
) -> Result<WriteTerms, Refusal> {
    let mut buckets = BTreeSet::new();
    let mut all: Option<WriteTerms> = None;
    for target in targets {
        if !buckets.insert(target.id) {
            continue;
        }
        let terms = Terms::new(target, options, session).write()?;
        all = Some(match all {
            None => terms,
            Some(all) => WriteTerms {
                w: all.w.and(terms.w),
                pw: all.pw.and(terms.pw),
                dw: all.dw.and(terms.dw),
                sloppy: all.sloppy && terms.sloppy,
                durable: all.durable || terms.durable,
                ..all
            },
        });
    }
    Ok(all.expect("a write has keys"))
}
