//! The schema, or *bucket table*: which buckets exist, and with which properties. A *generation* is
//! one incarnation of a bucket, and each drop begins a new one. A *keyspace* is a group of
//! buckets that have the same replicas (see [`keyspaces`]).
//!
//! Every node stores the whole table, and merges entries into it (see [`BucketEntry::join`]).
//! Entries come from schema changes on any node, from peers that forward them, and from table
//! comparisons, which two nodes run on every connect and periodically.
//!
//! With [`BucketDefaults::auto_create`], a client may write to a bucket that no client has created.
//! The bucket then has the default properties, and the first write adds its entry. Records contain
//! only a hash of the bucket name, so bucket listings and backups could not find them without this
//! entry.
//!
//! *Invariant:* each generation of a bucket has exactly one keyspace, kind and partition key
//! separator. Creating a bucket with non-default values for these begins a new generation. A bucket
//! id therefore never covers records in two keyspaces (rule R6), of two kinds, or under two
//! partitioning rules.
//!
//! *Invariant (R11):* a replica that knows a later generation of a bucket rejects requests for an
//! earlier one, and returns the bucket's entry. A drop is acknowledged only once enough replicas of
//! each partition know it to intersect every quorum. No coordinator can then reach a quorum for the
//! dropped generation, however long it was disconnected. The same holds for every other change that
//! begins a generation, and for all changes after the first generation.
//!
//! *Invariant:* a replica accepts a *proposed* entry that begins a generation only if it does not
//! know that generation or a later one. Otherwise, after a drop that reached only a few nodes, a
//! second drop could begin the same generation, and data written between the two drops would
//! survive the second.
//!
//! *Invariant:* only a drop discards data. See [`superseded`] for generations that end without a
//! drop.
//!
//! *Invariant:* automatic creation does not override an explicit bucket, or undo its drop. The
//! generation numbers in [`superseded`] and [`BucketEntry::is_explicit`] ensure this in any merge.
//!
//! Entries are never deleted, because all nodes would first have to agree that no record and no
//! hint of the old generation is left. A dropped name can be used again, and needs no new entry.

mod groups;
mod keyspaces;
mod proposals;
mod quotas;
mod restores;
mod superseded;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use quorate_crdt::{Action, KeyGrouping, KindProperties, ValueSemantics};
use quorate_protocol::{
    BucketDescription, BucketEntry, BucketId, BucketKind, BucketMismatch, BucketRequirement,
    CLUSTER_BUCKET, KeyspaceCoverage, MissingBucketCause, MissingResource, Options, Properties,
    Quorum, RESERVED_PREFIX, Rejection, SupersededGenerations,
};
use quorate_ring::{DEFAULT_KEYSPACE_NAME, KeyspaceId, NodeId};

use crate::api::{BucketRevision, BucketRoute};
use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::Placement;
use crate::config::{BucketDefaults, Config};
use crate::kinds::{kind_supporting, rules_of};
use crate::small_map::SmallMap;

pub(crate) use superseded::is_drop;

/// The maximum number of bucket names that a status report or rejection lists per reason.
const NAMED_MAX: usize = 16;

/// The properties of a bucket, as they apply to a request.
#[derive(Clone, Debug)]
pub(crate) struct BucketPolicy {
    /// The bucket's value type.
    pub(crate) kind: BucketKind,
    /// The handling that the bucket's value type requires from the node.
    pub(crate) values: KindProperties,
    /// The replica placement of the bucket's keyspace.
    pub(crate) placement: Arc<Placement>,
    /// The quorums for requests that specify none.
    pub(crate) defaults: BucketDefaults,
    /// The maximum number of siblings after a put.
    pub(crate) max_siblings: usize,
    /// The default TTL for puts that specify none, in milliseconds.
    pub(crate) ttl_ms: Option<u64>,
    /// Whether the table marks the bucket as in use ([`BucketEntry::is_in_use`]).
    pub(crate) is_in_use: bool,
    /// Whether the bucket exists, or a write may create it.
    pub(crate) accepts_writes: bool,
    /// The bucket's generation if it is closed to clients, and otherwise `None`. See [`restores`].
    pub(crate) closed_generation: Option<u32>,
    /// The rule for storing related keys in the same partition.
    pub(crate) grouping: KeyGrouping,
    /// The bucket property. Requests use `NodeContext::has_local_conditions`.
    pub(crate) local_conditions: bool,
}

impl BucketPolicy {
    /// Returns the value semantics of the bucket's kind.
    pub(crate) fn rules(&self) -> &'static dyn ValueSemantics {
        rules_of(self.kind)
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.placement.is_linearizable()
    }

    /// Checks that the bucket's kind supports an action.
    pub(crate) fn check_action(&self, bucket: &str, action: &Action) -> Result<(), Rejection> {
        if self.rules().supports(action) {
            return Ok(());
        }
        Err(match kind_supporting(action) {
            Some(kind) => self.mismatch(bucket, BucketRequirement::Kind(kind)),
            None => Rejection::InvalidArgument("invalid combination of operations".to_owned()),
        })
    }

    /// The error for a lock operation in a bucket that cannot store locks.
    pub(crate) fn locks_unsupported(&self, bucket: &str) -> Rejection {
        self.mismatch(bucket, BucketRequirement::Locks)
    }

    fn mismatch(&self, bucket: &str, required: BucketRequirement) -> Rejection {
        Rejection::BucketMismatch(Box::new(BucketMismatch {
            bucket: bucket.to_owned(),
            actual: self.is_in_use.then_some(self.kind),
            required,
        }))
    }
}

/// Whether clients may write to a bucket. The cluster's own bucket is never created explicitly.
fn accepts_writes(entry: &BucketEntry, defaults: &BucketDefaults) -> bool {
    if entry.is_explicit {
        entry.properties.is_some()
    } else {
        entry.is_in_use() || defaults.auto_create || entry.name == CLUSTER_BUCKET
    }
}

/// The error for a request to a bucket that must be created first.
pub(crate) fn not_found(entry: &BucketEntry) -> Rejection {
    let cause = if entry.is_explicit {
        MissingBucketCause::Dropped
    } else {
        MissingBucketCause::AutoCreateDisabled
    };
    Rejection::NotFound(MissingResource::Bucket(entry.name.clone(), cause))
}

#[derive(Debug)]
struct CatalogEntry {
    entry: BucketEntry,
    id: BucketId,
    policy: Arc<BucketPolicy>,
}

/// The latest known generation of a bucket.
#[derive(Debug)]
struct LatestGeneration {
    id: BucketId,
    name: String,
    keyspace: KeyspaceId,
    is_in_use: bool,
    /// All generations before this one are dropped.
    dropped_before: u32,
}

/// The bucket table. See the [module](self).
pub(crate) struct BucketCatalog {
    me: NodeId,
    defaults: BucketDefaults,
    max_siblings: usize,
    /// The policy of buckets that are not in the table.
    implicit: Arc<BucketPolicy>,
    /// The policy of the cluster's internal bucket while it is not in the table. That bucket has a
    /// separate keyspace, because the `default` keyspace may be removed from a region.
    own: Arc<BucketPolicy>,
    known: BTreeMap<String, CatalogEntry>,
    /// The latest known generation of each bucket in the table. The key is the id of the bucket's
    /// first generation.
    latest: BTreeMap<BucketId, LatestGeneration>,
    /// The superseded generations. Their entries carry the operator-facing names.
    superseded: BTreeMap<BucketId, CatalogEntry>,
    /// The replica placement of `default` and of each keyspace in the table.
    placements: SmallMap<KeyspaceId, Arc<Placement>>,
    /// For each client-created keyspace in `placements`, the name of the first bucket seen in that
    /// keyspace. The keyspace counts against that bucket's quota, even after the bucket is dropped.
    keyspace_creators: Vec<String>,
    digest: u128,
}

impl BucketCatalog {
    /// Creates the table with the `stored` entries.
    ///
    /// # Errors
    /// Fails if the default keyspace or an entry is invalid.
    pub(crate) fn load(
        config: &Config,
        layouts: &LayoutView,
        stored: Vec<BucketEntry>,
    ) -> Result<Self, String> {
        let implicit_policy = |bucket: &str| -> Result<Arc<BucketPolicy>, String> {
            let entry = BucketEntry::implicit(bucket);
            let keyspace = entry
                .keyspace(config.defaults.n)
                .map_err(|e| e.to_string())?;
            Ok(Arc::new(BucketPolicy {
                kind: BucketKind::default(),
                values: rules_of(BucketKind::default()).properties(),
                placement: Arc::new(Placement::new(layouts, &keyspace, config.me)),
                defaults: config.defaults.clone(),
                max_siblings: config.limits.max_siblings,
                ttl_ms: None,
                is_in_use: false,
                accepts_writes: accepts_writes(&entry, &config.defaults),
                closed_generation: None,
                grouping: KeyGrouping::None,
                local_conditions: false,
            }))
        };
        let implicit = implicit_policy("")?;
        let placement = implicit.placement.clone();
        let mut buckets = BucketCatalog {
            me: config.me,
            defaults: config.defaults.clone(),
            max_siblings: config.limits.max_siblings,
            implicit,
            own: implicit_policy(CLUSTER_BUCKET)?,
            known: BTreeMap::new(),
            latest: BTreeMap::new(),
            superseded: BTreeMap::new(),
            placements: SmallMap::from_iter([(placement.keyspace_id(), placement)]),
            keyspace_creators: Vec::new(),
            digest: 0,
        };
        for entry in stored {
            buckets.insert_entry(entry, layouts)?;
        }
        buckets.digest = buckets
            .known
            .values()
            .fold(0, |digest, known| digest ^ entry_digest(&known.entry));
        Ok(buckets)
    }

    /// Returns a bucket's current id and policy.
    pub(crate) fn resolve(&self, name: &str) -> (BucketId, Arc<BucketPolicy>) {
        match self.generation_by_name(name) {
            Some(known) => (known.id, known.policy.clone()),
            None if name == CLUSTER_BUCKET => (BucketId::new(name, 0), self.own.clone()),
            None => (BucketId::new(name, 0), self.implicit.clone()),
        }
    }

    /// Returns a bucket's entry, or an implicit entry if the table has none.
    pub(crate) fn entry(&self, name: &str) -> BucketEntry {
        match self.generation_by_name(name) {
            Some(known) => known.entry.clone(),
            None => BucketEntry::implicit(name),
        }
    }

    /// Rejects a get or listing that has found nothing, if its bucket does not exist and a write
    /// would not create it.
    ///
    /// Call this only after the replicas have responded. This node may have missed the bucket's
    /// creation, and that must not hide an acknowledged write.
    pub(crate) fn check_empty_read(&self, name: &str, options: &Options) -> Result<(), Rejection> {
        let (_, policy) = self.resolve(name);
        // A superseded generation may hold writes that only another node's table has recorded.
        let exists = policy.is_in_use || SupersededGenerations::parse_name(name).is_some();
        if exists || policy.accepts_writes || options.allow_missing_bucket {
            Ok(())
        } else {
            Err(not_found(&self.entry(name)))
        }
    }

    /// Returns a rejection if a request for this generation and keyspace is outdated: the bucket
    /// has a later generation, or another keyspace.
    pub(crate) fn stale_bucket_rejection(
        &self,
        id: BucketId,
        keyspace: KeyspaceId,
    ) -> Option<Rejection> {
        let latest = self.latest.get(&id.with_generation(0))?;
        match latest.id.cmp(&id) {
            Ordering::Less => None,
            Ordering::Equal if latest.keyspace == keyspace => None,
            _ => Some(Rejection::BucketChanged(Box::new(self.entry(&latest.name)))),
        }
    }

    /// Like [`BucketCatalog::stale_bucket_rejection`], but accepts superseded generations.
    pub(crate) fn dropped_bucket_rejection(
        &self,
        id: BucketId,
        keyspace: KeyspaceId,
    ) -> Option<Rejection> {
        match self.superseded.get(&id) {
            Some(retained) if retained.policy.placement.keyspace_id() == keyspace => None,
            _ => self.stale_bucket_rejection(id, keyspace),
        }
    }

    /// Whether this bucket generation has been dropped, so that its data may be deleted.
    pub(crate) fn is_generation_dropped(&self, id: BucketId, keyspace: KeyspaceId) -> bool {
        self.dropped_bucket_rejection(id, keyspace).is_some()
    }

    /// Whether this bucket generation is new to this node, which has seen neither its creation nor
    /// its drop.
    pub(crate) fn is_unknown_generation(&self, id: BucketId) -> bool {
        let Some(latest) = self.latest.get(&id.with_generation(0)) else {
            return id.generation() > 0;
        };
        id != latest.id
            && id.generation() >= latest.dropped_before
            && !self.superseded.contains_key(&id)
    }

    /// Whether the table knows the name of the bucket that this generation belongs to. The node
    /// stores a generation's records only once it knows that name.
    pub(crate) fn has_name_for(&self, id: BucketId) -> bool {
        let known = self.latest.get(&id.with_generation(0));
        known.is_some_and(|latest| {
            if latest.id == id {
                latest.is_in_use
            } else {
                !self.is_unknown_generation(id)
            }
        })
    }

    /// Returns the local entry if it makes the proposed one obsolete. There are four cases:
    /// - The proposer does not know that the bucket was created explicitly.
    /// - The proposal would create a bucket that already exists on this node. A restore may replace
    ///   the generation that it has found empty.
    /// - The proposal would begin a generation, and this node already knows that one or a later
    ///   one.
    /// - The proposal is not newer than the local entry, which may have been acknowledged to a
    ///   client.
    pub(crate) fn conflicting_entry(&self, proposed: &BucketEntry) -> Option<BucketEntry> {
        let current = self.entry(&proposed.name);
        if current.is_explicit && !proposed.is_explicit {
            return Some(current);
        }
        let creates = proposed.version == 0 && proposed.superseded.is_some();
        // An automatically created bucket does not conflict with an explicit creation, which
        // supersedes it.
        let exists = current.properties.is_some() && current.is_explicit == proposed.is_explicit;
        let first_conflicting = match &proposed.restore {
            Some(restore) => restore.replaced_generation + 1,
            None => proposed.dropped_before(),
        };
        if creates && exists && current.generation >= first_conflicting {
            return Some(current);
        }
        if !current.is_same_version(proposed)
            && (current.generation, current.version) >= (proposed.generation, proposed.version)
        {
            return Some(current);
        }
        (proposed.version == 0 && proposed.generation <= current.generation).then_some(current)
    }

    /// Returns the placement of a keyspace, if the table has it. The cluster bucket's keyspace is
    /// always known, because nodes read that bucket before its first write.
    pub(crate) fn placement(&self, keyspace: KeyspaceId) -> Option<&Arc<Placement>> {
        let own = &self.own.placement;
        let known = self.placements.get(&keyspace);
        known.or_else(|| (own.keyspace_id() == keyspace).then_some(own))
    }

    /// Returns the placement of every keyspace in the table.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &Arc<Placement>> {
        self.placements.values()
    }

    /// Returns the placements of the default keyspace and of all keyspaces with existing buckets.
    /// Unlike [`BucketCatalog::placements`], this omits keyspaces whose buckets were all dropped.
    pub(crate) fn placements_in_use(&self) -> impl Iterator<Item = &Arc<Placement>> {
        let policies = self.retained_generations().map(|known| &known.policy);
        let keyspaces: BTreeSet<KeyspaceId> = policies
            .chain([&self.implicit])
            .map(|p| p.placement.keyspace_id())
            .collect();
        keyspaces
            .into_iter()
            .filter_map(|keyspace| self.placements.get(&keyspace))
    }

    /// Returns the names of the first few buckets whose placement matches `predicate`. If no bucket
    /// matches but the `default` keyspace does, returns that keyspace's name, because every bucket
    /// creation reads from it.
    pub(crate) fn bucket_names_where(&self, predicate: impl Fn(&Placement) -> bool) -> Vec<String> {
        let keyspaces: BTreeSet<_> = self
            .placements()
            .filter(|placement| predicate(placement))
            .map(|placement| placement.keyspace_id())
            .collect();
        if keyspaces.is_empty() {
            return Vec::new();
        }
        let mut names: Vec<_> = self
            .retained_generations()
            .filter(|known| known.entry.is_in_use())
            .filter(|known| keyspaces.contains(&known.policy.placement.keyspace_id()))
            .take(NAMED_MAX)
            .map(|known| known.entry.name.clone())
            .collect();
        if names.is_empty() && keyspaces.contains(&self.implicit.placement.keyspace_id()) {
            names.push(DEFAULT_KEYSPACE_NAME.to_owned());
        }
        names
    }

    /// Returns the names of the first few buckets whose keyspace has this region coverage.
    pub(crate) fn bucket_names_with_coverage(&self, coverage: KeyspaceCoverage) -> Vec<String> {
        self.bucket_names_where(|placement| placement.coverage() == coverage)
    }

    /// Recomputes all placements after a layout change.
    pub(crate) fn update_placements(&mut self, layouts: &LayoutView) {
        let me = self.me;
        for (_, placement) in &mut self.placements {
            *placement = Arc::new(placement.for_layouts(layouts, me));
        }
        let placements = &self.placements;
        let update_policy = |policy: &mut Arc<BucketPolicy>| {
            let placement = placements[&policy.placement.keyspace_id()].clone();
            *policy = Arc::new(BucketPolicy {
                placement,
                ..BucketPolicy::clone(policy)
            });
        };
        update_policy(&mut self.implicit);
        let own = Arc::make_mut(&mut self.own);
        own.placement = match placements.get(&own.placement.keyspace_id()) {
            Some(in_use) => in_use.clone(),
            None => Arc::new(own.placement.for_layouts(layouts, me)),
        };
        for known in self.known.values_mut().chain(self.superseded.values_mut()) {
            update_policy(&mut known.policy);
        }
    }

    /// The keyspace of a generation's records. `None` if the generation is dropped or
    /// unknown. Buckets that are not in the table have the default keyspace.
    pub(crate) fn generation_keyspace(&self, id: BucketId) -> Option<KeyspaceId> {
        match self.latest.get(&id.with_generation(0)) {
            None => Some(self.implicit.placement.keyspace_id()),
            Some(latest) if latest.id == id => Some(latest.keyspace),
            Some(_) => Some(self.superseded.get(&id)?.policy.placement.keyspace_id()),
        }
    }

    /// Returns the value semantics of a generation, or those of implicit buckets if the generation
    /// is unknown.
    pub(crate) fn generation_rules(&self, id: BucketId) -> &'static dyn ValueSemantics {
        let known = self.generation_by_id(id);
        known.map_or(&self.implicit, |known| &known.policy).rules()
    }

    /// The buckets whose replicas [confirm expiry](KindProperties::confirms_expiry).
    pub(crate) fn buckets_confirming_expiry(&self) -> impl Iterator<Item = BucketId> {
        self.retained_generations()
            .filter(|known| known.policy.values.confirms_expiry)
            .map(|known| known.id)
    }

    /// Returns a bucket's key grouping, or `None` if it has none or the generation was dropped.
    pub(crate) fn grouping(&self, id: BucketId) -> Option<&KeyGrouping> {
        let known = self.generation_by_id(id)?;
        Some(&known.policy.grouping).filter(|grouping| **grouping != KeyGrouping::None)
    }

    /// The name of a bucket in the table. `None` unless this is its latest generation.
    pub(crate) fn bucket_name(&self, id: BucketId) -> Option<&str> {
        let latest = self.latest.get(&id.with_generation(0))?;
        (latest.id == id).then_some(&*latest.name)
    }

    /// The digest of the table. Equal tables have equal digests.
    pub(crate) fn digest(&self) -> u128 {
        self.digest
    }

    /// The buckets that differ from an implicit bucket, by name.
    pub(crate) fn routes(&self) -> BTreeMap<String, BucketRoute> {
        self.known
            .values()
            .filter(|known| known.entry.properties.is_some() || known.entry.generation > 0)
            .map(|known| {
                let route = BucketRoute {
                    grouping: known.policy.grouping.clone(),
                    revision: BucketRevision {
                        generation: known.entry.generation,
                        version: known.entry.version,
                    },
                };
                (known.entry.name.clone(), route)
            })
            .collect()
    }

    /// All entries of the table.
    pub(crate) fn entries(&self) -> Vec<BucketEntry> {
        self.known.values().map(|k| k.entry.clone()).collect()
    }

    /// Describes the buckets that clients have created or written to, sorted by name.
    pub(crate) fn describe_buckets_in_use(&self, layouts: &LayoutView) -> Vec<BucketDescription> {
        self.known
            .values()
            .map(|known| &known.entry)
            .filter(|entry| entry.is_in_use() && !entry.name.starts_with(RESERVED_PREFIX))
            .map(|entry| self.describe(entry, layouts))
            .collect()
    }

    /// Describes a bucket for clients.
    pub(crate) fn describe(&self, entry: &BucketEntry, layouts: &LayoutView) -> BucketDescription {
        let properties = entry.current_properties().unwrap_or_default();
        let defaults = effective_quorums(&properties, &self.defaults);
        let keyspace = entry
            .keyspace(self.defaults.n)
            .expect("the entry's keyspace was validated");
        let replication = layouts.newest().replication(&keyspace);
        BucketDescription {
            name: entry.name.clone(),
            generation: entry.generation,
            version: entry.version,
            created: entry.is_created(),
            accepts_writes: accepts_writes(entry, &self.defaults),
            restore: entry.restore.clone(),
            kind: properties.kind.name().to_owned(),
            keyspace: self.keyspace_name(&keyspace),
            keyspace_id: keyspace.id(),
            n: replication.n,
            regions: replication.regions,
            home: replication.home,
            consistency: properties.consistency,
            r: defaults.r.to_string(),
            w: defaults.w.to_string(),
            pr: defaults.pr.to_string(),
            pw: defaults.pw.to_string(),
            dw: defaults.dw.to_string(),
            sloppy: defaults.sloppy,
            local_conditions: properties.local_conditions,
            non_atomic_multi: layouts
                .is_at_level_2()
                .then(|| properties.non_atomic_multi.unwrap_or(false)),
            max_siblings: properties
                .max_siblings
                .unwrap_or(u32::try_from(self.max_siblings).unwrap_or(u32::MAX)),
            ttl_ms: properties.ttl_ms,
            group_by: properties.group_by,
        }
    }

    /// Merges an entry into the table. Returns `None` if the entry is not new.
    ///
    /// # Errors
    /// Fails if the entry is invalid in the current layout.
    pub(crate) fn merge(
        &mut self,
        entry: BucketEntry,
        layouts: &LayoutView,
    ) -> Result<Option<BucketMergeResult>, String> {
        let before = self.entry(&entry.name);
        let entry = before.join(&entry);
        if entry == before {
            return Ok(None);
        }
        let began = (entry.generation > before.generation).then(|| entry.id());
        let drops = entry.dropped_before() > before.dropped_before();
        let dropped_before = drops.then(|| entry.id().with_generation(entry.dropped_before()));
        let old_digest = self
            .known
            .get(&entry.name)
            .map_or(0, |known| entry_digest(&known.entry));
        let new_digest = entry_digest(&entry);
        self.insert_entry(entry.clone(), layouts)?;
        self.digest ^= old_digest ^ new_digest;
        Ok(Some(BucketMergeResult {
            entry,
            began,
            dropped_before,
        }))
    }

    fn insert_entry(&mut self, entry: BucketEntry, layouts: &LayoutView) -> Result<(), String> {
        let known = self.build_catalog_entry(entry, layouts)?;
        self.set_superseded_generations(&known.entry, layouts)?;
        let latest = LatestGeneration {
            id: known.id,
            name: known.entry.name.clone(),
            keyspace: known.policy.placement.keyspace_id(),
            is_in_use: known.entry.is_in_use(),
            dropped_before: known.entry.dropped_before(),
        };
        self.latest.insert(known.id.with_generation(0), latest);
        self.known.insert(known.entry.name.clone(), known);
        Ok(())
    }

    /// Computes the policy of an entry, and adds its keyspace to the table.
    fn build_catalog_entry(
        &mut self,
        entry: BucketEntry,
        layouts: &LayoutView,
    ) -> Result<CatalogEntry, String> {
        let properties = entry.current_properties().unwrap_or_default();
        let defaults = effective_quorums(&properties, &self.defaults);
        let keyspace = entry.keyspace(self.defaults.n).map_err(|e| e.to_string())?;
        if self.placement(keyspace.id()).is_none() {
            let bucket = SupersededGenerations::bucket_of(&entry.name);
            self.keyspace_creators.push(bucket.to_owned());
        }
        let me = self.me;
        let placement = self
            .placements
            .entry(keyspace.id())
            .or_insert_with(|| Arc::new(Placement::new(layouts, &keyspace, me)))
            .clone();
        let policy = BucketPolicy {
            kind: properties.kind,
            values: rules_of(properties.kind).properties(),
            placement,
            defaults,
            max_siblings: properties
                .max_siblings
                .map_or(self.max_siblings, |limit| limit as usize),
            ttl_ms: properties.ttl_ms,
            is_in_use: entry.is_in_use(),
            accepts_writes: accepts_writes(&entry, &self.defaults),
            closed_generation: entry.is_closed().then_some(entry.generation),
            grouping: KeyGrouping::new(properties.kind.name(), properties.group_by.as_deref()),
            local_conditions: properties.local_conditions,
        };
        Ok(CatalogEntry {
            id: entry.id(),
            policy: Arc::new(policy),
            entry,
        })
    }
}

/// Returns one entry's contribution to the table digest. The contributions are XORed, so the digest
/// is independent of entry order and can be updated incrementally.
fn entry_digest(entry: &BucketEntry) -> u128 {
    let mut first = [0; 16];
    first.copy_from_slice(&blake3::hash(&entry.encode()).as_bytes()[..16]);
    u128::from_be_bytes(first)
}

/// The effect of merging a new entry into the table.
#[derive(Debug)]
pub(crate) struct BucketMergeResult {
    /// The merged entry, which the caller must persist.
    pub(crate) entry: BucketEntry,
    /// The id of the new bucket generation, if the merged entry begins one.
    pub(crate) began: Option<BucketId>,
    /// The oldest surviving bucket generation, if the merged entry drops earlier ones.
    pub(crate) dropped_before: Option<BucketId>,
}

/// A proposed change of a bucket.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The bucket's entry after the change.
    pub(crate) entry: BucketEntry,
    /// Whether the bucket must be empty before the change. A different keyspace or kind begins a
    /// new generation, which would hide the old records from clients.
    pub(crate) must_be_empty: bool,
    /// Whether the change may be acknowledged without unreachable regions.
    pub(crate) may_skip_regions: bool,
}

/// Returns a bucket's quorums and `sloppy` flag, with defaults for those that `given` omits.
fn effective_quorums(given: &Properties, defaults: &BucketDefaults) -> BucketDefaults {
    let majorities = BucketDefaults {
        n: defaults.n,
        r: Quorum::Majority,
        w: Quorum::Majority,
        pr: Quorum::Majority,
        pw: Quorum::Majority,
        dw: Quorum::Majority,
        sloppy: false,
        auto_create: defaults.auto_create,
    };
    let defaults = if given.consistency.is_linearizable() {
        &majorities
    } else {
        defaults
    };
    BucketDefaults {
        n: defaults.n,
        r: given.r.unwrap_or(defaults.r),
        w: given.w.unwrap_or(defaults.w),
        pr: given.pr.unwrap_or(defaults.pr),
        pw: given.pw.unwrap_or(defaults.pw),
        dw: given.dw.unwrap_or(defaults.dw),
        sloppy: given.sloppy.unwrap_or(defaults.sloppy),
        auto_create: defaults.auto_create,
    }
}

/// Whether this is the cluster's internal bucket, whose keys are not counted.
pub(crate) fn is_internal_bucket(bucket: BucketId) -> bool {
    static OWN: LazyLock<BucketId> = LazyLock::new(|| BucketId::new(CLUSTER_BUCKET, 0));
    bucket.with_generation(0) == *OWN
}
