//! Schema changes: computes the new entry of a bucket, and the quorum that must store it.

use std::collections::BTreeSet;

use quorate_crdt::KeyGrouping;
use quorate_protocol::{
    BucketAction, BucketEntry, GROUP_BY_BYTES_MAX, MissingBucketCause, MissingResource, PROPERTIES,
    Properties, PropertyChanges, PropertyUpdates, Quorum, REGIONS_MAX, Rejection,
    SIBLINGS_SETTING_MAX, UpdateStamp,
};
use quorate_ring::{Keyspace, NodeId};

use super::{BucketCatalog, Proposal, accepts_writes, not_found, restores, superseded};
use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::ttl;
use crate::kinds::{DATABASE_KIND, is_database_name, rules_of};

const _: () = assert!(
    PROPERTIES.len() - PropertyUpdates::COUNT == 6,
    "`propose` must store a new fixed property, and compare it in `keeps_generation`"
);

impl BucketCatalog {
    /// Applies `action` to the `current` entry, and returns the result as a proposal.
    ///
    /// # Errors
    /// Fails if the action conflicts with the bucket's state, or cannot work in the current layout.
    pub(crate) fn propose(
        &self,
        current: BucketEntry,
        action: &BucketAction,
        layouts: &LayoutView,
    ) -> Result<Proposal, Rejection> {
        let name: &str = &current.name.clone();
        let is_known = current != BucketEntry::implicit(name);
        // An auto-created Redis database counts as created for updates and clears. It does not for
        // an explicit creation, which is allowed as for any other implicit bucket.
        let is_created = match action {
            BucketAction::Create(_)
            | BucketAction::Restore(_)
            | BucketAction::Set(_)
            | BucketAction::Close { .. } => current.is_created(),
            _ => current.properties.is_some(),
        };
        let database = PropertyChanges {
            kind: Some(DATABASE_KIND),
            ..PropertyChanges::default()
        };
        if is_created
            && matches!(
                action,
                BucketAction::Update(_)
                    | BucketAction::Set(_)
                    | BucketAction::Clear
                    | BucketAction::Close { .. }
            )
        {
            self.resolve(name).1.placement.check_writable(name)?;
        }
        let mut restore_source = None;
        let (mut next, changes) = match action {
            BucketAction::Show => {
                return Ok(Proposal {
                    entry: current,
                    must_be_empty: false,
                    may_skip_regions: false,
                });
            }
            BucketAction::SetRestorePhase { generation, phase } => {
                return restores::propose_phase(current, *generation, *phase);
            }
            BucketAction::Close {
                generation,
                source,
                changes,
            } => {
                restores::check_may_close(&current, *generation, source)?;
                restore_source = Some(&**source);
                (current.current_properties().unwrap_or_default(), changes)
            }
            BucketAction::Clear if current.is_closed() => {
                return Err(Rejection::BucketClosed(current.name));
            }
            BucketAction::Drop if !is_known => {
                let bucket = MissingResource::UnknownBucket(current.name);
                return Err(Rejection::NotFound(bucket));
            }
            BucketAction::Update(_) | BucketAction::Clear if !is_created => {
                let bucket = MissingResource::Bucket(current.name, MissingBucketCause::NotCreated);
                return Err(Rejection::NotFound(bucket));
            }
            BucketAction::Drop | BucketAction::Clear => {
                // Dropping a Redis database advances the generation by 2, so that the drop wins a
                // merge with a concurrent `FLUSHDB`, which advances it by 1.
                let is_database =
                    current.properties.as_ref().map(|p| p.kind) == Some(DATABASE_KIND);
                let step = 1 + u32::from(is_database && *action == BucketAction::Drop);
                let Some(generation) = current.generation.checked_add(step) else {
                    return Err(Rejection::InvalidArgument(format!(
                        "generation limit reached: bucket '{name}' cannot be dropped again; use \
                         another name"
                    )));
                };
                let entry = if *action == BucketAction::Clear {
                    // Keep the update registers, so that they merge with updates that this node has
                    // missed.
                    BucketEntry {
                        generation,
                        version: 0,
                        clears: current.clears.saturating_add(1),
                        superseded: None,
                        restore: None,
                        ..current
                    }
                } else {
                    BucketEntry {
                        generation,
                        is_explicit: current.is_explicit,
                        ..BucketEntry::implicit(name)
                    }
                };
                return Ok(Proposal {
                    entry,
                    must_be_empty: false,
                    may_skip_regions: false,
                });
            }
            BucketAction::AutoCreateDatabase if !is_database_name(name) => {
                return Err(Rejection::InvalidArgument(format!(
                    "invalid {DATABASE_KIND} database name '{name}'; create the bucket explicitly"
                )));
            }
            BucketAction::AutoCreateDatabase if current.is_explicit && !is_created => {
                return Err(not_found(&current));
            }
            BucketAction::Create(_)
            | BucketAction::Restore(_)
            | BucketAction::AutoCreateDatabase
                if is_created =>
            {
                return Err(Rejection::ConditionFailed(format!(
                    "bucket '{name}' already exists"
                )));
            }
            BucketAction::AutoCreateDatabase => (Properties::default(), &database),
            BucketAction::Create(changes)
            | BucketAction::Restore(changes)
            | BucketAction::Update(changes)
            | BucketAction::Set(changes) => {
                (current.current_properties().unwrap_or_default(), changes)
            }
        };
        if let Some(kind) = changes.kind.filter(|kind| *kind != next.kind) {
            next.kind = kind;
            // Reset `max_siblings` when the kind changes, because only multi-value buckets have
            // siblings. If this change also sets it for another kind, `validate_properties` rejects
            // the change.
            next.max_siblings = None;
        }
        if let Some(separator) = &changes.group_by {
            next.group_by = Some(separator.clone()).filter(|separator| !separator.is_empty());
        }
        if is_created {
            self.check_same_keyspace(name, &next, changes, layouts)?;
        } else {
            check_regions(name, changes, action, layouts)?;
            let keyspace = self.choose_keyspace(action, changes, layouts)?;
            check_machines(&keyspace, changes, layouts)?;
            next.n = (keyspace != *self.default_keyspace()).then_some(keyspace.n);
            next.regions = keyspace.regions;
            next.keyspace_name = keyspace.name;
            next.keyspace_salt = keyspace.salt;
        }
        next.consistency = changes.consistency.unwrap_or(next.consistency);
        next.apply_mutable(changes)
            .map_err(Rejection::InvalidArgument)?;
        let before = current.current_properties().unwrap_or_default();
        let placement = self.validate_properties(&before, &next, layouts)?;
        let old_keyspace = before.keyspace(self.defaults.n);
        // Always create a Redis database in a new generation. Otherwise, the entry would lose a
        // merge with the entry that a Redis client may create automatically.
        let needs_generation = is_database_name(name) && current.properties.is_none();
        let keeps_generation = old_keyspace
            .is_ok_and(|keyspace| keyspace.id() == placement.keyspace_id())
            && next.kind == before.kind
            && next.group_by == before.group_by
            && !needs_generation;
        let is_explicit = match action {
            BucketAction::AutoCreateDatabase => false,
            // An empty update does not make the bucket explicit, because it may be the retried drop
            // of a superseded generation.
            BucketAction::Update(_) => current.is_explicit || !changes.is_empty(),
            _ => true,
        };
        // Treat a `Set` that changes nothing as a repeated creation, which applications send on
        // every start. Exclude updated buckets: an earlier update may be unacknowledged, so
        // confirming it requires the update quorum.
        let confirms_creation = matches!(action, BucketAction::Set(_))
            && is_created
            && current.generation == 0
            && current.updates.is_empty()
            && next == before;
        let is_creation = !is_created || confirms_creation;
        let must_be_empty = !keeps_generation || restore_source.is_some();
        let entry = if !must_be_empty {
            // Increment the version even for a repeated creation. Otherwise, a node with a
            // conflicting creation would reject the proposal, and the request could stall until it
            // times out.
            let mut entry = BucketEntry {
                version: current.version + 1,
                is_explicit,
                ..current
            };
            if entry.properties.is_none() {
                entry.properties = Some(next);
            } else if !confirms_creation {
                let stamp = UpdateStamp {
                    generation: entry.generation,
                    version: entry.version,
                };
                let update = PropertyUpdates::new(stamp, changes, &next);
                entry.updates = entry.updates.join(&update);
            }
            entry
        } else if is_created && !keeps_generation {
            return Err(Rejection::Conflict(format!(
                "immutable bucket property: kind, consistency and group_by of '{name}' are fixed \
                 at creation; create a new bucket"
            )));
        } else if restore_source.is_none() && self.protects_automatic_bucket(&current) {
            return Err(Rejection::Conflict(format!(
                "bucket '{name}' was created automatically, and its kind, consistency, group_by \
                 and keyspace are fixed; drop it first, or use another name"
            )));
        } else {
            let keyspace = placement.keyspace_id();
            superseded::new_generation_entry(&current, next, keyspace, is_explicit, restore_source)?
        };
        let may_skip_regions = if entry.generation == 0 {
            is_creation || changes.skip_unreachable_regions
        } else {
            is_home_override(action)
        };
        Ok(Proposal {
            may_skip_regions,
            entry,
            must_be_empty,
        })
    }

    /// Whether a creation must not replace this automatic bucket, even if it is empty: the new
    /// generation would hide concurrent puts. Rejecting it is useless if a write may create the
    /// bucket again after a drop.
    fn protects_automatic_bucket(&self, current: &BucketEntry) -> bool {
        let may_be_recreated = self.defaults.auto_create || is_database_name(&current.name);
        accepts_writes(current, &self.defaults) && !may_be_recreated
    }

    /// Validates bucket properties against the newest layout, and returns the resulting placement.
    /// A quorum that is unchanged from `before` remains valid even if nodes or regions have since
    /// left.
    ///
    /// Clients are not trusted to validate anything. Backups store properties as text, so this
    /// rejects every value that [`PropertyChanges::set`] would not read back.
    fn validate_properties(
        &self,
        before: &Properties,
        given: &Properties,
        layouts: &LayoutView,
    ) -> Result<Placement, Rejection> {
        let invalid = |message: String| Err(Rejection::InvalidArgument(message));
        let keyspace = given
            .keyspace(self.defaults.n)
            .map_err(|e| Rejection::InvalidArgument(e.to_string()))?;
        if given.consistency.is_linearizable() {
            check_linearizable(given).map_err(Rejection::InvalidArgument)?;
        }
        let kind = given.kind;
        let properties = rules_of(given.kind).properties();
        if !properties.has_siblings && given.max_siblings.is_some() {
            return invalid(format!(
                "max_siblings is not supported for bucket kind {kind}"
            ));
        }
        if !properties.has_commands && given.non_atomic_multi == Some(true) {
            return invalid(format!(
                "non_atomic_multi is not supported for bucket kind {kind}"
            ));
        }
        if let Some(ms) = given.ttl_ms {
            ttl::check_ttl(ms)?;
        }
        if given.group_by.is_some() && KeyGrouping::new(kind.name(), None) == KeyGrouping::HashTags
        {
            return invalid(format!(
                "group_by is not supported for bucket kind {kind}; group keys with a hash tag"
            ));
        }
        if let Some(separator) = &given.group_by
            && separator.len() > GROUP_BY_BYTES_MAX
        {
            return invalid(format!(
                "group_by separator too long: {} bytes (limit {GROUP_BY_BYTES_MAX})",
                separator.len()
            ));
        }
        if given.max_siblings == Some(0) {
            return invalid("invalid max_siblings=0: must be at least 1".to_owned());
        }
        if let Some(count) = given.max_siblings.filter(|n| *n > SIBLINGS_SETTING_MAX) {
            return invalid(format!(
                "invalid max_siblings={count}: must be at most {SIBLINGS_SETTING_MAX}"
            ));
        }
        if given.group_by.as_deref() == Some("none") {
            return invalid("group_by=none is reserved; use another separator".to_owned());
        }
        let mut regions = given.regions.iter().flatten().map(String::as_str);
        if let Some(region) = regions.find(|name| name.contains(',') || name.trim() != *name) {
            return invalid(format!(
                "invalid region name '{region}'; remove commas and surrounding spaces"
            ));
        }
        // Check only explicit quorums. The defaults never exceed the replica count.
        let placement = Placement::new(layouts, &keyspace, self.me);
        for replicas in placement.replica_groups() {
            for (name, quorum, old, may_be_zero) in [
                ("r", given.r, before.r, false),
                ("w", given.w, before.w, false),
                ("pr", given.pr, before.pr, true),
                ("pw", given.pw, before.pw, true),
                ("dw", given.dw, before.dw, true),
            ] {
                if let Some(quorum) = quorum.filter(|q| *q != Quorum::Local && Some(*q) != old) {
                    QuorumSpec::new(name, quorum, replicas, placement.region(), may_be_zero)?;
                }
            }
        }
        Ok(placement)
    }

    /// Returns the quorums that must store a schema change before it is acknowledged. In each
    /// region, they contain enough replicas of each partition to intersect every later quorum, in
    /// both the old and the new keyspace.
    ///
    /// With `may_skip_regions`, the quorums omit remote regions that have no majority of their
    /// replicas in `up`. Those regions learn of the change later, and if the bucket was also
    /// changed there, the earlier change may win. Therefore only creations and updates with an
    /// explicit override skip regions, and only in the first generation, where a change deletes no
    /// data. [`is_home_override`] has the exception.
    ///
    /// If the bucket's keyspace names its regions, every node must know the bucket. Otherwise a
    /// node would store its data in the `default` keyspace, possibly in another region. This
    /// applies to every change of such a bucket, because it may be the retry of a partially failed
    /// one. A flush is exempt: it keeps the properties, so a node that misses it still uses the
    /// right keyspace (rule L1).
    pub(crate) fn schema_change_quorums(
        &self,
        name: &str,
        action: &BucketAction,
        after: &BucketEntry,
        may_skip_regions: bool,
        layouts: &LayoutView,
        up: &BTreeSet<NodeId>,
    ) -> Vec<QuorumSpec> {
        let mut groups = BTreeSet::new();
        let before = self.resolve(name).1.placement.clone();
        let keyspace = after
            .keyspace(self.defaults.n)
            .expect("the keyspace is validated or the default");
        let after = Placement::new(layouts, &keyspace, self.me);
        let is_restricted = after.is_region_restricted() && keyspace != *self.default_keyspace();
        for placement in [&*before, &after] {
            groups.extend(
                placement
                    .replica_groups()
                    .into_iter()
                    .map(|replicas| replicas.to_vec()),
            );
        }
        let quorum_spec = |quorum, replicas: &[ReplicaNode]| {
            QuorumSpec::new("bucket", quorum, replicas, before.region(), false)
                .expect("these quorums can always be met")
        };
        let is_unreachable_region = |region: u16, replicas: &[ReplicaNode]| {
            let in_region = replicas.iter().filter(|replica| replica.region == region);
            let reachable = in_region
                .clone()
                .filter(|replica| up.contains(&replica.node));
            region != before.region() && reachable.count() <= in_region.count() / 2
        };
        let majorities = groups.iter().map(|replicas| {
            let mut awaited = replicas.clone();
            if may_skip_regions {
                awaited.retain(|replica| !is_unreachable_region(replica.region, replicas));
            }
            if awaited.is_empty() {
                quorum_spec(Quorum::Each, replicas)
            } else {
                quorum_spec(Quorum::Each, &awaited)
            }
        });
        let mut quorums: Vec<QuorumSpec> = majorities.collect();
        if is_restricted && *action != BucketAction::Clear && !is_home_override(action) {
            let replicas = layouts.nodes().into_iter().map(|node| ReplicaNode {
                node,
                region: before.region(),
                is_dead: false,
            });
            quorums.push(quorum_spec(
                Quorum::All,
                &replicas.collect::<Vec<ReplicaNode>>(),
            ));
        }
        quorums
    }

    /// Whether `nodes` alone could have acknowledged a new bucket. Its first write needs the
    /// default `w` in one partition of the `default` keyspace. Its creation needs at least a
    /// majority of that partition's replicas in one region.
    pub(crate) fn could_form_write_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        for replicas in self.implicit.placement.replica_groups() {
            for coordinator in replicas.iter().filter(|r| nodes.contains(&r.node)) {
                for quorum in [self.defaults.w, Quorum::Local] {
                    if let Ok(spec) =
                        QuorumSpec::new("w", quorum, replicas, coordinator.region, false)
                        && spec.shortfall(|node, _| nodes.contains(&node)).is_none()
                    {
                        return true;
                    }
                }
            }
        }
        false
    }
}

/// Whether the action only sets `local_conditions`, and skips unreachable regions. This must be
/// possible for every bucket while its home region is unreachable.
fn is_home_override(action: &BucketAction) -> bool {
    let changes = PropertyChanges {
        local_conditions: Some(true),
        skip_unreachable_regions: true,
        ..PropertyChanges::default()
    };
    matches!(action, BucketAction::Update(requested) if *requested == changes)
}

/// Rejects the properties that would weaken a linearizable bucket (rule L2).
fn check_linearizable(given: &Properties) -> Result<(), String> {
    for (name, quorum) in given.quorums() {
        if let Some(quorum @ (Quorum::Count(_) | Quorum::Local)) = quorum {
            return Err(format!(
                "{name}={quorum} is not supported in a linearizable bucket: requests require a \
                 majority of all primaries; use quorum, each_quorum or all"
            ));
        }
    }
    let (property, reason) = if given.sloppy == Some(true) {
        (
            "sloppy=true",
            "fallback nodes cannot participate in consensus",
        )
    } else if given.local_conditions {
        ("local_conditions", "conditions apply across all regions")
    } else if given.max_siblings.is_some() {
        ("max_siblings", "keys have no siblings")
    } else {
        return Ok(());
    };
    Err(format!(
        "{property} is not supported in a linearizable bucket: {reason}"
    ))
}

/// Checks that each of a new bucket's regions has enough machines for the requested replication
/// factor.
fn check_machines(
    keyspace: &Keyspace,
    given: &PropertyChanges,
    layouts: &LayoutView,
) -> Result<(), Rejection> {
    let newest = layouts.newest();
    let replication = layouts.newest().replication(keyspace);
    for region in newest.regions().filter(|region| replication.covers(region)) {
        let count = newest.machines(region);
        if let Some(n) = given
            .n
            .filter(|n| *n == replication.n && usize::from(*n) > count)
        {
            return Err(Rejection::InvalidArgument(format!(
                "replication factor too high: n={n} exceeds the number of machines in region \
                 '{region}' ({count})"
            )));
        }
    }
    Ok(())
}

/// Checks a new bucket's regions against the newest layout. An unknown region is probably a typo,
/// unless the bucket is being restored.
fn check_regions(
    bucket: &str,
    given: &PropertyChanges,
    action: &BucketAction,
    layouts: &LayoutView,
) -> Result<(), Rejection> {
    let Some(regions) = &given.regions else {
        return Ok(());
    };
    if regions.len() > REGIONS_MAX {
        let message = format!("too many regions for one bucket (limit {REGIONS_MAX})");
        return Err(Rejection::InvalidArgument(message));
    }
    let cluster_regions: Vec<&str> = layouts.newest().regions().collect();
    let exists = |region: &String| cluster_regions.contains(&region.as_str());
    let Some(missing) = regions.iter().find(|region| !exists(region)) else {
        return Ok(());
    };
    let available = cluster_regions.join(", ");
    if !action.recreates_bucket() {
        let message = format!("unknown region '{missing}' (available: {available})");
        return Err(Rejection::InvalidArgument(message));
    }
    if !regions.iter().any(exists) {
        return Err(Rejection::NoReplicas(format!(
            "no replicas available: bucket '{bucket}' is restricted to {}, but the cluster has \
             only {available}",
            regions.join(", ")
        )));
    }
    Ok(())
}
