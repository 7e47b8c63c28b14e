//! Replica sets, as keyspaces are in Cassandra: which set a new bucket gets, and which changes of a
//! set its buckets allow.
//!
//! The entry of a bucket has the *initial* replication of its set, because that gives the set's id.
//! The layouts have the present one. Users see and give only the present one.

use std::collections::BTreeSet;

use quorate_protocol::{
    ApplyLayout, BucketAction, BucketEntry, BucketKind, ChangeBlocker, Consistency,
    MissingResource, NamedSet, Principal, Properties, PropertyChanges, Quorum, RESERVED_PREFIX,
    Refusal,
};
use quorate_ring::{Alteration, Layout, Partition, ReplicaSet, is_given_set_name};

use super::Buckets;
use crate::cluster::layouts::Layouts;
use crate::kinds::is_database_name;

/// The replica set that a client asks for. What the client has not given may have any value.
struct WantedSet<'a> {
    name: Option<&'a str>,
    n: Option<u8>,
    /// Sorted and distinct. The inner `None` means all regions.
    regions: Option<Option<Vec<String>>>,
    consistency: Consistency,
}

impl<'a> WantedSet<'a> {
    fn new(changes: &'a PropertyChanges, consistency: Consistency) -> Self {
        let sorted = |regions: &Vec<String>| Vec::from_iter(BTreeSet::from_iter(regions.clone()));
        WantedSet {
            name: changes.replica_set.as_deref(),
            n: changes.n,
            regions: changes.regions.as_ref().map(sorted).map(Some),
            consistency,
        }
    }

    /// Whether a set has the wanted replication in a layout.
    fn is_met_by(&self, set: &ReplicaSet, layout: &Layout) -> bool {
        let present = layout.replication(set);
        set.is_linearizable == self.consistency.is_linearizable()
            && self.n.is_none_or(|n| n == present.n)
            && self.regions.as_ref().is_none_or(|r| *r == present.regions)
    }

    /// Whether a set has it in all live layouts. So no write goes to a region that is leaving.
    fn is_met_always_by(&self, set: &ReplicaSet, layouts: &Layouts) -> bool {
        layouts.writing().all(|layout| self.is_met_by(set, layout))
    }
}

impl Buckets {
    /// The replica set of buckets that no client has created.
    pub(crate) fn default_set(&self) -> &ReplicaSet {
        self.implicit.placement.replica_set()
    }

    /// The name by which operators know a replica set.
    pub(crate) fn set_name(&self, set: &ReplicaSet) -> String {
        set.display_name(self.defaults.n)
    }

    /// The replica sets that have buckets, with `default` and that of the cluster's own bucket.
    pub(crate) fn named_sets(&self) -> Vec<NamedSet> {
        let in_use = self.placements_in_use().chain([&self.own.placement]);
        let named = in_use.map(|placement| NamedSet {
            name: self.set_name(placement.replica_set()),
            set: placement.replica_set().clone(),
        });
        Vec::from_iter(BTreeSet::from_iter(named))
    }

    /// Chooses the replica set of a new bucket: an existing set with the wanted replication, or
    /// else a new one. What the client has not given is as in the set `default`.
    pub(super) fn choose_set(
        &self,
        action: &BucketAction,
        changes: &PropertyChanges,
        layouts: &Layouts,
    ) -> Result<ReplicaSet, Refusal> {
        let mut wanted = WantedSet::new(changes, changes.consistency.unwrap_or_default());
        let is_linearizable = wanted.consistency.is_linearizable();
        let existing = self.named_sets();
        if let Some(name) = wanted.name {
            let named = existing.iter().filter(|one| one.name == name);
            let sets = Vec::from_iter(named.map(|one| &one.set));
            if !sets.is_empty() && !name.starts_with(RESERVED_PREFIX) {
                return join_named_set(name, &sets, action, wanted, layouts);
            }
            check_new_name(name)?;
        } else if wanted.is_met_always_by(self.default_set(), layouts) {
            return Ok(self.default_set().clone());
        }

        let default = layouts.newest().replication(self.default_set());
        // With named regions, the creation of a linearizable bucket needs all nodes (rule L1).
        let own_region = is_linearizable.then(|| vec![self.own_region(layouts)]);
        let n = *wanted.n.get_or_insert(default.n);
        let regions = wanted.regions.get_or_insert(own_region.or(default.regions));
        let new = ReplicaSet::new(n, regions.clone()).and_then(|set| set.named(wanted.name));
        let mut new = new.map_err(|e| Refusal::Impossible(e.to_string()))?;
        new.is_linearizable = is_linearizable;
        let is_shared =
            |set: &&ReplicaSet| set.name == new.name && wanted.is_met_always_by(set, layouts);
        if let Some(shared) = existing.iter().map(|one| &one.set).find(is_shared) {
            return Ok(shared.clone());
        }
        // The set with this initial replication may have been altered since.
        while !wanted.is_met_always_by(&new, layouts) {
            new.salt += 1;
        }
        Ok(new)
    }

    /// Rejects a new name for a replica set if a credential is limited to some buckets, because
    /// all clients share these names.
    pub(crate) fn check_may_name(&self, set: &str, by: &[Principal]) -> Result<(), Refusal> {
        let is_limited = by.iter().any(Principal::is_limited);
        if !is_limited || self.named_sets().iter().any(|one| one.name == set) {
            return Ok(());
        }
        Err(Refusal::Impossible(format!(
            "cannot create replica set '{set}': the credential is limited to specific buckets; use \
             an existing replica set"
        )))
    }

    /// The region of this node. A node that is leaving the cluster gives the oldest remaining one.
    fn own_region(&self, layouts: &Layouts) -> String {
        let newest = layouts.newest();
        let own = newest.node(self.me).map(|node| &node.region);
        let region = own.or(newest.regions_by_age().first());
        region.cloned().unwrap_or_default()
    }

    /// Refuses a change of an existing bucket that asks for another replica set or replication.
    pub(super) fn check_same_set(
        &self,
        bucket: &str,
        now: &Properties,
        changes: &PropertyChanges,
        layouts: &Layouts,
    ) -> Result<(), Refusal> {
        let set = self.resolve(bucket).1.placement.replica_set().clone();
        let (wanted, name) = (
            WantedSet::new(changes, now.consistency),
            self.set_name(&set),
        );
        if wanted.name.is_some_and(|wanted| wanted != name) {
            return Err(Refusal::Conflict(format!(
                "cannot move bucket '{bucket}' out of replica set '{name}'; export it and import \
                 it into a new bucket"
            )));
        }
        if layouts.writing().any(|one| wanted.is_met_by(&set, one)) {
            return Ok(());
        }
        Err(Refusal::blocked(
            ChangeBlocker::InheritedReplication(name.clone()),
            format!(
                "replication is configured per replica set: bucket '{bucket}' belongs to '{name}', \
                 which has {}",
                replication_text(&set, layouts)
            ),
        ))
    }

    /// The error for a creation that would change how the existing keys of a bucket are stored.
    pub(crate) fn not_empty(&self, proposed: &BucketEntry) -> Refusal {
        let name = &proposed.name;
        let facts = format!("bucket '{name}' already has keys");
        if is_database_name(name) {
            return Refusal::Conflict(format!(
                "{facts}: it cannot be created under a Redis database name; use another name"
            ));
        }
        let changes_only_replication = proposed.properties.as_ref().is_some_and(|new| {
            new.kind == BucketKind::default()
                && !new.consistency.is_linearizable()
                && new.group_by.is_none()
                && new.set_name.is_none()
        });
        if changes_only_replication {
            let set = self.set_name(self.default_set());
            let message = format!("{facts}: they use the replication of replica set '{set}'");
            return Refusal::blocked(ChangeBlocker::InheritedReplication(set), message);
        }
        Refusal::Conflict(format!(
            "{facts}: its kind, consistency, group_by and replica set cannot be changed; use \
             another name"
        ))
    }

    /// Checks the alterations of the next layout against the buckets.
    ///
    /// # Errors
    /// A refusal, if a set is unknown, or if a bucket has a quorum that could never be met.
    pub(crate) fn check_alterations(
        &self,
        apply: &ApplyLayout,
        next: &Layout,
    ) -> Result<(), Refusal> {
        for Alteration { set, .. } in &apply.alterations {
            let (id, name) = (set.id(), self.set_name(set));
            if self.placement(id).is_none() {
                return Err(Refusal::NotFound(MissingResource::ReplicaSet(name)));
            }
            // Requests cap a default quorum at the number of replicas, so the buckets stay usable.
            if apply.override_buckets {
                continue;
            }
            let replicas = next.primaries(Partition(0), set).len();
            let buckets = self.known.values();
            for known in buckets.filter(|known| known.policy.placement.set() == id) {
                let quorums = known.entry.properties.iter().flat_map(Properties::quorums);
                for (property, quorum) in quorums {
                    if let Some(Quorum::Count(count)) = quorum
                        && usize::from(count) > replicas
                    {
                        return Err(Refusal::blocked(
                            ChangeBlocker::BucketQuorum,
                            format!(
                                "quorum exceeds the new replication factor: bucket '{}' has \
                                 {property}={count}, but replica set '{name}' would have \
                                 {replicas} replicas",
                                known.entry.name
                            ),
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Checks that a client may create a replica set with this name.
fn check_new_name(name: &str) -> Result<(), Refusal> {
    if is_given_set_name(name) {
        return Ok(());
    }
    Err(Refusal::Impossible(format!(
        "invalid replica set name '{name}': the prefixes 'auto-' and '{RESERVED_PREFIX}' are \
         reserved"
    )))
}

/// Chooses among the existing sets with a name. There are several only if they were created at the
/// same time with different properties.
fn join_named_set(
    name: &str,
    sets: &[&ReplicaSet],
    action: &BucketAction,
    mut wanted: WantedSet<'_>,
    layouts: &Layouts,
) -> Result<ReplicaSet, Refusal> {
    // The set may have been altered since a backup. It must only have gained no region.
    let mut allowed = None;
    if matches!(action, BucketAction::Restore(_)) {
        (wanted.n, allowed) = (None, wanted.regions.take().flatten());
    }
    let is_allowed = |set: &ReplicaSet, layout: &Layout| {
        let present = layout.replication(set);
        let mut with_copies = layout.regions().filter(|region| present.covers(region));
        (allowed.as_ref()).is_none_or(|all| with_copies.all(|r| all.iter().any(|a| a == r)))
    };
    let fits = |set: &&&ReplicaSet| {
        wanted.is_met_always_by(set, layouts) && layouts.writing().all(|l| is_allowed(set, l))
    };
    if let Some(set) = sets.iter().find(fits) {
        return Ok((*set).clone());
    }
    let why = if sets[0].is_linearizable != wanted.consistency.is_linearizable() {
        let has = if sets[0].is_linearizable {
            Consistency::Linearizable
        } else {
            Consistency::Eventual
        };
        format!("has consistency={has}; use the same consistency")
    } else if wanted.is_met_by(sets[0], layouts.newest()) && is_allowed(sets[0], layouts.newest()) {
        "is being altered; retry when the layout change is complete".to_owned()
    } else {
        let has = replication_text(sets[0], layouts);
        format!("has {has}; omit n and regions")
    };
    Err(Refusal::Conflict(format!(
        "replica set conflict: '{name}' {why}"
    )))
}

/// The replication of a set in the latest layout, such as `n=3 in eu, us`.
fn replication_text(set: &ReplicaSet, layouts: &Layouts) -> String {
    let present = layouts.newest().replication(set);
    let regions = present.regions.map(|regions| regions.join(", "));
    let regions = regions.as_deref().unwrap_or("all regions");
    format!("n={} in {regions}", present.n)
}
