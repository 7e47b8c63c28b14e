//! Write planning: determines the change to each key before anything is read or written.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_crdt::{
    CausalContext, KeyGrouping, NewValue, OpId, Operation, OperationBatch, SyncState, has_ttl,
};
use quorate_protocol::{
    Action, Condition, ExpirySpec, KeyWrite, MissingResource, Options, Rejection, Write,
    encode_value,
};
use quorate_ring::NodeId;

use crate::cluster::buckets::{BucketPolicy, not_found};
use crate::cluster::quorum::QuorumState;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::operations::{DecodedOperations, may_need_only_header};
use crate::coordinator::requirements::{WriteRequirements, write_requirements};
use crate::kinds::only_reads;
use crate::replica::VnodeWrite;
use crate::replica::session::Session;
use crate::replica::write::KeyMutation;
use crate::replica::write::extensions::ExpiryReadState;

/// The planned change to one key.
#[derive(Debug)]
pub(crate) struct KeyWritePlan {
    pub(crate) target: KeyTarget,
    /// The write to apply to the local replica.
    pub(crate) plan: KeyMutation,
    pub(crate) read_before_write: ReadBeforeWrite,
    /// The primaries that have returned the entire result of the pre-read.
    pub(crate) read_holders: Vec<NodeId>,
}

/// Whether a write first reads its key from a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadBeforeWrite {
    Skip,
    /// The write proceeds without the result if the read fails or takes too long.
    BestEffort,
    /// Like [`ReadBeforeWrite::BestEffort`], but the write uses the result only if it shows a TTL.
    FirstTtl,
    /// The write fails if the read does.
    Required,
}

/// A function that decides whether a write needs a quorum read first. Each module in `paths` has
/// one.
pub(crate) type ReadRule = fn(&NodeContext, &KeyTarget, &KeyMutation) -> ReadBeforeWrite;

impl KeyWritePlan {
    /// Validates and decodes the write to one key. Pre-reads are scheduled separately.
    fn new(
        cx: &NodeContext,
        target: KeyTarget,
        options: &Options,
        session: Option<&Session>,
        key_write: KeyWrite,
        operations: Vec<Operation>,
    ) -> Result<Self, Rejection> {
        // Routing has checked only the first key of a batch.
        cx.buckets
            .check_access(&target.bucket, &target.policy, options)?;
        let rules = target.policy.rules();
        let kind = target.policy.values;
        let tries_header =
            !options.allow_oversized && may_need_only_header(cx, &key_write, &operations);
        let implied_condition =
            has_implied_condition(&key_write, &target.policy).then_some(Condition::Unchanged);
        let KeyWrite {
            action,
            context,
            condition,
            ..
        } = key_write;
        let action = to_crdt_action(cx, &target, action, operations)?;
        let context = match decode_client_context(cx, &target, context.as_deref())? {
            // A put without a context replaces the values that its session has seen. All other
            // writes read the key first.
            None if matches!(action, quorate_crdt::Action::Put(_)) => {
                session.and_then(|session| session.context(rules))
            }
            given => given,
        };
        let write = quorate_crdt::Write { action, context };
        if kind.needs_time() && cx.replica.wall_clock().now_ms == 0 {
            // Reject with a retryable error, because the wall clock is unknown only right after
            // startup.
            return Err(Rejection::Overloaded);
        }
        let condition = condition.or(implied_condition);
        let needs_value = condition.is_some() || write.needs_value();
        let replicas = target.policy.placement.primaries(target.vnode.partition);
        let has_several_regions = replicas.iter().any(|r| r.region != replicas[0].region);
        Ok(KeyWritePlan {
            plan: KeyMutation {
                bucket: target.id,
                bucket_name: target.bucket.clone(),
                key: target.key_bytes(),
                rules,
                write,
                read: None,
                is_read_replicated: false,
                replicas_agree: false,
                expiry_read: ExpiryReadState::NotTried,
                needs_primary: needs_value && options.needs_primary(),
                condition,
                may_have_lost: target.permissions.is_some(),
                max_siblings: target.policy.max_siblings,
                allow_oversized: options.allow_oversized,
                has_several_regions,
                tries_header,
            },
            target,
            read_before_write: ReadBeforeWrite::Skip,
            read_holders: Vec::new(),
        })
    }

    /// Whether the write adds to a counter, set or map that may have received its first TTL while
    /// the local replica was behind. The addition would then never expire (rule R16).
    fn may_miss_first_ttl(&self, cx: &mut NodeContext) -> bool {
        let vnode = self.target.vnode;
        let kind = self.target.policy.values;
        kind.has_items
            && !kind.has_commands
            && self.plan.write.adds()
            && cx.may_be_behind(vnode)
            && cx
                .replica
                .load_cached(vnode, self.plan.bucket, &self.plan.key)
                .is_ok_and(|record| !has_ttl(&record))
    }

    /// Whether the pre-read's result is already stored on enough replicas to meet the write's
    /// quorums.
    fn is_read_replicated(&self, requirements: &WriteRequirements) -> bool {
        // A read does not wait for a sync, and a session learns of removals only from the delta.
        if requirements.durable || requirements.session.is_some() {
            return false;
        }
        let is_holder = |node| self.read_holders.contains(&node);
        [&requirements.w, &requirements.pw, &requirements.fence]
            .iter()
            .all(|quorum| quorum.quorum_state(is_holder, |_| false) == QuorumState::Reached)
    }
}

/// Whether a write implies [`Condition::Unchanged`]. A Redis value cannot be partially deleted, so
/// a delete with a context does.
pub(crate) fn has_implied_condition(write: &KeyWrite, policy: &BucketPolicy) -> bool {
    matches!(write.action, Action::Delete) && write.context.is_some() && policy.values.has_commands
}

/// Whether this is an unconditional put to a multi-value bucket, the only write that fallbacks may
/// acknowledge alone (rule R9). However late its hint arrives, it can only add a sibling. Any other
/// write could undo a delete or an expiry that the primaries have forgotten by then.
pub(crate) fn is_plain_put(write: &KeyWrite, policy: &BucketPolicy) -> bool {
    matches!(write.action, Action::Put(_))
        && write.condition.is_none()
        && policy.values.has_siblings
}

/// A planned write that has not been applied or sent yet.
#[derive(Debug)]
pub(crate) struct WritePlan {
    pub(crate) keys: Vec<KeyWritePlan>,
    pub(crate) options: Options,
    /// The session history of the key, if the write belongs to a session.
    pub(crate) session: Option<Arc<Session>>,
    /// The name of the operation, for logs.
    pub(crate) operation: &'static str,
    /// The size of the values and operations, in bytes.
    pub(crate) bytes: usize,
    /// Whether the write to each key is a [plain put](is_plain_put).
    pub(crate) has_only_plain_puts: bool,
}

impl WritePlan {
    /// Plans a write, given the target of its first key and its decoded operations.
    pub(crate) fn new(
        cx: &NodeContext,
        target: KeyTarget,
        session: Option<Arc<Session>>,
        write: Write,
        operations: DecodedOperations,
    ) -> Result<WritePlan, Rejection> {
        let is_single_key = write.keys.len() == 1;
        let operation = write.name();
        let bytes = write.bytes();
        let targets = resolve_key_targets(cx, target, session.is_some(), &write)?;
        let has_only_plain_puts = write
            .keys
            .iter()
            .zip(&targets)
            .all(|(key_write, target)| is_plain_put(key_write, &target.policy));
        let mut keys = Vec::with_capacity(write.keys.len());
        for ((target, key_write), operations) in targets.into_iter().zip(write.keys).zip(operations)
        {
            let name = (!is_single_key).then(|| (target.bucket.clone(), key_write.key.clone()));
            let options = &write.options;
            let session = session.as_deref();
            let planned = KeyWritePlan::new(cx, target, options, session, key_write, operations);
            keys.push(planned.map_err(|rejection| match &name {
                Some((bucket, key)) => rejection.with_key_prefix(bucket, key),
                None => rejection,
            })?);
        }
        check_group(keys.iter().map(|key| &key.target))?;
        Ok(WritePlan {
            keys,
            options: write.options,
            session,
            operation,
            bytes,
            has_only_plain_puts,
        })
    }

    /// The target of the first key. All keys have the same replicas.
    pub(crate) fn target(&self) -> &KeyTarget {
        &self.keys[0].target
    }

    /// Whether the write consists only of read-only commands.
    pub(crate) fn only_reads(&self) -> bool {
        self.keys.iter().all(|key| key.plan.write.only_reads())
    }

    /// The write's quorum requirements.
    pub(crate) fn requirements(&self) -> Result<WriteRequirements, Rejection> {
        let targets = self.keys.iter().map(|key| &key.target);
        write_requirements(targets, &self.options, self.session.as_ref())
    }

    /// Applies a read-before-write rule to each key, and adds the reads that look for a missed
    /// first TTL. Returns whether any key needs a read.
    pub(crate) fn schedule_reads(&mut self, cx: &mut NodeContext, rule: ReadRule) -> bool {
        let mut has_reads = false;
        for key in &mut self.keys {
            key.read_before_write = rule(cx, &key.target, &key.plan);
            if key.read_before_write != ReadBeforeWrite::Skip {
                key.plan.expiry_read = ExpiryReadState::AlreadyPlanned;
                has_reads = true;
            } else if key.may_miss_first_ttl(cx) {
                key.read_before_write = ReadBeforeWrite::FirstTtl;
                has_reads = true;
            }
        }
        has_reads
    }

    /// Converts the plan into the input of the local replica.
    pub(crate) fn into_vnode_write(
        mut self,
        cx: &NodeContext,
        requirements: &WriteRequirements,
    ) -> VnodeWrite {
        let vnode = self.target().vnode;
        for key in &mut self.keys {
            key.plan.is_read_replicated =
                key.plan.read.is_some() && key.is_read_replicated(requirements);
        }
        // Only collections keep metadata for other replicas. Other writes skip the lookup.
        let sync_state = if self
            .keys
            .iter()
            .any(|key| key.target.policy.values.has_items)
        {
            cx.sync_state(vnode)
        } else {
            SyncState::SYNCED
        };
        let is_linearizable = self.target().policy.is_linearizable();
        VnodeWrite {
            hint_for: None,
            vnode,
            sync_state,
            stores_write_times: cx.layouts.is_at_level_2() && !is_linearizable,
            chunk_ids_max: cx.config.limits.chunk_ids_max,
            totals_bytes_max: cx.config.limits.totals_bytes_max,
            id_bytes_max: cx.config.limits.id_bytes_max,
            keys: self.keys.into_iter().map(|key| key.plan).collect(),
            session: requirements.session.clone(),
            durable: requirements.durable,
            not_before_ms: requirements.session.as_ref().map_or(0, |session| {
                session.not_before_ms(cx.replica.wall_clock().now_ms)
            }),
            siblings_bytes_max: cx.config.limits.siblings_bytes_max,
            record_bytes_max: cx.config.limits.record_bytes_max,
            response_bytes_max: requirements.options.response_bytes_max,
            tombstones_kept_ms: cx.config.limits.tombstone_gc_interval.as_millis() as u64,
        }
    }
}

/// Returns the targets of all keys of a write, given the target of the `first`.
///
/// # Errors
/// If a write to several keys is part of a session.
pub(crate) fn resolve_key_targets(
    cx: &NodeContext,
    first: KeyTarget,
    is_in_session: bool,
    write: &Write,
) -> Result<Vec<KeyTarget>, Rejection> {
    if is_in_session && write.keys.len() > 1 {
        return Err(Rejection::InvalidArgument(
            "multi-key writes are not supported in a session".to_owned(),
        ));
    }
    let origin = first.origin;
    let permissions = first.permissions.clone();
    let others = write.keys[1..].iter().map(|key_write| KeyTarget {
        origin,
        permissions: permissions.clone(),
        ..cx.target(&key_write.bucket, &key_write.key)
    });
    Ok(std::iter::once(first).chain(others).collect())
}

/// Validates a protocol action and converts it to a `quorate_crdt` action.
fn to_crdt_action(
    cx: &NodeContext,
    target: &KeyTarget,
    action: Action,
    operations: Vec<Operation>,
) -> Result<quorate_crdt::Action, Rejection> {
    use quorate_crdt::Action as To;
    let watched = operations.iter().filter_map(Operation::watched_generation);
    if let Some(generation) = watched.min()
        && generation < cx.buckets.entry(&target.bucket).dropped_before()
    {
        let reason = format!("bucket '{}' was flushed since WATCH", target.bucket);
        return Err(Rejection::ConditionFailed(reason));
    }
    if !target.policy.accepts_writes
        && (operations.is_empty() || !operations.iter().all(only_reads))
    {
        return Err(not_found(&cx.buckets.entry(&target.bucket)));
    }
    if let Some(kind) = operations.first().and_then(Operation::required_bucket_kind)
        && !target.policy.values.has_commands
    {
        // Report the bucket as not found, because it may be new and still unknown to this node.
        let reason = format!("bucket not found: '{}' of kind {kind}", target.bucket);
        return Err(Rejection::NotFound(MissingResource::Other(reason)));
    }
    let action = match action {
        // In a linearizable bucket, the write owner has already turned a lock operation into a put
        // or a delete. Other buckets do not support locks.
        Action::Lock(_) => return Err(target.policy.locks_unsupported(&target.bucket)),
        Action::Delete => To::Delete,
        Action::Put(values) => {
            let new = values.iter().map(|new| {
                Ok(NewValue {
                    payload: encode_value(&new.value),
                    expiry: cx.new_expiry(target, new.lifetime)?.unwrap_or_default(),
                })
            });
            To::Put(new.collect::<Result<_, Rejection>>()?)
        }
        Action::Change(change) => {
            let id = change.op_id.as_deref().map(OpId::parse).transpose();
            To::Change(OperationBatch {
                operations,
                id: id.map_err(|e| Rejection::Malformed(e.to_string()))?,
                retry: change.retry,
                expiry: cx.new_expiry(target, change.lifetime)?,
            })
        }
        Action::Expire(ExpirySpec::MsIfNew(_)) => {
            return Err(Rejection::Malformed(
                "ttl is only valid when writing a value".to_owned(),
            ));
        }
        Action::Expire(spec) => {
            let expiry = cx.new_expiry(target, Some(spec))?;
            To::Expire(expiry.unwrap_or_default())
        }
    };
    target.policy.check_action(&target.bucket, &action)?;
    Ok(action)
}

/// Verifies and decodes the context that a client sent for this key. An empty context means that
/// the client has seen no value.
fn decode_client_context(
    cx: &NodeContext,
    target: &KeyTarget,
    sealed: Option<&[u8]>,
) -> Result<Option<CausalContext>, Rejection> {
    let sealed = match sealed {
        None => return Ok(None),
        Some([]) => return Ok(Some(CausalContext::default())),
        Some(sealed) => sealed,
    };
    let secret = &cx.config.secret;
    let body = secret
        .open(target.id.0, target.key.as_bytes(), sealed)
        .map_err(|e| Rejection::BadContext(e.to_string()))?;
    let context = CausalContext::decode(body).map(Some);
    context.map_err(|e| Rejection::BadContext(format!("cannot decode the causal context: {e}")))
}

/// Rejects a multi-key write unless its keys are distinct and belong to the same group.
pub(crate) fn check_group<'a>(
    mut targets: impl ExactSizeIterator<Item = &'a KeyTarget>,
) -> Result<(), Rejection> {
    let Some(first) = targets.next() else {
        return Ok(());
    };
    if targets.len() == 0 {
        return Ok(());
    }
    let grouping = &first.policy.grouping;
    let first_group = grouping.group_of(&first.key);
    let mut seen = BTreeSet::from([(&first.bucket, &first.key)]);
    for target in targets {
        if !seen.insert((&target.bucket, &target.key)) {
            return Err(Rejection::Malformed(format!(
                "duplicate key '{}' in atomic batch",
                target.key
            )));
        }
        for target in [first, target] {
            if target.policy.grouping == KeyGrouping::None {
                return Err(Rejection::InvalidArgument(format!(
                    "atomic batch requires key groups: bucket '{}' has no group_by; use a bucket \
                     with group_by",
                    target.bucket
                )));
            }
        }
        let placement_properties = |target: &KeyTarget| {
            let policy = &target.policy;
            // Compare the bucket name too if it affects the placement, as it does for hash tags.
            let bucket = policy
                .grouping
                .partition_key(&target.bucket, "")
                .0
                .to_owned();
            let grouping = policy.grouping.clone();
            (
                target.vnode.keyspace,
                grouping,
                bucket,
                policy.local_conditions,
            )
        };
        if placement_properties(target) != placement_properties(first) {
            return Err(Rejection::InvalidArgument(format!(
                "incompatible buckets in atomic batch: '{}' and '{}' must have the same group_by, \
                 consistency, n, regions and local_conditions",
                first.bucket, target.bucket
            )));
        }
        if grouping.group_of(&target.key) != first_group {
            let part = match grouping.separator() {
                Some(separator) => format!("prefix before the first '{separator}'"),
                None => "hash tag".to_owned(),
            };
            return Err(Rejection::InvalidArgument(format!(
                "keys in an atomic batch must have the same {part}: '{}' and '{}' differ; use \
                 separate batches",
                first.key, target.key,
            )));
        }
    }
    Ok(())
}
