//! Keyspaces, as keyspaces are in Cassandra: which set a new bucket gets, and which changes of a
//! set its buckets allow.
//!
//! The entry of a bucket has the *initial* replication of its set, because that gives the set's id.
//! The layouts have the present one. Users see and give only the present one.

use std::collections::BTreeSet;

use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketEntry, BucketKind, ChangeBlocker, Consistency,
    MissingResource, NamedKeyspace, Principal, Properties, PropertyChanges, Quorum,
    RESERVED_PREFIX, Rejection,
};
use quorate_ring::{Keyspace, Layout, Partition, ReplicationChange, is_user_keyspace_name};

use super::BucketCatalog;
use crate::cluster::layouts::LayoutView;
use crate::kinds::{DATABASE_KIND, is_database_name};

/// The keyspace that a client asks for. What the client has not given may have any value.
struct KeyspaceSelector<'a> {
    name: Option<&'a str>,
    n: Option<u8>,
    /// Sorted and distinct. The inner `None` means all regions.
    regions: Option<Option<Vec<String>>>,
    consistency: Consistency,
}

impl<'a> KeyspaceSelector<'a> {
    fn new(changes: &'a PropertyChanges, consistency: Consistency) -> Self {
        let sorted = |regions: &Vec<String>| Vec::from_iter(BTreeSet::from_iter(regions.clone()));
        KeyspaceSelector {
            name: changes.keyspace.as_deref(),
            n: changes.n,
            regions: changes.regions.as_ref().map(sorted).map(Some),
            consistency,
        }
    }

    /// Whether a set has the wanted replication in a layout.
    fn is_met_by(&self, keyspace: &Keyspace, layout: &Layout) -> bool {
        let present = layout.replication(keyspace);
        keyspace.is_linearizable == self.consistency.is_linearizable()
            && self.n.is_none_or(|n| n == present.n)
            && self.regions.as_ref().is_none_or(|r| *r == present.regions)
    }

    /// Whether a set has it in all live layouts. So no write goes to a region that is leaving.
    fn is_met_always_by(&self, keyspace: &Keyspace, layouts: &LayoutView) -> bool {
        layouts
            .writing()
            .all(|layout| self.is_met_by(keyspace, layout))
    }
}

impl BucketCatalog {
    /// The keyspace of buckets that no client has created.
    pub(crate) fn default_keyspace(&self) -> &Keyspace {
        self.implicit.placement.keyspace()
    }

    /// The name by which operators know a keyspace.
    pub(crate) fn keyspace_name(&self, keyspace: &Keyspace) -> String {
        keyspace.display_name(self.defaults.n)
    }

    /// The keyspaces that have buckets, with `default` and that of the cluster's own bucket.
    pub(crate) fn named_keyspaces(&self) -> Vec<NamedKeyspace> {
        let in_use = self.placements_in_use().chain([&self.own.placement]);
        let named = in_use.map(|placement| NamedKeyspace {
            name: self.keyspace_name(placement.keyspace()),
            keyspace: placement.keyspace().clone(),
        });
        Vec::from_iter(BTreeSet::from_iter(named))
    }

    /// Chooses the keyspace of a new bucket: an existing set with the wanted replication, or
    /// else a new one. What the client has not given is as in the set `default`.
    pub(super) fn choose_keyspace(
        &self,
        action: &BucketAction,
        changes: &PropertyChanges,
        layouts: &LayoutView,
    ) -> Result<Keyspace, Rejection> {
        let mut wanted = KeyspaceSelector::new(changes, changes.consistency.unwrap_or_default());
        let is_linearizable = wanted.consistency.is_linearizable();
        let existing = self.named_keyspaces();
        if let Some(name) = wanted.name {
            let named = existing.iter().filter(|one| one.name == name);
            let keyspaces = Vec::from_iter(named.map(|one| &one.keyspace));
            if !keyspaces.is_empty() && !name.starts_with(RESERVED_PREFIX) {
                return join_named_keyspace(name, &keyspaces, action, wanted, layouts);
            }
            check_new_name(name)?;
        } else if wanted.is_met_always_by(self.default_keyspace(), layouts) {
            return Ok(self.default_keyspace().clone());
        }

        let default = layouts.newest().replication(self.default_keyspace());
        // With named regions, the creation of a linearizable bucket needs all nodes (rule L1).
        let own_region = is_linearizable.then(|| vec![self.own_region(layouts)]);
        let n = *wanted.n.get_or_insert(default.n);
        let regions = wanted.regions.get_or_insert(own_region.or(default.regions));
        let new =
            Keyspace::new(n, regions.clone()).and_then(|keyspace| keyspace.named(wanted.name));
        let mut new = new.map_err(|e| Rejection::InvalidArgument(e.to_string()))?;
        new.is_linearizable = is_linearizable;
        let is_shared = |keyspace: &&Keyspace| {
            keyspace.name == new.name && wanted.is_met_always_by(keyspace, layouts)
        };
        if let Some(shared) = existing.iter().map(|one| &one.keyspace).find(is_shared) {
            return Ok(shared.clone());
        }
        // The set with this initial replication may have been altered since.
        while !wanted.is_met_always_by(&new, layouts) {
            new.salt += 1;
        }
        Ok(new)
    }

    /// Rejects a new name for a keyspace if a credential is limited to some buckets, because
    /// all clients share these names.
    pub(crate) fn check_may_name(&self, keyspace: &str, by: &[Principal]) -> Result<(), Rejection> {
        let is_limited = by.iter().any(Principal::is_limited);
        if !is_limited
            || self
                .named_keyspaces()
                .iter()
                .any(|one| one.name == keyspace)
        {
            return Ok(());
        }
        Err(Rejection::InvalidArgument(format!(
            "cannot create keyspace '{keyspace}': the credential is limited to specific buckets; \
             use an existing keyspace"
        )))
    }

    /// The region of this node. A node that is leaving the cluster gives the oldest remaining one.
    fn own_region(&self, layouts: &LayoutView) -> String {
        let newest = layouts.newest();
        let own = newest.node(self.me).map(|node| &node.region);
        let region = own.or(newest.regions_by_age().first());
        region.cloned().unwrap_or_default()
    }

    /// Rejects a change of an existing bucket that asks for another keyspace or replication.
    pub(super) fn check_same_keyspace(
        &self,
        bucket: &str,
        now: &Properties,
        changes: &PropertyChanges,
        layouts: &LayoutView,
    ) -> Result<(), Rejection> {
        let keyspace = self.resolve(bucket).1.placement.keyspace().clone();
        let (wanted, name) = (
            KeyspaceSelector::new(changes, now.consistency),
            self.keyspace_name(&keyspace),
        );
        if wanted.name.is_some_and(|wanted| wanted != name) {
            return Err(Rejection::Conflict(format!(
                "cannot move bucket '{bucket}' out of keyspace '{name}'; export it and import \
                 it into a new bucket"
            )));
        }
        if layouts
            .writing()
            .any(|one| wanted.is_met_by(&keyspace, one))
        {
            return Ok(());
        }
        Err(Rejection::blocked(
            ChangeBlocker::InheritedReplication(name.clone()),
            format!(
                "replication is configured per keyspace: bucket '{bucket}' belongs to '{name}', \
                 which has {}",
                replication_text(&keyspace, layouts)
            ),
        ))
    }

    /// The error for a creation that would change how the existing keys of a bucket are stored.
    pub(crate) fn not_empty(&self, proposed: &BucketEntry) -> Rejection {
        let name = &proposed.name;
        let facts = format!("bucket '{name}' is not empty");
        if is_database_name(name) {
            return Rejection::Conflict(format!(
                "{facts}: conflicts with a {DATABASE_KIND} database name; use another name"
            ));
        }
        let changes_only_replication = proposed.properties.as_ref().is_some_and(|new| {
            new.kind == BucketKind::default()
                && !new.consistency.is_linearizable()
                && new.group_by.is_none()
                && new.keyspace_name.is_none()
        });
        if changes_only_replication {
            let keyspace = self.keyspace_name(self.default_keyspace());
            let message = format!("{facts} in keyspace '{keyspace}': replication must match");
            return Rejection::blocked(ChangeBlocker::InheritedReplication(keyspace), message);
        }
        Rejection::Conflict(format!(
            "{facts}: cannot change kind, consistency, group_by or keyspace; use another name"
        ))
    }

    /// Checks the alterations of the next layout against the buckets.
    ///
    /// # Errors
    /// A rejection, if a set is unknown, or if a bucket has a quorum that could never be met.
    pub(crate) fn check_alterations(
        &self,
        apply: &ApplyLayoutRequest,
        next: &Layout,
    ) -> Result<(), Rejection> {
        for ReplicationChange { keyspace, .. } in &apply.alterations {
            let (id, name) = (keyspace.id(), self.keyspace_name(keyspace));
            if self.placement(id).is_none() {
                return Err(Rejection::NotFound(MissingResource::Keyspace(name)));
            }
            // Requests cap a default quorum at the number of replicas, so the buckets stay usable.
            if apply.override_buckets {
                continue;
            }
            let replicas = next.primaries(Partition(0), keyspace).len();
            let buckets = self.known.values();
            for known in buckets.filter(|known| known.policy.placement.keyspace_id() == id) {
                let properties = known.entry.current_properties().unwrap_or_default();
                for (property, quorum) in properties.quorums() {
                    if let Some(Quorum::Count(count)) = quorum
                        && usize::from(count) > replicas
                    {
                        return Err(Rejection::blocked(
                            ChangeBlocker::BucketQuorum,
                            format!(
                                "quorum exceeds the new replication factor: bucket '{}' has \
                                 {property}={count}, but keyspace '{name}' would have \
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

/// Checks that a client may create a keyspace with this name.
fn check_new_name(name: &str) -> Result<(), Rejection> {
    if is_user_keyspace_name(name) {
        return Ok(());
    }
    Err(Rejection::InvalidArgument(format!(
        "invalid keyspace name '{name}': the prefixes 'auto-' and '{RESERVED_PREFIX}' are \
         reserved"
    )))
}

/// Chooses among the existing sets with a name. There are several only if they were created at the
/// same time with different properties.
fn join_named_keyspace(
    name: &str,
    keyspaces: &[&Keyspace],
    action: &BucketAction,
    mut wanted: KeyspaceSelector<'_>,
    layouts: &LayoutView,
) -> Result<Keyspace, Rejection> {
    // The set may have been altered since a backup. It must only have gained no region.
    let mut allowed = None;
    if matches!(action, BucketAction::Restore(_)) {
        (wanted.n, allowed) = (None, wanted.regions.take().flatten());
    }
    let is_allowed = |keyspace: &Keyspace, layout: &Layout| {
        let present = layout.replication(keyspace);
        let mut with_copies = layout.regions().filter(|region| present.covers(region));
        (allowed.as_ref()).is_none_or(|all| with_copies.all(|r| all.iter().any(|a| a == r)))
    };
    let fits = |keyspace: &&&Keyspace| {
        wanted.is_met_always_by(keyspace, layouts)
            && layouts.writing().all(|l| is_allowed(keyspace, l))
    };
    if let Some(keyspace) = keyspaces.iter().find(fits) {
        return Ok((*keyspace).clone());
    }
    let why = if keyspaces[0].is_linearizable != wanted.consistency.is_linearizable() {
        let has = if keyspaces[0].is_linearizable {
            Consistency::Linearizable
        } else {
            Consistency::Eventual
        };
        format!("has consistency={has}; use the same consistency")
    } else if wanted.is_met_by(keyspaces[0], layouts.newest())
        && is_allowed(keyspaces[0], layouts.newest())
    {
        "is being altered; retry when the layout change is complete".to_owned()
    } else {
        let has = replication_text(keyspaces[0], layouts);
        format!("has {has}; omit n and regions")
    };
    Err(Rejection::Conflict(format!(
        "keyspace conflict: '{name}' {why}"
    )))
}

/// The replication of a set in the latest layout, such as `n=3 in eu, us`.
fn replication_text(keyspace: &Keyspace, layouts: &LayoutView) -> String {
    let present = layouts.newest().replication(keyspace);
    let regions = present.regions.map(|regions| regions.join(", "));
    let regions = regions.as_deref().unwrap_or("all regions");
    format!("n={} in {regions}", present.n)
}
