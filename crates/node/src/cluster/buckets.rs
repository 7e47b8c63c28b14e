//! The bucket table: which buckets were created, written to or dropped, how entries are merged, and
//! what that means for a request.
//!
//! Every node has the whole table. Nodes merge entries into it, and the greater entry wins (see
//! [`BucketEntry`]). Entries come from changes that this node or another one makes, and from
//! comparing tables. Two nodes compare their tables whenever they connect, and from time to time.
//!
//! A client may write to a bucket that no client has created. The bucket then has the default
//! properties, and the first write adds its entry. Records contain only a hash of the bucket's
//! name, so no listing of the buckets, and no backup, could find them without this entry.
//!
//! *Invariant:* one generation of a bucket has one replica set, one kind and one separator of
//! groups. If a bucket is created with others than the defaults, it begins a new generation. So no
//! bucket id ever stands for records on two replica sets (rule R6), of two kinds, or in partitions
//! that were chosen by two rules.
//!
//! *Invariant (R11):* a replica that knows a later generation of a bucket refuses requests for an
//! earlier one, and returns the bucket's entry. A drop is acknowledged only when so many replicas
//! of each partition know it that every quorum includes one of them. So no coordinator can reach a
//! quorum for the dropped generation any more, however long it was away. The same holds for every
//! other change that begins a generation, and for all changes in later generations than the first.
//!
//! *Invariant:* a replica accepts a *proposed* entry that begins a generation only if it does not
//! know that generation or a later one. Suppose that few nodes have heard of a drop. Without this
//! rule, a second drop could begin the same generation. Data that was put after the first drop
//! would then still be there after the second.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_crdt::{Grouping, KindProperties, Rules};
use quorate_protocol::{
    BUCKETS_MAX, BucketAction, BucketDescription, BucketEntry, BucketId, BucketKind,
    GROUP_BY_BYTES_MAX, LIMITED_BUCKETS_MAX, Lifetime, Properties, Quorum, REGIONS_MAX,
    RESERVED_PREFIX, Refusal, matches_bucket_pattern,
};
use quorate_ring::{NodeId, ReplicaSet, ReplicaSetId};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::cluster::layouts::Layouts;
use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::ttl;
use crate::config::{BucketDefaults, Config};
use crate::keys;
use crate::kinds::rules_of;
use crate::small_map::SmallMap;

/// The number of rows that are read at a time when the table is loaded.
const PAGE: usize = 1024;

/// The properties of a bucket, as they apply to a request.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// The kind of its values.
    pub(crate) kind: BucketKind,
    /// What this kind needs of a node.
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
    /// Which of its keys are stored together.
    pub(crate) grouping: Grouping,
    /// Whether conditions hold within a region, and not in the whole cluster.
    pub(crate) local_conditions: bool,
}

impl Policy {
    /// How its values behave.
    pub(crate) fn rules(&self) -> &'static dyn Rules {
        rules_of(self.kind)
    }
}

/// Whether conditions hold within a region.
fn has_local_conditions(kind: BucketKind, local_conditions: bool) -> bool {
    local_conditions || rules_of(kind).properties().is_exclusive
}

#[derive(Debug)]
struct KnownBucket {
    entry: BucketEntry,
    id: BucketId,
    policy: Arc<Policy>,
}

/// The latest known generation of a bucket.
#[derive(Debug)]
struct LatestGeneration {
    /// The bucket id of the generation.
    id: BucketId,
    /// The bucket's name.
    name: String,
    /// The replica set of its keys.
    set: ReplicaSetId,
    is_in_use: bool,
}

/// The bucket table. See the [module](self).
pub(crate) struct Buckets {
    me: NodeId,
    defaults: BucketDefaults,
    max_siblings: usize,
    /// The properties of buckets that are not in the table.
    implicit: Arc<Policy>,
    known: BTreeMap<String, KnownBucket>,
    /// The latest known generation of each bucket in the table. The key is the id of the bucket's
    /// first generation.
    latest: BTreeMap<BucketId, LatestGeneration>,
    /// The replicas of every partition, for each replica set in the table.
    placements: SmallMap<ReplicaSetId, Arc<Placement>>,
    digest: u128,
}

impl Buckets {
    /// Loads the stored table.
    ///
    /// # Errors
    /// A message, if the default replica set is invalid or the stored table cannot be read.
    pub(crate) fn load(
        config: &Config,
        layouts: &Layouts,
        storage: &dyn Storage,
    ) -> Result<Self, String> {
        let set = ReplicaSet::new(config.defaults.n, None).map_err(|e| e.to_string())?;
        let placement = Arc::new(Placement::new(layouts, &set, config.me));
        let mut buckets = Buckets {
            me: config.me,
            defaults: config.defaults.clone(),
            max_siblings: config.limits.max_siblings,
            implicit: Arc::new(Policy {
                kind: BucketKind::default(),
                values: rules_of(BucketKind::default()).properties(),
                placement: placement.clone(),
                defaults: config.defaults.clone(),
                max_siblings: config.limits.max_siblings,
                ttl_ms: None,
                is_in_use: false,
                grouping: Grouping::None,
                local_conditions: false,
            }),
            known: BTreeMap::new(),
            latest: BTreeMap::new(),
            placements: SmallMap::from_iter([(set.id(), placement)]),
            digest: 0,
        };
        let mut failed = None;
        rows(storage, keys::BUCKETS, |_, row| {
            let set = BucketEntry::decode(row).and_then(|entry| buckets.set(entry, layouts));
            failed = failed.take().or(set.err());
        })
        .map_err(|e| e.to_string())?;
        if let Some(reason) = failed {
            return Err(reason);
        }
        let entries = buckets.known.values();
        buckets.digest = entries.fold(0, |all, known| all ^ part(&known.entry));
        Ok(buckets)
    }

    /// The current id of a bucket, and the properties that apply to a request.
    pub(crate) fn resolve(&self, name: &str) -> (BucketId, Arc<Policy>) {
        match self.known.get(name) {
            Some(known) => (known.id, known.policy.clone()),
            None => (BucketId::new(name, 0), self.implicit.clone()),
        }
    }

    /// The table's entry for a bucket. If there is none, returns the entry of a bucket that was
    /// never created.
    pub(crate) fn entry(&self, name: &str) -> BucketEntry {
        match self.known.get(name) {
            Some(known) => known.entry.clone(),
            None => BucketEntry::implicit(name),
        }
    }

    /// Returns a refusal if a request for this generation and replica set is outdated: the bucket
    /// has a later generation, or another replica set.
    pub(crate) fn reject_stale(&self, id: BucketId, set: ReplicaSetId) -> Option<Refusal> {
        let latest = self.latest.get(&id.with_generation(0))?;
        match latest.id.cmp(&id) {
            Ordering::Less => None,
            Ordering::Equal if latest.set == set => None,
            _ => Some(Refusal::BucketChanged(Box::new(self.entry(&latest.name)))),
        }
    }

    /// Whether this generation of a bucket is over.
    pub(crate) fn is_over(&self, id: BucketId, set: ReplicaSetId) -> bool {
        self.reject_stale(id, set).is_some()
    }

    /// Whether this generation is later than the latest one that this node knows.
    pub(crate) fn is_unknown_generation(&self, id: BucketId) -> bool {
        let known = self.latest.get(&id.with_generation(0));
        id.generation() > known.map_or(0, |latest| latest.id.generation())
    }

    /// Whether this node may store records of this generation: its table has the name that belongs
    /// to them.
    pub(crate) fn is_named(&self, id: BucketId) -> bool {
        let known = self.latest.get(&id.with_generation(0));
        known.is_some_and(|latest| latest.id > id || (latest.id == id && latest.is_in_use))
    }

    /// Returns this node's entry if the proposed one is too late. There are two cases:
    /// - The proposal would begin a generation, and this node already knows that one or a later
    ///   one.
    /// - The proposal is no later version than this node's entry, which may have been acknowledged
    ///   to a client.
    pub(crate) fn too_late(&self, proposed: &BucketEntry) -> Option<BucketEntry> {
        let now = self.entry(&proposed.name);
        if now != *proposed
            && (now.generation, now.version) >= (proposed.generation, proposed.version)
        {
            return Some(now);
        }
        (proposed.version == 0 && proposed.generation <= now.generation).then_some(now)
    }

    /// The replicas for a replica set, if the table has it.
    pub(crate) fn placement(&self, set: ReplicaSetId) -> Option<&Arc<Placement>> {
        self.placements.get(&set)
    }

    /// The replicas for each replica set in the table.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &Arc<Placement>> {
        self.placements.values()
    }

    /// The replicas for each replica set that keys can have: the default one, and those of the
    /// buckets that exist. Unlike [`Buckets::placements`], this leaves out the replica sets of
    /// dropped buckets.
    pub(crate) fn placements_in_use(&self) -> impl Iterator<Item = &Arc<Placement>> {
        let policies = self.known.values().map(|known| &known.policy);
        let sets = policies.chain([&self.implicit]).map(|p| p.placement.set());
        let sets: BTreeSet<ReplicaSetId> = sets.collect();
        sets.into_iter().filter_map(|set| self.placements.get(&set))
    }

    /// The buckets with this replica set, in quotes.
    pub(crate) fn named(&self, set: ReplicaSetId) -> Vec<String> {
        let known = self.known.values();
        let known = known.filter(|k| k.policy.placement.set() == set);
        known.map(|k| format!("'{}'", k.entry.name)).collect()
    }

    /// Computes the replicas of all buckets again, because the layouts have changed.
    pub(crate) fn update_placements(&mut self, layouts: &Layouts) {
        let me = self.me;
        for (_, placement) in &mut self.placements {
            *placement = Arc::new(placement.under(layouts, me));
        }
        let placements = &self.placements;
        let move_policy = |policy: &mut Arc<Policy>| {
            let placement = placements[&policy.placement.set()].clone();
            let moved = Policy {
                placement,
                ..Policy::clone(policy)
            };
            *policy = Arc::new(moved);
        };
        move_policy(&mut self.implicit);
        for known in self.known.values_mut() {
            move_policy(&mut known.policy);
        }
    }

    /// The replica set of a generation's records. `None` if the table has another generation of the
    /// bucket. Buckets that are not in the table have the default replica set.
    pub(crate) fn set_of(&self, id: BucketId) -> Option<ReplicaSetId> {
        match self.latest.get(&id.with_generation(0)) {
            None => Some(self.implicit.placement.set()),
            Some(latest) => (latest.id == id).then_some(latest.set),
        }
    }

    /// The rules of a generation's values. If the table does not have this generation, they are
    /// those of buckets that no client has created.
    pub(crate) fn rules_of(&self, id: BucketId) -> &'static dyn Rules {
        let latest = self.latest.get(&id.with_generation(0));
        let latest = latest.filter(|latest| latest.id == id);
        let known = latest.and_then(|latest| self.known.get(&latest.name));
        known.map_or(&self.implicit, |known| &known.policy).rules()
    }

    /// The buckets whose replicas [confirm expiry](KindProperties::confirms_expiry).
    pub(crate) fn confirming_expiry(&self) -> impl Iterator<Item = BucketId> {
        let known = self.known.values();
        let confirming = known.filter(|known| known.policy.values.confirms_expiry);
        confirming.map(|known| known.id)
    }

    /// The grouping of a bucket. `None` if it has no groups, or if this generation is over.
    pub(crate) fn grouping(&self, id: BucketId) -> Option<&Grouping> {
        let known = self.known.get(self.name_of(id)?)?;
        Some(&known.policy.grouping).filter(|grouping| **grouping != Grouping::None)
    }

    /// The name of a bucket in the table. `None` if this generation is over.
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
    pub(crate) fn in_use(&self) -> Vec<BucketDescription> {
        let entries = self.known.values().map(|known| &known.entry);
        let in_use = entries.filter(|e| e.is_in_use() && !e.name.starts_with(RESERVED_PREFIX));
        in_use.map(|entry| self.describe(entry)).collect()
    }

    /// Describes a bucket for clients.
    pub(crate) fn describe(&self, entry: &BucketEntry) -> BucketDescription {
        let given = entry.properties.clone().unwrap_or_default();
        let defaults = quorums(&given, &self.defaults);
        BucketDescription {
            name: entry.name.clone(),
            generation: entry.generation,
            version: entry.version,
            created: entry.properties.is_some(),
            kind: given.kind.name().to_owned(),
            n: defaults.n,
            regions: given.regions,
            r: defaults.r.to_string(),
            w: defaults.w.to_string(),
            pr: defaults.pr.to_string(),
            pw: defaults.pw.to_string(),
            dw: defaults.dw.to_string(),
            sloppy: defaults.sloppy,
            local_conditions: has_local_conditions(given.kind, given.local_conditions),
            max_siblings: given
                .max_siblings
                .unwrap_or(u32::try_from(self.max_siblings).unwrap_or(u32::MAX)),
            ttl_ms: given.ttl_ms,
            group_by: given.group_by,
        }
    }

    /// Merges an entry into the table, and adds the change to `batch`. Returns `None` if the entry
    /// is not new. Otherwise, returns the id of the generation that the entry begins, if it begins
    /// one.
    ///
    /// # Errors
    /// A message, if the entry is invalid under this layout.
    pub(crate) fn merge(
        &mut self,
        entry: BucketEntry,
        layouts: &Layouts,
        batch: &mut Batch,
    ) -> Result<Option<Option<BucketId>>, String> {
        let before = self.entry(&entry.name);
        if entry <= before {
            return Ok(None);
        }
        let began = (entry.generation > before.generation).then(|| entry.id());
        let row = entry.encode();
        let at = keys::bucket(&entry.name);
        let was = self.known.get(&entry.name).map_or(0, |k| part(&k.entry));
        let is = part(&entry);
        self.set(entry, layouts)?;
        batch.put(Family::Meta, at, row);
        self.digest ^= was ^ is;
        Ok(Some(began))
    }

    fn set(&mut self, entry: BucketEntry, layouts: &Layouts) -> Result<(), String> {
        let given = entry.properties.clone().unwrap_or_default();
        let defaults = quorums(&given, &self.defaults);
        let set = ReplicaSet::new(defaults.n, given.regions).map_err(|e| e.to_string())?;
        let me = self.me;
        let placement = self
            .placements
            .entry(set.id())
            .or_insert_with(|| Arc::new(Placement::new(layouts, &set, me)))
            .clone();
        let id = entry.id();
        let latest = LatestGeneration {
            id,
            name: entry.name.clone(),
            set: set.id(),
            is_in_use: entry.is_in_use(),
        };
        self.latest.insert(id.with_generation(0), latest);
        let policy = Policy {
            kind: given.kind,
            values: rules_of(given.kind).properties(),
            placement,
            defaults,
            max_siblings: given
                .max_siblings
                .map_or(self.max_siblings, |most| most as usize),
            ttl_ms: given.ttl_ms,
            is_in_use: entry.is_in_use(),
            grouping: Grouping::new(given.kind.name(), given.group_by.as_deref()),
            local_conditions: has_local_conditions(given.kind, given.local_conditions),
        };
        let known = KnownBucket {
            id,
            policy: Arc::new(policy),
            entry,
        };
        self.known.insert(known.entry.name.clone(), known);
        Ok(())
    }

    /// Applies a change to the entry `now`, and returns the result as a proposal.
    ///
    /// # Errors
    /// A refusal, if the change contradicts the state of the bucket, or can never work under this
    /// layout.
    pub(crate) fn propose(
        &self,
        now: BucketEntry,
        action: &BucketAction,
        layouts: &Layouts,
    ) -> Result<Proposal, Refusal> {
        let name = now.name.clone();
        let name = name.as_str();
        let is_known = now != BucketEntry::implicit(name);
        let is_created = now.properties.is_some();
        let (mut next, changes) = match action {
            BucketAction::Show => {
                return Ok(Proposal {
                    entry: now,
                    must_be_empty: false,
                });
            }
            BucketAction::Drop if !is_known => {
                return Err(Refusal::NotFound(format!(
                    "there is no bucket '{name}': it was never created or written to"
                )));
            }
            BucketAction::Update(_) | BucketAction::Clear if !is_created => {
                return Err(Refusal::NotFound(format!(
                    "bucket '{name}' was not created, so it has the defaults: create it first"
                )));
            }
            BucketAction::Drop | BucketAction::Clear => {
                let Some(generation) = now.generation.checked_add(1) else {
                    return Err(Refusal::Impossible(format!(
                        "bucket '{name}' was dropped too often to drop it again: use another name"
                    )));
                };
                let entry = BucketEntry {
                    generation,
                    version: 0,
                    properties: now.properties.filter(|_| *action == BucketAction::Clear),
                    name: now.name,
                };
                return Ok(Proposal {
                    entry,
                    must_be_empty: false,
                });
            }
            BucketAction::Create(_) if is_created => {
                return Err(Refusal::ConditionFailed(format!(
                    "bucket '{name}' exists already: update it, or drop it first"
                )));
            }
            BucketAction::Create(changes)
            | BucketAction::Update(changes)
            | BucketAction::Set(changes) => (now.properties.clone().unwrap_or_default(), changes),
        };
        let regions = changes.regions.clone().map(|mut regions| {
            regions.sort_unstable();
            regions.dedup();
            regions
        });
        if let Some(kind) = changes.kind.filter(|kind| *kind != next.kind) {
            next.kind = kind;
            // Only registers have siblings. If the change sets their number together with another
            // kind, `check` refuses it.
            next.max_siblings = None;
        }
        if let Some(separator) = &changes.group_by {
            next.group_by = Some(separator.clone()).filter(|separator| !separator.is_empty());
        }
        next.n = changes.n.or(next.n);
        next.regions = regions.or(next.regions);
        let set = |to: &mut Option<Quorum>, from: Option<Quorum>| *to = from.or(*to);
        set(&mut next.r, changes.r);
        set(&mut next.w, changes.w);
        set(&mut next.pr, changes.pr);
        set(&mut next.pw, changes.pw);
        set(&mut next.dw, changes.dw);
        next.max_siblings = changes.max_siblings.or(next.max_siblings);
        match changes.ttl {
            None => {}
            Some(Lifetime::Unlimited) => next.ttl_ms = None,
            Some(Lifetime::Ms(ms)) => next.ttl_ms = Some(ms),
            Some(Lifetime::MsIfNew(_) | Lifetime::MsAtLeast(_) | Lifetime::Until(_)) => {
                return Err(Refusal::Impossible(
                    "a bucket's ttl is a duration, not a point in time".to_owned(),
                ));
            }
        }
        next.sloppy = changes.sloppy.or(next.sloppy);
        next.local_conditions = changes.local_conditions.unwrap_or(next.local_conditions);
        let placement = self.check(&next, layouts)?;
        let before = self.resolve(name).1;
        let is_other = placement.set() != before.placement.set()
            || next.kind != before.kind
            || next.group_by.as_deref() != before.grouping.separator();
        Ok(Proposal {
            entry: BucketEntry {
                generation: now.generation.saturating_add(u32::from(is_other)),
                version: if is_other { 0 } else { now.version + 1 },
                properties: Some(next),
                name: now.name,
            },
            must_be_empty: is_other,
        })
    }

    /// Checks that a write or a change of a bucket may add an entry, if it would add one.
    /// `limited_to` are the buckets to which the client's credential is limited. A client with such
    /// a credential can use only a part of the table, so that it leaves room for the others.
    ///
    /// The table also contains the entries of dropped buckets, because a node that was away must
    /// hear of the drop. But the names of these buckets can be used again.
    ///
    /// # Errors
    /// A refusal, if there is no room.
    pub(crate) fn check_room(
        &self,
        now: &BucketEntry,
        limited_to: &[String],
    ) -> Result<(), Refusal> {
        if self.known.contains_key(&now.name) {
            return Ok(());
        }
        let entries = self.known.values().map(|known| &known.entry);
        let is_own = |entry: &&BucketEntry| {
            let matches = |pattern: &String| matches_bucket_pattern(pattern, &entry.name);
            limited_to.is_empty() || limited_to.iter().any(matches)
        };
        let own: Vec<&BucketEntry> = entries.filter(is_own).collect();
        let whose = if self.known.len() >= BUCKETS_MAX {
            format!("the cluster has reached its limit of {BUCKETS_MAX}")
        } else if !limited_to.is_empty() && own.len() >= LIMITED_BUCKETS_MAX {
            format!(
                "this client's credential is limited to the buckets {}, and has reached its limit \
                 of {LIMITED_BUCKETS_MAX}",
                limited_to.join(", ")
            )
        } else {
            return Ok(());
        };
        let dropped = own.iter().filter(|entry| !entry.is_in_use());
        let way_out = match dropped.clone().next() {
            None => "use an existing bucket, and tell keys apart by a prefix".to_owned(),
            Some(first) => format!(
                "{} buckets are dropped, and their names can be used again, such as '{}'",
                dropped.count(),
                first.name
            ),
        };
        Err(Refusal::Impossible(format!(
            "{whose} bucket names, which includes dropped buckets: {way_out}"
        )))
    }

    /// Checks that a bucket with these properties can work with the latest layout. Returns its
    /// replicas.
    fn check(&self, given: &Properties, layouts: &Layouts) -> Result<Placement, Refusal> {
        let impossible = |why: String| Err(Refusal::Impossible(why));
        if let Some(regions) = &given.regions {
            if regions.len() > REGIONS_MAX {
                return impossible(format!("a bucket can have at most {REGIONS_MAX} regions"));
            }
            let have: Vec<&str> = layouts.newest().regions().collect();
            if let Some(unknown) = regions.iter().find(|r| !have.contains(&r.as_str())) {
                return impossible(format!(
                    "there is no region '{unknown}': this cluster has {}",
                    have.join(", ")
                ));
            }
        }
        let defaults = quorums(given, &self.defaults);
        let set = ReplicaSet::new(defaults.n, given.regions.clone());
        let set = set.map_err(|e| Refusal::Impossible(e.to_string()))?;
        if given.n.is_some() {
            for region in layouts.newest().regions().filter(|r| set.covers(r)) {
                let count = layouts.newest().machines(region);
                if usize::from(set.n) > count {
                    return impossible(format!(
                        "n={} is more than the number of machines in region '{region}', which is \
                         {count}",
                        set.n
                    ));
                }
            }
        }
        let (kind, properties) = (given.kind, rules_of(given.kind).properties());
        if !properties.has_siblings && given.max_siblings.is_some() {
            return impossible(format!(
                "a bucket of kind {kind} has no max_siblings, because it never has siblings"
            ));
        }
        if let Some(ms) = given.ttl_ms {
            ttl::ttl(ms)?;
        }
        if given.group_by.is_some() && Grouping::new(kind.name(), None) == Grouping::Tags {
            return impossible(format!(
                "a bucket of kind {kind} has no group_by: keys with the same tag in braces are \
                 stored together"
            ));
        }
        if let Some(separator) = &given.group_by
            && separator.len() > GROUP_BY_BYTES_MAX
        {
            return impossible(format!(
                "the separator of groups has {} bytes: it may have {GROUP_BY_BYTES_MAX}",
                separator.len()
            ));
        }
        if given.max_siblings == Some(0) {
            return impossible("max_siblings=0 allows no value: it must be at least 1".to_owned());
        }
        // Check only the quorums that were given. The defaults never ask for more replicas than
        // there are.
        let placement = Placement::new(layouts, &set, self.me);
        for replicas in placement.replica_groups() {
            for (name, quorum, may_be_zero) in [
                ("r", given.r, false),
                ("w", given.w, false),
                ("pr", given.pr, true),
                ("pw", given.pw, true),
                ("dw", given.dw, true),
            ] {
                if let Some(quorum) = quorum.filter(|q| *q != Quorum::Local) {
                    QuorumSpec::new(name, quorum, replicas, placement.region(), may_be_zero)?;
                }
            }
        }
        Ok(placement)
    }

    /// The quorums of nodes that must know a change before it is acknowledged. In each region, they
    /// contain so many replicas of each partition that every later quorum includes one of them.
    /// This applies to the replica set before the change and to the one after it.
    ///
    /// A change in the first generation of a bucket deletes no data. So it need not wait for
    /// regions that are away, and buckets can be created during a network partition. A region is
    /// away if no majority of its replicas is in `up`. It hears of the change later. If the bucket
    /// was changed there as well, the greater entry wins.
    ///
    /// If a bucket names its regions, every node must know it. A node outside these regions that
    /// had not heard of the bucket would store its data. This applies to each change of such a
    /// bucket, because it may repeat a change that failed halfway.
    pub(crate) fn quorums_to_inform(
        &self,
        name: &str,
        after: &BucketEntry,
        layouts: &Layouts,
        up: &BTreeSet<NodeId>,
    ) -> Vec<QuorumSpec> {
        let mut kinds = BTreeSet::new();
        let before = self.resolve(name).1.placement.clone();
        let generation = after.generation;
        let given = after.properties.clone().unwrap_or_default();
        let n = given.n.unwrap_or(self.defaults.n);
        let is_restricted = given.regions.is_some();
        let set = ReplicaSet::new(n, given.regions).expect("the set was checked or is the default");
        let after = Placement::new(layouts, &set, self.me);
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
            if generation == 0 {
                awaited.retain(|replica| !is_away(replica.region, replicas));
            }
            match awaited.is_empty() {
                true => needed(Quorum::Each, replicas),
                false => needed(Quorum::Each, &awaited),
            }
        });
        let mut all: Vec<QuorumSpec> = majorities.collect();
        if is_restricted {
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

/// The part of the table's digest that one entry contributes. The digest is the XOR of all parts.
/// So the order of the entries does not matter, and an update costs only as much as it changes.
fn part(entry: &BucketEntry) -> u128 {
    let mut first = [0; 16];
    first.copy_from_slice(&blake3::hash(&entry.encode()).as_bytes()[..16]);
    u128::from_be_bytes(first)
}

/// A proposed change of a bucket.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The bucket's entry after the change.
    pub(crate) entry: BucketEntry,
    /// Whether the bucket must have no keys before the change. The change gives it another replica
    /// set or kind, and so begins a new generation. The old records would be deleted, although the
    /// client did not ask for that.
    pub(crate) must_be_empty: bool,
}

/// The quorums, `n` and `sloppy` of a bucket: the given ones, or else the defaults.
fn quorums(given: &Properties, defaults: &BucketDefaults) -> BucketDefaults {
    BucketDefaults {
        n: given.n.unwrap_or(defaults.n),
        r: given.r.unwrap_or(defaults.r),
        w: given.w.unwrap_or(defaults.w),
        pr: given.pr.unwrap_or(defaults.pr),
        pw: given.pw.unwrap_or(defaults.pw),
        dw: given.dw.unwrap_or(defaults.dw),
        sloppy: given.sloppy.unwrap_or(defaults.sloppy),
    }
}

/// Calls `visit` for every row of the metadata whose key begins with `prefix`. The key is passed
/// without the prefix.
pub(crate) fn rows(
    storage: &dyn Storage,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<(), StorageError> {
    let end = keys::end_of(prefix);
    let mut from = prefix.to_vec();
    loop {
        let page = storage.scan(Family::Meta, &from, end.as_deref(), PAGE)?;
        for (key, row) in &page {
            visit(&key[prefix.len()..], row);
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE => {
                from = last.to_vec();
                from.push(0);
            }
            _ => return Ok(()),
        }
    }
}
