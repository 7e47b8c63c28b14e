//! The schema, or *bucket table*: which buckets exist, and with which properties. A *generation* is
//! one incarnation of a bucket, and each drop begins a new one. A *keyspace* is a group of
//! buckets that have the same replicas (see [`keyspaces`]).
//!
//! Every node has the whole table. Nodes merge entries into it (see [`BucketEntry::join`]).
//! Entries come from changes that this node or another one makes, and from comparing tables. Two
//! nodes compare their tables whenever they connect, and from time to time.
//!
//! A client may write to a bucket that no client has created. The bucket then has the default
//! properties, and the first write adds its entry. Records contain only a hash of the bucket's
//! name, so no listing of the buckets, and no backup, could find them without this entry.
//!
//! *Invariant:* one generation of a bucket has one keyspace, one kind and one separator for
//! partition keys. If a bucket is created with others than the defaults, it begins a new
//! generation. So no bucket id ever stands for records on two keyspaces (rule R6), of two kinds,
//! or in partitions that were chosen by two rules.
//!
//! *Invariant (R11):* a replica that knows a later generation of a bucket rejects requests for an
//! earlier one, and returns the bucket's entry. A drop is acknowledged only when so many replicas
//! of each partition know it that every quorum includes one of them. So no coordinator can reach a
//! quorum for the dropped generation any more, however long it was away. The same holds for every
//! other change that begins a generation, and for all changes in later generations than the first.
//!
//! *Invariant:* a replica accepts a *proposed* entry that begins a generation only if it does not
//! know that generation or a later one. Suppose that few nodes have heard of a drop. Without this
//! rule, a second drop could begin the same generation. Data that was put after the first drop
//! would then still be there after the second.
//!
//! *Invariant:* only a drop discards data. See [`superseded`] for generations that end otherwise.
//!
//! *Invariant:* automatic creation does not override an explicit bucket, or undo its drop. The
//! generation numbers in [`superseded`] and [`BucketEntry::is_explicit`] ensure this in any merge.

mod groups;
mod keyspaces;
mod proposals;
mod quotas;
mod superseded;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_crdt::{Action, KeyGrouping, KindProperties, ValueSemantics};
use quorate_protocol::{
    BucketDescription, BucketEntry, BucketId, BucketKind, BucketMismatch, BucketRequirement,
    CLUSTER_BUCKET, KeyspaceCoverage, MissingBucketCause, MissingResource, Properties, Quorum,
    RESERVED_PREFIX, Rejection, SupersededGenerations,
};
use quorate_ring::{DEFAULT_KEYSPACE_NAME, KeyspaceId, NodeId};

use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::Placement;
use crate::config::{BucketDefaults, Config};
use crate::kinds::{kind_supporting, rules_of};
use crate::small_map::SmallMap;

/// The maximum number of buckets that a status or a rejection names for one reason.
const NAMED_MAX: usize = 16;

/// The properties of a bucket, as they apply to a request.
#[derive(Clone, Debug)]
pub(crate) struct BucketPolicy {
    /// The kind of its values.
    pub(crate) kind: BucketKind,
    /// The node requirements of this kind.
    pub(crate) values: KindProperties,
    /// The replicas of its keys.
    pub(crate) placement: Arc<Placement>,
    /// The quorums of requests that do not give any.
    pub(crate) defaults: BucketDefaults,
    /// The maximum number of siblings after a put.
    pub(crate) max_siblings: usize,
    /// The ttl of values whose put does not give one, in milliseconds.
    pub(crate) ttl_ms: Option<u64>,
    /// Whether the table says that clients use the bucket ([`BucketEntry::is_in_use`]).
    pub(crate) is_in_use: bool,
    /// Whether it was created explicitly, or may be created automatically.
    pub(crate) accepts_writes: bool,
    /// Which of its keys are stored together.
    pub(crate) grouping: KeyGrouping,
    /// Whether conditions hold within a region, and not in the whole cluster.
    pub(crate) local_conditions: bool,
}

impl BucketPolicy {
    /// How its values behave.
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

/// Whether conditions hold within a region.
fn has_local_conditions(given: &Properties) -> bool {
    let is_local = given.local_conditions || rules_of(given.kind).properties().is_exclusive;
    is_local && !given.consistency.is_linearizable()
}

/// Whether clients may write to a bucket. The cluster's own bucket is never created explicitly.
fn accepts_writes(entry: &BucketEntry, defaults: &BucketDefaults) -> bool {
    if entry.is_explicit {
        entry.properties.is_some()
    } else {
        defaults.auto_create || entry.name == CLUSTER_BUCKET
    }
}

/// The error for a write to a bucket that does not accept writes.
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
    /// The bucket id of the generation.
    id: BucketId,
    /// The bucket's name.
    name: String,
    /// The keyspace of its keys.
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
    /// The properties of buckets that are not in the table.
    implicit: Arc<BucketPolicy>,
    /// The same for the cluster's own bucket. It has its own keyspace, because `default` may
    /// leave a region.
    own: Arc<BucketPolicy>,
    known: BTreeMap<String, CatalogEntry>,
    /// The latest known generation of each bucket in the table. The key is the id of the bucket's
    /// first generation.
    latest: BTreeMap<BucketId, LatestGeneration>,
    /// The superseded generations. Their entries have the names that operators use for them.
    superseded: BTreeMap<BucketId, CatalogEntry>,
    /// The replicas of every partition, for `default` and for each keyspace in the table.
    placements: SmallMap<KeyspaceId, Arc<Placement>>,
    /// For each keyspace that clients have added to `placements`, the first bucket with which
    /// this node has seen it. That bucket pays for the set, also after its drop.
    keyspace_creators: Vec<String>,
    digest: u128,
}

impl BucketCatalog {
    /// Creates the table with the `stored` entries.
    ///
    /// # Errors
    /// A message, if the default keyspace or an entry is invalid.
    pub(crate) fn load(
        config: &Config,
        layouts: &LayoutView,
        stored: Vec<BucketEntry>,
    ) -> Result<Self, String> {
        let policy_of = |bucket: &str| -> Result<Arc<BucketPolicy>, String> {
            let entry = BucketEntry::implicit(bucket);
            let keyspace = entry.keyspace(config.defaults.n);
            let keyspace = keyspace.map_err(|e| e.to_string())?;
            Ok(Arc::new(BucketPolicy {
                kind: BucketKind::default(),
                values: rules_of(BucketKind::default()).properties(),
                placement: Arc::new(Placement::new(layouts, &keyspace, config.me)),
                defaults: config.defaults.clone(),
                max_siblings: config.limits.max_siblings,
                ttl_ms: None,
                is_in_use: false,
                accepts_writes: accepts_writes(&entry, &config.defaults),
                grouping: KeyGrouping::None,
                local_conditions: false,
            }))
        };
        let implicit = policy_of("")?;
        let placement = implicit.placement.clone();
        let mut buckets = BucketCatalog {
            me: config.me,
            defaults: config.defaults.clone(),
            max_siblings: config.limits.max_siblings,
            implicit,
            own: policy_of(CLUSTER_BUCKET)?,
            known: BTreeMap::new(),
            latest: BTreeMap::new(),
            superseded: BTreeMap::new(),
            placements: SmallMap::from_iter([(placement.keyspace_id(), placement)]),
            keyspace_creators: Vec::new(),
            digest: 0,
        };
        for entry in stored {
            buckets.set(entry, layouts)?;
        }
        let entries = buckets.known.values();
        buckets.digest = entries.fold(0, |all, known| all ^ part(&known.entry));
        Ok(buckets)
    }

    /// The current id of a bucket, and the properties that apply to a request.
    pub(crate) fn resolve(&self, name: &str) -> (BucketId, Arc<BucketPolicy>) {
        match self.by_name(name) {
            Some(known) => (known.id, known.policy.clone()),
            None if name == CLUSTER_BUCKET => (BucketId::new(name, 0), self.own.clone()),
            None => (BucketId::new(name, 0), self.implicit.clone()),
        }
    }

    /// The table's entry for a bucket. If there is none, returns the entry of a bucket that was
    /// never created.
    pub(crate) fn entry(&self, name: &str) -> BucketEntry {
        match self.by_name(name) {
            Some(known) => known.entry.clone(),
            None => BucketEntry::implicit(name),
        }
    }

    /// Returns a rejection if a request for this generation and keyspace is outdated: the bucket
    /// has a later generation, or another keyspace.
    pub(crate) fn reject_stale(&self, id: BucketId, keyspace: KeyspaceId) -> Option<Rejection> {
        let latest = self.latest.get(&id.with_generation(0))?;
        match latest.id.cmp(&id) {
            Ordering::Less => None,
            Ordering::Equal if latest.keyspace == keyspace => None,
            _ => Some(Rejection::BucketChanged(Box::new(self.entry(&latest.name)))),
        }
    }

    /// Like [`BucketCatalog::reject_stale`], but accepts superseded generations.
    pub(crate) fn reject_dropped(&self, id: BucketId, keyspace: KeyspaceId) -> Option<Rejection> {
        match self.superseded.get(&id) {
            Some(kept) if kept.policy.placement.keyspace_id() == keyspace => None,
            _ => self.reject_stale(id, keyspace),
        }
    }

    /// Whether this generation of a bucket is over, so that its data may be deleted.
    pub(crate) fn is_over(&self, id: BucketId, keyspace: KeyspaceId) -> bool {
        self.reject_dropped(id, keyspace).is_some()
    }

    /// Whether this node has not heard of this generation, nor of its drop.
    pub(crate) fn is_unknown_generation(&self, id: BucketId) -> bool {
        let Some(latest) = self.latest.get(&id.with_generation(0)) else {
            return id.generation() > 0;
        };
        id != latest.id
            && id.generation() >= latest.dropped_before
            && !self.superseded.contains_key(&id)
    }

    /// Whether this node may store records of this generation: its table has the name that belongs
    /// to them.
    pub(crate) fn is_named(&self, id: BucketId) -> bool {
        let known = self.latest.get(&id.with_generation(0));
        known.is_some_and(|latest| {
            if latest.id == id {
                latest.is_in_use
            } else {
                !self.is_unknown_generation(id)
            }
        })
    }

    /// Returns this node's entry if the proposed one is too late. There are four cases:
    /// - The proposer does not know that the bucket was created explicitly.
    /// - The proposal would create a bucket that this node knows as created.
    /// - The proposal would begin a generation, and this node already knows that one or a later
    ///   one.
    /// - The proposal is no later version than this node's entry, which may have been acknowledged
    ///   to a client.
    pub(crate) fn too_late(&self, proposed: &BucketEntry) -> Option<BucketEntry> {
        let now = self.entry(&proposed.name);
        if now.is_explicit && !proposed.is_explicit {
            return Some(now);
        }
        let creates = proposed.version == 0 && proposed.superseded.is_some();
        // An explicit creation supersedes an automatic one.
        let exists = now.properties.is_some() && now.is_explicit == proposed.is_explicit;
        if creates && exists && now.generation >= proposed.dropped_before() {
            return Some(now);
        }
        if !now.is_same_version(proposed)
            && (now.generation, now.version) >= (proposed.generation, proposed.version)
        {
            return Some(now);
        }
        (proposed.version == 0 && proposed.generation <= now.generation).then_some(now)
    }

    /// The replicas for a keyspace, if the table has it. The set of the cluster's own bucket is
    /// always known, because nodes read that bucket before its first write.
    pub(crate) fn placement(&self, keyspace: KeyspaceId) -> Option<&Arc<Placement>> {
        let own = &self.own.placement;
        let known = self.placements.get(&keyspace);
        known.or_else(|| (own.keyspace_id() == keyspace).then_some(own))
    }

    /// The replicas for each keyspace in the table.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &Arc<Placement>> {
        self.placements.values()
    }

    /// The replicas for each keyspace that keys can have: the default one, and those of the
    /// buckets that exist. Unlike [`BucketCatalog::placements`], this leaves out the keyspaces of
    /// dropped buckets.
    pub(crate) fn placements_in_use(&self) -> impl Iterator<Item = &Arc<Placement>> {
        let policies = self.kept().map(|known| &known.policy);
        let keyspaces = policies
            .chain([&self.implicit])
            .map(|p| p.placement.keyspace_id());
        let keyspaces: BTreeSet<KeyspaceId> = keyspaces.collect();
        keyspaces
            .into_iter()
            .filter_map(|keyspace| self.placements.get(&keyspace))
    }

    /// The names of the first few buckets whose placement is wanted. The set `default` stands for
    /// its future buckets, because each creation of a bucket reads that set.
    pub(crate) fn names_where(&self, is_wanted: impl Fn(&Placement) -> bool) -> Vec<String> {
        let keyspaces = self.placements().filter(|placement| is_wanted(placement));
        let keyspaces = BTreeSet::from_iter(keyspaces.map(|placement| placement.keyspace_id()));
        if keyspaces.is_empty() {
            return Vec::new();
        }
        let known = self.kept().filter(|known| known.entry.is_in_use());
        let known = known.filter(|known| keyspaces.contains(&known.policy.placement.keyspace_id()));
        let mut names = Vec::from_iter(known.take(NAMED_MAX).map(|known| known.entry.name.clone()));
        if names.is_empty() && keyspaces.contains(&self.implicit.placement.keyspace_id()) {
            names.push(DEFAULT_KEYSPACE_NAME.to_owned());
        }
        names
    }

    /// The names of the first few buckets with this coverage.
    pub(crate) fn names_with(&self, coverage: KeyspaceCoverage) -> Vec<String> {
        self.names_where(|placement| placement.coverage() == coverage)
    }

    /// Computes the replicas of all buckets again, because the layouts have changed.
    pub(crate) fn update_placements(&mut self, layouts: &LayoutView) {
        let me = self.me;
        for (_, placement) in &mut self.placements {
            *placement = Arc::new(placement.under(layouts, me));
        }
        let placements = &self.placements;
        let move_policy = |policy: &mut Arc<BucketPolicy>| {
            let placement = placements[&policy.placement.keyspace_id()].clone();
            let moved = BucketPolicy {
                placement,
                ..BucketPolicy::clone(policy)
            };
            *policy = Arc::new(moved);
        };
        move_policy(&mut self.implicit);
        let own = Arc::make_mut(&mut self.own);
        own.placement = match placements.get(&own.placement.keyspace_id()) {
            Some(in_use) => in_use.clone(),
            None => Arc::new(own.placement.under(layouts, me)),
        };
        for known in self.known.values_mut().chain(self.superseded.values_mut()) {
            move_policy(&mut known.policy);
        }
    }

    /// The keyspace of a generation's records. `None` if the generation is dropped or
    /// unknown. Buckets that are not in the table have the default keyspace.
    pub(crate) fn keyspace_of(&self, id: BucketId) -> Option<KeyspaceId> {
        match self.latest.get(&id.with_generation(0)) {
            None => Some(self.implicit.placement.keyspace_id()),
            Some(latest) if latest.id == id => Some(latest.keyspace),
            Some(_) => Some(self.superseded.get(&id)?.policy.placement.keyspace_id()),
        }
    }

    /// The rules of a generation's values. If the table does not have this generation, they are
    /// those of buckets that no client has created.
    pub(crate) fn rules_of(&self, id: BucketId) -> &'static dyn ValueSemantics {
        let known = self.by_id(id);
        known.map_or(&self.implicit, |known| &known.policy).rules()
    }

    /// The buckets whose replicas [confirm expiry](KindProperties::confirms_expiry).
    pub(crate) fn confirming_expiry(&self) -> impl Iterator<Item = BucketId> {
        let known = self.kept();
        let confirming = known.filter(|known| known.policy.values.confirms_expiry);
        confirming.map(|known| known.id)
    }

    /// The grouping of a bucket. `None` if it has no groups, or if this generation is over.
    pub(crate) fn grouping(&self, id: BucketId) -> Option<&KeyGrouping> {
        let known = self.by_id(id)?;
        Some(&known.policy.grouping).filter(|grouping| **grouping != KeyGrouping::None)
    }

    /// The name of a bucket in the table. `None` unless this is its latest generation.
    pub(crate) fn name_of(&self, id: BucketId) -> Option<&str> {
        let latest = self.latest.get(&id.with_generation(0))?;
        (latest.id == id).then_some(&*latest.name)
    }

    /// The digest of the table. Equal tables have equal digests.
    pub(crate) fn digest(&self) -> u128 {
        self.digest
    }

    /// All entries of the table.
    pub(crate) fn entries(&self) -> Vec<BucketEntry> {
        self.known.values().map(|k| k.entry.clone()).collect()
    }

    /// The buckets that clients have created or written to, by name.
    pub(crate) fn in_use(&self, layouts: &LayoutView) -> Vec<BucketDescription> {
        let entries = self.known.values().map(|known| &known.entry);
        let in_use = entries.filter(|e| e.is_in_use() && !e.name.starts_with(RESERVED_PREFIX));
        in_use.map(|entry| self.describe(entry, layouts)).collect()
    }

    /// Describes a bucket for clients.
    pub(crate) fn describe(&self, entry: &BucketEntry, layouts: &LayoutView) -> BucketDescription {
        let given = entry.current_properties().unwrap_or_default();
        let defaults = quorums(&given, &self.defaults);
        let keyspace = entry.keyspace(self.defaults.n);
        let keyspace = keyspace.expect("the entry's keyspace was validated");
        let present = layouts.newest().replication(&keyspace);
        BucketDescription {
            name: entry.name.clone(),
            generation: entry.generation,
            version: entry.version,
            created: entry.is_created(),
            accepts_writes: accepts_writes(entry, &self.defaults),
            kind: given.kind.name().to_owned(),
            keyspace: self.keyspace_name(&keyspace),
            keyspace_id: keyspace.id(),
            n: present.n,
            regions: present.regions,
            home: present.home,
            consistency: given.consistency,
            r: defaults.r.to_string(),
            w: defaults.w.to_string(),
            pr: defaults.pr.to_string(),
            pw: defaults.pw.to_string(),
            dw: defaults.dw.to_string(),
            sloppy: defaults.sloppy,
            local_conditions: has_local_conditions(&given),
            max_siblings: given
                .max_siblings
                .unwrap_or(u32::try_from(self.max_siblings).unwrap_or(u32::MAX)),
            ttl_ms: given.ttl_ms,
            group_by: given.group_by,
        }
    }

    /// Merges an entry into the table. Returns `None` if the entry is not new.
    ///
    /// # Errors
    /// A message, if the entry is invalid under this layout.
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
        let was = self.known.get(&entry.name).map_or(0, |k| part(&k.entry));
        let is = part(&entry);
        self.set(entry.clone(), layouts)?;
        self.digest ^= was ^ is;
        Ok(Some(BucketMergeResult {
            entry,
            began,
            dropped_before,
        }))
    }

    fn set(&mut self, entry: BucketEntry, layouts: &LayoutView) -> Result<(), String> {
        let known = self.with_policy(entry, layouts)?;
        self.set_superseded(&known.entry, layouts)?;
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
    fn with_policy(
        &mut self,
        entry: BucketEntry,
        layouts: &LayoutView,
    ) -> Result<CatalogEntry, String> {
        let given = entry.current_properties().unwrap_or_default();
        let defaults = quorums(&given, &self.defaults);
        let keyspace = entry.keyspace(self.defaults.n);
        let keyspace = keyspace.map_err(|e| e.to_string())?;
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
            kind: given.kind,
            values: rules_of(given.kind).properties(),
            placement,
            defaults,
            max_siblings: given
                .max_siblings
                .map_or(self.max_siblings, |most| most as usize),
            ttl_ms: given.ttl_ms,
            is_in_use: entry.is_in_use(),
            accepts_writes: accepts_writes(&entry, &self.defaults),
            grouping: KeyGrouping::new(given.kind.name(), given.group_by.as_deref()),
            local_conditions: has_local_conditions(&given),
        };
        Ok(CatalogEntry {
            id: entry.id(),
            policy: Arc::new(policy),
            entry,
        })
    }
}

/// The part of the table's digest that one entry contributes. The digest is the XOR of all parts.
/// So the order of the entries does not matter, and an update costs only as much as it changes.
fn part(entry: &BucketEntry) -> u128 {
    let mut first = [0; 16];
    first.copy_from_slice(&blake3::hash(&entry.encode()).as_bytes()[..16]);
    u128::from_be_bytes(first)
}

/// The effect of a new entry.
#[derive(Debug)]
pub(crate) struct BucketMergeResult {
    /// The entry of the table afterwards. The caller stores it.
    pub(crate) entry: BucketEntry,
    /// The generation that it begins.
    pub(crate) began: Option<BucketId>,
    /// If it drops generations: the first one that stays.
    pub(crate) dropped_before: Option<BucketId>,
}

/// A proposed change of a bucket.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The bucket's entry after the change.
    pub(crate) entry: BucketEntry,
    /// Whether the bucket must have no keys before the change. The change gives it another
    /// keyspace or kind, and so begins a new generation. Clients would no longer see the old
    /// records.
    pub(crate) must_be_empty: bool,
    /// Whether the change may be acknowledged without unreachable regions.
    pub(crate) may_skip_regions: bool,
}

/// The quorums and `sloppy` of a bucket: the given ones, or else the defaults.
fn quorums(given: &Properties, defaults: &BucketDefaults) -> BucketDefaults {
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
