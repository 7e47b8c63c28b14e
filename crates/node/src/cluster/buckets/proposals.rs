//! Schema changes: computes the new entry of a bucket, and the quorum that must store it.

use std::collections::BTreeSet;

use quorate_crdt::KeyGrouping;
use quorate_protocol::{
    BucketAction, BucketEntry, ExpirySpec, GROUP_BY_BYTES_MAX, MissingBucketCause, MissingResource,
    Properties, PropertyChanges, PropertyUpdates, Quorum, REGIONS_MAX, Rejection,
    SIBLINGS_SETTING_MAX, UpdateStamp,
};
use quorate_ring::{Keyspace, NodeId};

use super::{BucketCatalog, Proposal, accepts_writes, not_found, superseded};
use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::ttl;
use crate::kinds::rules_of;
use crate::kinds::{DATABASE_KIND, is_database_name};

impl BucketCatalog {
    /// Applies a change to the entry `now`, and returns the result as a proposal.
    ///
    /// # Errors
    /// A rejection, if the change contradicts the state of the bucket, or can never work under this
    /// layout.
    pub(crate) fn propose(
        &self,
        now: BucketEntry,
        action: &BucketAction,
        layouts: &LayoutView,
    ) -> Result<Proposal, Rejection> {
        let name = now.name.clone();
        let name = name.as_str();
        let is_known = now != BucketEntry::implicit(name);
        // An automatic Redis database can be updated and cleared. It can also be created, like any
        // other bucket that exists only because of a write.
        let is_created = match action {
            BucketAction::Create(_) | BucketAction::Restore(_) | BucketAction::Set(_) => {
                now.is_created()
            }
            _ => now.properties.is_some(),
        };
        let database = PropertyChanges {
            kind: Some(DATABASE_KIND),
            ..PropertyChanges::default()
        };
        if is_created
            && matches!(
                action,
                BucketAction::Update(_) | BucketAction::Set(_) | BucketAction::Clear
            )
        {
            self.resolve(name).1.placement.check_writable(name)?;
        }
        let (mut next, changes) = match action {
            BucketAction::Show => {
                return Ok(Proposal {
                    entry: now,
                    must_be_empty: false,
                    may_skip_regions: false,
                });
            }
            BucketAction::Drop if !is_known => {
                let message = format!("bucket not found: '{name}'");
                return Err(Rejection::NotFound(MissingResource::Other(message)));
            }
            BucketAction::Update(_) | BucketAction::Clear if !is_created => {
                let bucket = MissingResource::Bucket(now.name, MissingBucketCause::NotCreated);
                return Err(Rejection::NotFound(bucket));
            }
            BucketAction::Clear if !accepts_writes(&now, &self.defaults) => {
                return Err(Rejection::InvalidArgument(format!(
                    "auto-created bucket '{name}' is read-only: auto_create_buckets is false; \
                     create the bucket explicitly"
                )));
            }
            BucketAction::Drop | BucketAction::Clear => {
                // The drop of a Redis database must win a merge with a concurrent `FLUSHDB`.
                let is_database = now.properties.as_ref().map(|p| p.kind) == Some(DATABASE_KIND);
                let step = 1 + u32::from(is_database && *action == BucketAction::Drop);
                let Some(generation) = now.generation.checked_add(step) else {
                    return Err(Rejection::InvalidArgument(format!(
                        "generation limit reached: bucket '{name}' cannot be dropped again; use \
                         another name"
                    )));
                };
                let entry = if *action == BucketAction::Clear {
                    // The updates stay in their registers, so they merge with any that this node
                    // has missed.
                    BucketEntry {
                        generation,
                        version: 0,
                        clears: now.clears.saturating_add(1),
                        superseded: None,
                        ..now
                    }
                } else {
                    BucketEntry {
                        generation,
                        is_explicit: now.is_explicit,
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
            BucketAction::AutoCreateDatabase if !accepts_writes(&now, &self.defaults) => {
                return Err(not_found(&now));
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
            | BucketAction::Set(changes) => (now.current_properties().unwrap_or_default(), changes),
        };
        if let Some(kind) = changes.kind.filter(|kind| *kind != next.kind) {
            next.kind = kind;
            // Only multi-value buckets have siblings. If the change sets their number together with
            // another kind, `check` rejects it.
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
            (next.regions, next.keyspace_name, next.keyspace_salt) =
                (keyspace.regions, keyspace.name, keyspace.salt);
        }
        next.consistency = changes.consistency.unwrap_or(next.consistency);
        let set = |to: &mut Option<Quorum>, from: Option<Quorum>| *to = from.or(*to);
        set(&mut next.r, changes.r);
        set(&mut next.w, changes.w);
        set(&mut next.pr, changes.pr);
        set(&mut next.pw, changes.pw);
        set(&mut next.dw, changes.dw);
        next.max_siblings = changes.max_siblings.or(next.max_siblings);
        match changes.ttl {
            None => {}
            Some(ExpirySpec::Unlimited) => next.ttl_ms = None,
            Some(ExpirySpec::Ms(ms)) => next.ttl_ms = Some(ms),
            Some(ExpirySpec::MsIfNew(_) | ExpirySpec::MsAtLeast(_) | ExpirySpec::Until(_)) => {
                return Err(Rejection::InvalidArgument(
                    "invalid bucket ttl: expected a duration, got a timestamp".to_owned(),
                ));
            }
        }
        next.sloppy = changes.sloppy.or(next.sloppy);
        next.local_conditions = changes.local_conditions.unwrap_or(next.local_conditions);
        let before = now.current_properties().unwrap_or_default();
        let placement = self.check(&before, &next, layouts)?;
        let set_before = before.keyspace(self.defaults.n);
        // In the current generation, this creation would lose to that of a Redis client.
        let needs_generation = is_database_name(name) && now.properties.is_none();
        let is_same = set_before.is_ok_and(|keyspace| keyspace.id() == placement.keyspace_id())
            && next.kind == before.kind
            && next.group_by == before.group_by
            && !needs_generation;
        let is_explicit = match action {
            BucketAction::AutoCreateDatabase => false,
            // The drop of a superseded generation is retried as an empty update.
            BucketAction::Update(_) => now.is_explicit || !changes.is_empty(),
            _ => true,
        };
        // Applications repeat a creation at each start. An update may be unacknowledged, so
        // confirming it needs the quorum of an update.
        let confirms_creation = matches!(action, BucketAction::Set(_))
            && is_created
            && now.generation == 0
            && now.updates.is_empty()
            && next == before;
        let is_creation = !is_created || confirms_creation;
        let entry = if is_same {
            // A repeated creation takes a new version too. A node with a conflicting creation
            // would reject the current version, and the request could stall until it times out.
            let mut entry = BucketEntry {
                version: now.version + 1,
                is_explicit,
                ..now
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
        } else if is_created {
            return Err(Rejection::Conflict(format!(
                "immutable bucket property: kind, consistency and group_by of '{name}' are fixed \
                 at creation; create a new bucket"
            )));
        } else {
            superseded::create(&now, next, placement.keyspace_id(), is_explicit)?
        };
        Ok(Proposal {
            may_skip_regions: entry.generation == 0
                && (is_creation || changes.skip_unreachable_regions),
            entry,
            must_be_empty: !is_same,
        })
    }

    /// Checks that a bucket with these properties can work with the latest layout. Returns its
    /// replicas. A quorum that the bucket had `before` stays valid, even if nodes or regions have
    /// left since.
    ///
    /// Clients are not trusted to validate anything. Backups store properties as text, so this
    /// rejects every value that [`PropertyChanges::set`] would not read back.
    fn check(
        &self,
        before: &Properties,
        given: &Properties,
        layouts: &LayoutView,
    ) -> Result<Placement, Rejection> {
        let impossible = |why: String| Err(Rejection::InvalidArgument(why));
        let keyspace = given.keyspace(self.defaults.n);
        let keyspace = keyspace.map_err(|e| Rejection::InvalidArgument(e.to_string()))?;
        if given.consistency.is_linearizable() {
            check_linearizable(given).map_err(Rejection::InvalidArgument)?;
        }
        let (kind, properties) = (given.kind, rules_of(given.kind).properties());
        if !properties.has_siblings && given.max_siblings.is_some() {
            return impossible(format!(
                "max_siblings is not supported for bucket kind {kind}"
            ));
        }
        if let Some(ms) = given.ttl_ms {
            ttl::ttl(ms)?;
        }
        if given.group_by.is_some() && KeyGrouping::new(kind.name(), None) == KeyGrouping::HashTags
        {
            return impossible(format!(
                "group_by is not supported for bucket kind {kind}; group keys with a hash tag"
            ));
        }
        if let Some(separator) = &given.group_by
            && separator.len() > GROUP_BY_BYTES_MAX
        {
            return impossible(format!(
                "group_by separator too long: {} bytes (limit {GROUP_BY_BYTES_MAX})",
                separator.len()
            ));
        }
        if given.max_siblings == Some(0) {
            return impossible("invalid max_siblings=0: must be at least 1".to_owned());
        }
        if let Some(count) = given.max_siblings.filter(|n| *n > SIBLINGS_SETTING_MAX) {
            return impossible(format!(
                "invalid max_siblings={count}: must be at most {SIBLINGS_SETTING_MAX}"
            ));
        }
        if given.group_by.as_deref() == Some("none") {
            return impossible("group_by=none is reserved; use another separator".to_owned());
        }
        let mut regions = given.regions.iter().flatten().map(String::as_str);
        if let Some(region) = regions.find(|name| name.contains(',') || name.trim() != *name) {
            return impossible(format!(
                "invalid region name '{region}'; remove commas and surrounding spaces"
            ));
        }
        // Check only the quorums that were given. The defaults never ask for more replicas than
        // there are.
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

    /// The quorums of nodes that must know a change before it is acknowledged. In each region, they
    /// contain so many replicas of each partition that every later quorum includes one of them.
    /// This applies to the keyspace before the change and to the one after it.
    ///
    /// With `may_skip_regions`, the quorums omit other regions that have no majority of their
    /// replicas in `up`. These hear of the change later. If the bucket was changed there as well,
    /// the earlier change may win. So only creations and updates with an explicit override skip
    /// regions, and only in the first generation, where a change deletes no data.
    ///
    /// If the set of a bucket names its regions, every node must know the bucket. Otherwise a node
    /// would store its data in the set `default`, possibly in another region. This applies to each
    /// change of such a bucket, because it may repeat a change that failed halfway. A flush is
    /// exempt: it keeps the properties, so a node that misses it uses the right set (rule L1).
    pub(crate) fn quorums_to_inform(
        &self,
        name: &str,
        action: &BucketAction,
        after: &BucketEntry,
        may_skip_regions: bool,
        layouts: &LayoutView,
        up: &BTreeSet<NodeId>,
    ) -> Vec<QuorumSpec> {
        let mut kinds = BTreeSet::new();
        let before = self.resolve(name).1.placement.clone();
        let keyspace = after.keyspace(self.defaults.n);
        let keyspace = keyspace.expect("the keyspace is validated or the default");
        let after = Placement::new(layouts, &keyspace, self.me);
        let is_restricted = after.names_regions() && keyspace != *self.default_keyspace();
        for placement in [&*before, &after] {
            kinds.extend(
                placement
                    .replica_groups()
                    .into_iter()
                    .map(|replicas| replicas.to_vec()),
            );
        }
        let needed = |quorum, replicas: &[ReplicaNode]| {
            QuorumSpec::new("bucket", quorum, replicas, before.region(), false)
                .expect("these quorums can always be met")
        };
        let is_away = |region: u16, replicas: &[ReplicaNode]| {
            let replicas = replicas.iter().filter(|replica| replica.region == region);
            let reached = replicas
                .clone()
                .filter(|replica| up.contains(&replica.node));
            region != before.region() && reached.count() <= replicas.count() / 2
        };
        let majorities = kinds.iter().map(|replicas| {
            let mut awaited = replicas.clone();
            if may_skip_regions {
                awaited.retain(|replica| !is_away(replica.region, replicas));
            }
            if awaited.is_empty() {
                needed(Quorum::Each, replicas)
            } else {
                needed(Quorum::Each, &awaited)
            }
        });
        let mut all: Vec<QuorumSpec> = majorities.collect();
        if is_restricted && *action != BucketAction::Clear {
            let nodes = layouts.nodes().into_iter();
            let replicas = nodes.map(|node| ReplicaNode {
                node,
                region: before.region(),
                is_dead: false,
            });
            all.push(needed(Quorum::All, &replicas.collect::<Vec<ReplicaNode>>()));
        }
        all
    }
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
    let (property, why) = if given.sloppy == Some(true) {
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
        "{property} is not supported in a linearizable bucket: {why}"
    ))
}

/// Checks that each region of a new bucket has as many machines as the client asks copies.
fn check_machines(
    keyspace: &Keyspace,
    given: &PropertyChanges,
    layouts: &LayoutView,
) -> Result<(), Rejection> {
    let (newest, present) = (layouts.newest(), layouts.newest().replication(keyspace));
    for region in newest.regions().filter(|region| present.covers(region)) {
        let count = newest.machines(region);
        if let Some(n) = given
            .n
            .filter(|n| *n == present.n && usize::from(*n) > count)
        {
            return Err(Rejection::InvalidArgument(format!(
                "replication factor too high: n={n} exceeds the number of machines in region \
                 '{region}' ({count})"
            )));
        }
    }
    Ok(())
}

/// Checks the regions of a new bucket against the latest layout. A missing region is probably a
/// typing mistake, unless the bucket is restored.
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
        let why = format!("too many regions for one bucket (limit {REGIONS_MAX})");
        return Err(Rejection::InvalidArgument(why));
    }
    let have: Vec<&str> = layouts.newest().regions().collect();
    let exists = |region: &String| have.contains(&region.as_str());
    let Some(missing) = regions.iter().find(|region| !exists(region)) else {
        return Ok(());
    };
    let present = have.join(", ");
    if !matches!(action, BucketAction::Restore(_)) {
        let why = format!("unknown region '{missing}' (available: {present})");
        return Err(Rejection::InvalidArgument(why));
    }
    if !regions.iter().any(exists) {
        return Err(Rejection::NoReplicas(format!(
            "no replicas available: bucket '{bucket}' is restricted to {}, but the cluster has \
             only {present}",
            regions.join(", ")
        )));
    }
    Ok(())
}
