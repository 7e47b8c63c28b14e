//! Decides what a client's write does to each of its keys, before anything is read or written.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_crdt::{CausalContext, Grouping, NewValue, OpId, Operation, Operations};
use quorate_protocol::{
    Action, Condition, KeyWrite, Lifetime, Options, Refusal, Write, encode_value,
};

use crate::cluster::buckets::{Policy, not_found};
use crate::cluster::target::Target;
use crate::context::NodeContext;
use crate::coordinator::operations::DecodedOperations;
use crate::coordinator::requirements::{QuorumRequirements, WriteRequirements, write_requirements};
use crate::coordinator::waiting::tries_header;
use crate::coordinator::{Coordinator, RequestContext};
use crate::kinds::only_reads;
use crate::permissions::Permission;
use crate::replica::session::Session;
use crate::replica::write::change::KeyPlan;
use crate::replica::write::extensions::ExpiryRead;

/// What a write does to one of its keys.
#[derive(Debug)]
pub(crate) struct PlannedKey {
    pub(crate) target: Target,
    /// What this node's own replica will be told.
    pub(crate) plan: KeyPlan,
    pub(crate) read_before_write: ReadBeforeWrite,
    /// Whether all replicas that were asked before the write had the same values.
    pub(crate) replicas_agree: bool,
}

/// Whether a write reads its key from a quorum first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadBeforeWrite {
    Skip,
    /// The write goes on without the result if the read fails or takes too long. This is for a put
    /// without a context while this node's replica may be behind. Such a put replaces the values
    /// that its coordinator has (rule R17). It is also for a write that has met an expired value.
    BestEffort,
    /// The write depends on the result.
    Required,
}

/// An *exclusive* write: if several clients send it at the same time, only one succeeds. Examples
/// are a put on condition that the key is absent, and an increment with a minimum. Some kinds have
/// only exclusive writes ([`quorate_crdt::KindProperties::is_exclusive`]).
///
/// Only the replica that makes a write can check and write in one step. So all nodes send the
/// exclusive writes of a key to the same coordinator: the first node of its preference list that is
/// up. If nodes disagree about which one that is, only one is the owner (`ownership`). Only
/// coordinators that cannot reach each other may accept conflicting writes. Linearizable
/// buckets prevent that by `consensus`. All their requests are exclusive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exclusive {
    /// Whether it adds data. A node whose disk is nearly full refuses such writes.
    pub(crate) adds: bool,
}

impl Exclusive {
    /// `None` if the write is not exclusive. `policy` is that of its bucket.
    pub(crate) fn of(
        policy: &Policy,
        write: &Write,
        operations: &DecodedOperations,
    ) -> Option<Self> {
        let mut conditions = write.keys.iter().filter_map(|key| key.condition.as_ref());
        // A delete and a new expiry time have no operations.
        let is_exclusive = policy.values.is_exclusive
            || policy.is_linearizable()
            || conditions.any(|condition| *condition != Condition::Present)
            || operations.iter().flatten().any(Operation::is_exclusive);
        let puts = |key: &KeyWrite| matches!(key.action, Action::Put(_));
        is_exclusive.then(|| Exclusive {
            adds: write.keys.iter().any(puts) || operations.iter().flatten().any(Operation::adds),
        })
    }
}

impl PlannedKey {
    /// Plans the write to one key. `operations` are its decoded operations.
    pub(crate) fn new(
        cx: &mut NodeContext,
        target: Target,
        options: &Options,
        session: Option<&Session>,
        key_write: KeyWrite,
        operations: Vec<Operation>,
    ) -> Result<Self, Refusal> {
        let (rules, kind) = (target.policy.rules(), target.policy.values);
        let tries_header = tries_header(cx, &key_write, &operations);
        let KeyWrite {
            action,
            context,
            condition,
            ..
        } = key_write;
        let action = action_of(cx, &target, action, operations)?;
        let context = match open_context(cx, &target, context.as_deref())? {
            // A put without a context replaces what its session has seen. All other writes read
            // first.
            None if matches!(action, quorate_crdt::Action::Put(_)) => {
                session.and_then(|session| session.context(rules))
            }
            given => given,
        };
        let write = quorate_crdt::Write { action, context };
        if kind.needs_time() && cx.replica.wall_clock().now_ms == 0 {
            // This happens only right after the start.
            return Err(Refusal::Overloaded);
        }
        // A kind with commands cannot delete a part of a value. So a delete with a context requires
        // that the context covers all of it.
        let deletes_all = kind.has_commands && write.action == quorate_crdt::Action::Delete;
        let implied = (deletes_all && write.context.is_some()).then_some(Condition::Unchanged);
        let condition = condition.or(implied);
        let has_commands = kind.runs_commands(&write.action);
        let condition_reads = match &condition {
            None => false,
            // Like any other command that depends on the value, it reads only if this node's
            // replica may be behind.
            Some(Condition::Unchanged) if has_commands => false,
            // If another value has been stored since, both stay as siblings. So this node's own
            // replica is enough to find out.
            Some(Condition::Unchanged) => !kind.has_siblings || target.is_away_from_home(),
            Some(_) => true,
        };
        let overwrites = matches!(write.action, quorate_crdt::Action::Put(_))
            && write.context.is_none()
            && kind.has_siblings;
        let (depends_on_value, is_behind) = match &write.action {
            quorate_crdt::Action::Change(change) => {
                let is_blind = change.operations.iter().all(Operation::is_blind);
                // A write that only reads asks no other replica later.
                let is_behind = has_commands
                    && (cx.may_lack_exclusive_writes(&target)
                        || (write.only_reads() && misses_replica_of_region(cx, &target)));
                (!is_blind || condition.is_some(), is_behind)
            }
            // Another replica may have been the owner, and stored a value that this one lacks.
            _ if condition == Some(Condition::Unchanged) => {
                (false, cx.may_lack_exclusive_writes(&target))
            }
            _ => (
                false,
                overwrites && condition.is_none() && cx.may_be_behind(target.vnode),
            ),
        };
        let needs_value = condition.is_some() || write.needs_value(false) || deletes_all;
        let has_own_copy = cx.is_replica(target.vnode)
            && cx.replica.may(Permission::ServeQuorumReads, target.vnode);
        let must_read = condition_reads
            || write.needs_read()
            || (depends_on_value && is_behind)
            || ((depends_on_value || needs_value) && !has_own_copy);
        let read_before_write = if must_read {
            ReadBeforeWrite::Required
        } else if is_behind {
            // Without a read, the write may lose to an earlier one that it does not know.
            ReadBeforeWrite::BestEffort
        } else {
            ReadBeforeWrite::Skip
        };
        let replicas = target.policy.placement.primaries(target.vnode.partition);
        let has_several_regions = replicas.iter().any(|r| r.region != replicas[0].region);
        Ok(PlannedKey {
            plan: KeyPlan {
                bucket: target.id,
                bucket_name: target.bucket.clone(),
                key: target.key_bytes(),
                rules,
                write,
                read: None,
                expiry_read: match read_before_write {
                    ReadBeforeWrite::Skip => ExpiryRead::NotTried,
                    ReadBeforeWrite::BestEffort | ReadBeforeWrite::Required => {
                        ExpiryRead::AlreadyPlanned
                    }
                },
                needs_primary: needs_value && options.needs_primary(),
                condition,
                max_siblings: target.policy.max_siblings,
                has_several_regions,
                tries_header,
            },
            target,
            read_before_write,
            replicas_agree: false,
        })
    }
}

/// A write that was planned and not sent yet.
#[derive(Debug)]
pub(crate) struct WritePlan {
    pub(crate) keys: Vec<PlannedKey>,
    pub(crate) options: Options,
    /// What the client's session has seen of the key, if the write belongs to a session.
    pub(crate) session: Option<Arc<Session>>,
    /// The name of the operation, for logs.
    pub(crate) operation: &'static str,
    /// The size of the values and operations, in bytes.
    pub(crate) bytes: usize,
}

impl WritePlan {
    /// Plans a write. `target` is that of its first key, and `operations` are its decoded
    /// operations.
    pub(crate) fn new(
        cx: &mut NodeContext,
        target: Target,
        session: Option<Arc<Session>>,
        write: Write,
        operations: DecodedOperations,
    ) -> Result<WritePlan, Refusal> {
        let is_one = write.keys.len() == 1;
        let (operation, bytes) = (write.name(), write.bytes());
        let targets = targets_of(cx, target, session.is_some(), &write)?;
        let mut keys = Vec::with_capacity(write.keys.len());
        for ((target, key_write), operations) in targets.into_iter().zip(write.keys).zip(operations)
        {
            let name = (!is_one).then(|| (target.bucket.clone(), key_write.key.clone()));
            let (options, session) = (&write.options, session.as_deref());
            let planned = PlannedKey::new(cx, target, options, session, key_write, operations);
            keys.push(planned.map_err(|refusal| match &name {
                Some((bucket, key)) => refusal.of_key(bucket, key),
                None => refusal,
            })?);
        }
        check_group(keys.iter().map(|key| &key.target))?;
        Ok(WritePlan {
            keys,
            options: write.options,
            session,
            operation,
            bytes,
        })
    }

    /// The first key. All keys have the same replicas.
    pub(crate) fn target(&self) -> &Target {
        &self.keys[0].target
    }

    /// Whether all its commands only read.
    pub(crate) fn only_reads(&self) -> bool {
        self.keys.iter().all(|key| key.plan.write.only_reads())
    }

    /// What the write requires of its replicas.
    pub(crate) fn requirements(&self) -> Result<WriteRequirements, Refusal> {
        let targets = self.keys.iter().map(|key| &key.target);
        write_requirements(targets, &self.options, self.session.as_ref())
    }
}

impl Coordinator {
    /// Begins a write, or the reads that have to come first. `target` is that of its first key, and
    /// `operations` are its decoded operations.
    pub(crate) fn begin_write(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        target: Target,
        session: Option<Arc<Session>>,
        write: Write,
        operations: DecodedOperations,
    ) -> Result<(), Refusal> {
        let write_plan = WritePlan::new(cx, target, session, write, operations)?;
        let has_reads = write_plan
            .keys
            .iter()
            .any(|key| key.read_before_write != ReadBeforeWrite::Skip);
        if let Some(log) = &mut request_cx.explain_log {
            let requirements =
                QuorumRequirements::new(write_plan.target(), &write_plan.options, None);
            log.set_needed(requirements.describe(has_reads, true));
        }
        if has_reads {
            self.begin_pre_read(cx, request_cx, write_plan)
        } else {
            self.write(cx, request_cx, write_plan)
        }
    }
}

/// The targets of all keys of a write. `first` is that of its first key.
///
/// # Errors
/// A refusal, if a write to several keys is part of a session.
pub(crate) fn targets_of(
    cx: &NodeContext,
    first: Target,
    is_in_session: bool,
    write: &Write,
) -> Result<Vec<Target>, Refusal> {
    if is_in_session && write.keys.len() > 1 {
        return Err(Refusal::Impossible(
            "a write to several keys cannot be part of a session: send it without one".to_owned(),
        ));
    }
    let (origin, homes) = (first.origin, first.homes.clone());
    let others = write.keys[1..].iter().map(|key_write| Target {
        origin,
        homes: homes.clone(),
        ..cx.target(&key_write.bucket, &key_write.key)
    });
    Ok(std::iter::once(first).chain(others).collect())
}

/// Whether a replica in this region is out of reach. It may then make its own writes.
fn misses_replica_of_region(cx: &NodeContext, target: &Target) -> bool {
    let placement = &target.policy.placement;
    let mut replicas = placement.readers(target.vnode.partition).iter();
    replicas.any(|replica| {
        let is_in_reach = replica.node == cx.config.me || cx.is_up(replica.node);
        replica.region == placement.region() && !is_in_reach
    })
}

/// Converts an action for `quorate_crdt`.
fn action_of(
    cx: &NodeContext,
    target: &Target,
    action: Action,
    operations: Vec<Operation>,
) -> Result<quorate_crdt::Action, Refusal> {
    use quorate_crdt::Action as To;
    let watched = operations.iter().filter_map(Operation::watched_generation);
    if let Some(generation) = watched.min()
        && generation < cx.buckets.entry(&target.bucket).dropped_before()
    {
        let why = format!("bucket '{}' was emptied since WATCH", target.bucket);
        return Err(Refusal::ConditionFailed(why));
    }
    if !target.policy.accepts_writes
        && (operations.is_empty() || !operations.iter().all(only_reads))
    {
        return Err(not_found(&cx.buckets.entry(&target.bucket)));
    }
    if let Some(kind) = operations.first().and_then(Operation::kind_of_command)
        && !target.policy.values.has_commands
    {
        // The bucket may be new, and not be known here yet.
        let why = format!("there is no bucket '{}' of kind {kind}", target.bucket);
        return Err(Refusal::NotFound(why));
    }
    let action = match action {
        // In a linearizable bucket, the owner has turned the operation into a put or a delete.
        Action::Lock(_) => {
            return Err(Refusal::Impossible(format!(
                "bucket '{}' is not linearizable, which locks require; create one with `quorate \
                 bucket create NAME --consistency linearizable`",
                target.bucket
            )));
        }
        Action::Delete => To::Delete,
        Action::Put(values) => {
            let new = values.iter().map(|new| {
                Ok(NewValue {
                    payload: encode_value(&new.value),
                    expiry: cx.new_expiry(target, new.lifetime)?.unwrap_or_default(),
                })
            });
            To::Put(new.collect::<Result<_, Refusal>>()?)
        }
        Action::Change(change) => {
            let id = change.op_id.as_deref().map(OpId::of).transpose();
            To::Change(Operations {
                operations,
                id: id.map_err(|e| Refusal::Malformed(e.to_string()))?,
                again: change.again,
                expiry: cx.new_expiry(target, change.lifetime)?,
            })
        }
        Action::Expire(Lifetime::MsIfNew(_)) => {
            return Err(Refusal::Malformed(
                "only a write can set an expiry time for a new value".to_owned(),
            ));
        }
        Action::Expire(lifetime) => {
            let expiry = cx.new_expiry(target, Some(lifetime))?;
            To::Expire(expiry.unwrap_or_default())
        }
    };
    match target.policy.rules().check(&action) {
        Ok(()) => Ok(action),
        Err(why) => Err(Refusal::Impossible(format!(
            "bucket '{}' {why}",
            target.bucket
        ))),
    }
}

/// Verifies and decodes the context that a client sent for this key. An empty one says that the
/// client has seen no value.
fn open_context(
    cx: &NodeContext,
    target: &Target,
    sealed: Option<&[u8]>,
) -> Result<Option<CausalContext>, Refusal> {
    let sealed = match sealed {
        None => return Ok(None),
        Some([]) => return Ok(Some(CausalContext::default())),
        Some(sealed) => sealed,
    };
    let secret = &cx.config.secret;
    let body = secret.open(target.id.0, target.key.as_bytes(), sealed);
    let body = body.map_err(|e| Refusal::BadContext(e.to_string()))?;
    let context = CausalContext::decode(body).map(Some);
    context.map_err(|e| Refusal::BadContext(format!("cannot decode the context: {e}")))
}

/// Refuses a write to several keys unless they are different and belong to one group.
pub(crate) fn check_group<'a>(
    mut targets: impl ExactSizeIterator<Item = &'a Target>,
) -> Result<(), Refusal> {
    let Some(first) = targets.next().filter(|_| targets.len() > 0) else {
        return Ok(());
    };
    let grouping = &first.policy.grouping;
    let own = grouping.group_of(&first.key);
    let mut seen = BTreeSet::from([(&first.bucket, &first.key)]);
    for target in targets {
        if !seen.insert((&target.bucket, &target.key)) {
            return Err(Refusal::Malformed(format!(
                "the write has '{}' twice: its keys have no order",
                target.key
            )));
        }
        for target in [first, target] {
            if target.policy.grouping == Grouping::None {
                return Err(Refusal::Impossible(format!(
                    "the keys of bucket '{}' are in no groups, so one write cannot change several \
                     of them: create the bucket with group_by, or write to them one by one",
                    target.bucket
                )));
            }
        }
        let what_decides = |target: &Target| {
            let policy = &target.policy;
            // The name of the bucket is a part of the place of a hash tag.
            let bucket = policy.grouping.placed_by(&target.bucket, "").0.to_owned();
            let grouping = policy.grouping.clone();
            (target.vnode.set, grouping, bucket, policy.local_conditions)
        };
        if what_decides(target) != what_decides(first) {
            return Err(Refusal::Impossible(format!(
                "one write cannot change both '{}' and '{}': such buckets need the same group_by, \
                 consistency, n, regions and local_conditions",
                first.bucket, target.bucket
            )));
        }
        if grouping.group_of(&target.key) != own {
            let part = match grouping.separator() {
                Some(separator) => format!("the text before the first '{separator}'"),
                None => "the hash tag in braces".to_owned(),
            };
            return Err(Refusal::Impossible(format!(
                "'{}' and '{}' are in different groups, because {part} differs: write them one by \
                 one",
                first.key, target.key,
            )));
        }
    }
    Ok(())
}
