//! Keyspaces, as in Cassandra: assigns new buckets to a keyspace, and validates replication changes
//! against the existing buckets.
//!
//! A bucket's entry stores the *initial* replication of its keyspace, which determines the keyspace
//! id. The layouts store the current replication, the only one that users see and specify.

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

/// The keyspace properties that a client requests. An unspecified property matches any value.
struct KeyspaceSelector<'a> {
    name: Option<&'a str>,
    n: Option<u8>,
    /// The requested regions, sorted and distinct. The inner `None` means all regions.
    regions: Option<Option<Vec<String>>>,
    consistency: Consistency,
}

impl<'a> KeyspaceSelector<'a> {
    fn new(changes: &'a PropertyChanges, consistency: Consistency) -> Self {
        KeyspaceSelector {
            name: changes.keyspace.as_deref(),
            n: changes.n,
            regions: changes.regions.as_ref().map(|regions| {
                let distinct: BTreeSet<String> = regions.iter().cloned().collect();
                Some(distinct.into_iter().collect())
            }),
            consistency,
        }
    }

    /// Whether `keyspace` has the requested replication in `layout`.
    fn matches(&self, keyspace: &Keyspace, layout: &Layout) -> bool {
        let replication = layout.replication(keyspace);
        keyspace.is_linearizable == self.consistency.is_linearizable()
            && self.n.is_none_or(|n| n == replication.n)
            && self
                .regions
                .as_ref()
                .is_none_or(|r| *r == replication.regions)
    }

    /// Whether `keyspace` matches in all live layouts, so that no write goes to a departing region.
    fn matches_in_all_layouts(&self, keyspace: &Keyspace, layouts: &LayoutView) -> bool {
        layouts
            .live_layouts()
            .all(|layout| self.matches(keyspace, layout))
    }
}

impl BucketCatalog {
    /// The keyspace of implicitly created buckets.
    pub(crate) fn default_keyspace(&self) -> &Keyspace {
        self.implicit.placement.keyspace()
    }

    /// Returns the operator-facing name of a keyspace.
    pub(crate) fn keyspace_name(&self, keyspace: &Keyspace) -> String {
        keyspace.display_name(self.defaults.n)
    }

    /// Returns the keyspaces that have buckets, plus `default` and the cluster bucket's keyspace.
    pub(crate) fn named_keyspaces(&self) -> Vec<NamedKeyspace> {
        let in_use = self.placements_in_use().chain([&self.own.placement]);
        let named: BTreeSet<_> = in_use
            .map(|placement| NamedKeyspace {
                name: self.keyspace_name(placement.keyspace()),
                keyspace: placement.keyspace().clone(),
            })
            .collect();
        named.into_iter().collect()
    }

    /// Chooses the keyspace for a new bucket: an existing one with the requested replication, or
    /// else a new one. Unspecified properties are taken from the `default` keyspace.
    pub(super) fn choose_keyspace(
        &self,
        action: &BucketAction,
        changes: &PropertyChanges,
        layouts: &LayoutView,
    ) -> Result<Keyspace, Rejection> {
        let mut selector = KeyspaceSelector::new(changes, changes.consistency.unwrap_or_default());
        let is_linearizable = selector.consistency.is_linearizable();
        let existing = self.named_keyspaces();
        if let Some(name) = selector.name {
            let keyspaces: Vec<_> = existing
                .iter()
                .filter(|named| named.name == name)
                .map(|named| &named.keyspace)
                .collect();
            if !keyspaces.is_empty() && !name.starts_with(RESERVED_PREFIX) {
                return join_named_keyspace(name, &keyspaces, action, selector, layouts);
            }
            check_new_name(name)?;
        } else if selector.matches_in_all_layouts(self.default_keyspace(), layouts) {
            return Ok(self.default_keyspace().clone());
        }

        let default = layouts.newest().replication(self.default_keyspace());
        // A linearizable bucket defaults to this node's region. Because this is a named region,
        // creating the bucket requires all nodes (rule L1).
        let own_region = is_linearizable.then(|| vec![self.own_region(layouts)]);
        let n = *selector.n.get_or_insert(default.n);
        let regions = selector
            .regions
            .get_or_insert(own_region.or(default.regions));
        let mut new = Keyspace::new(n, regions.clone())
            .and_then(|keyspace| keyspace.named(selector.name))
            .map_err(|e| Rejection::InvalidArgument(e.to_string()))?;
        new.is_linearizable = is_linearizable;
        let shared = existing
            .iter()
            .map(|named| &named.keyspace)
            .find(|keyspace| {
                keyspace.name == new.name && selector.matches_in_all_layouts(keyspace, layouts)
            });
        if let Some(shared) = shared {
            return Ok(shared.clone());
        }
        // A keyspace with this initial replication may already exist and have been altered since.
        // Increment the salt until it identifies a keyspace with the requested replication.
        while !selector.matches_in_all_layouts(&new, layouts) {
            new.salt += 1;
        }
        Ok(new)
    }

    /// Rejects a new keyspace name if any credential is limited to specific buckets, because all
    /// clients share the keyspace names.
    pub(crate) fn check_may_create_keyspace(
        &self,
        keyspace: &str,
        principals: &[Principal],
    ) -> Result<(), Rejection> {
        let is_limited = principals.iter().any(Principal::is_limited);
        if !is_limited
            || self
                .named_keyspaces()
                .iter()
                .any(|named| named.name == keyspace)
        {
            return Ok(());
        }
        Err(Rejection::InvalidArgument(format!(
            "cannot create keyspace '{keyspace}': the credential is limited to specific buckets; \
             use an existing keyspace"
        )))
    }

    /// Returns this node's region, or the oldest remaining region if the node is leaving the
    /// cluster.
    fn own_region(&self, layouts: &LayoutView) -> String {
        let newest = layouts.newest();
        let own = newest.node(self.me).map(|node| &node.region);
        let region = own.or(newest.regions_by_age().first());
        region.cloned().unwrap_or_default()
    }

    /// Rejects a bucket update that requests a different keyspace or replication.
    pub(super) fn check_same_keyspace(
        &self,
        bucket: &str,
        current: &Properties,
        changes: &PropertyChanges,
        layouts: &LayoutView,
    ) -> Result<(), Rejection> {
        let keyspace = self.resolve(bucket).1.placement.keyspace().clone();
        let selector = KeyspaceSelector::new(changes, current.consistency);
        let name = self.keyspace_name(&keyspace);
        if selector.name.is_some_and(|requested| requested != name) {
            return Err(Rejection::Conflict(format!(
                "cannot move bucket '{bucket}' out of keyspace '{name}'; export it and import \
                 it into a new bucket"
            )));
        }
        if layouts
            .live_layouts()
            .any(|layout| selector.matches(&keyspace, layout))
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

    /// Builds the error for a bucket creation that would change how existing keys are stored.
    pub(crate) fn not_empty_error(&self, proposed: &BucketEntry) -> Rejection {
        let name = &proposed.name;
        let facts = format!("bucket '{name}' is not empty");
        if proposed.is_closed() {
            return Rejection::Conflict(format!("{facts}; restore it under another name"));
        }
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

    /// Validates the next layout's replication changes against the existing buckets.
    ///
    /// # Errors
    /// Fails if a keyspace is unknown, or if a bucket's quorum could never be met.
    pub(crate) fn check_alterations(
        &self,
        apply: &ApplyLayoutRequest,
        next: &Layout,
    ) -> Result<(), Rejection> {
        for ReplicationChange { keyspace, .. } in &apply.alterations {
            let id = keyspace.id();
            let name = self.keyspace_name(keyspace);
            if self.placement(id).is_none() {
                return Err(Rejection::NotFound(MissingResource::Keyspace(name)));
            }
            // An override skips the quorum check. The buckets remain usable, because requests cap a
            // bucket's default quorum at the number of replicas.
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

/// Chooses among the existing keyspaces called `name`. There are several only if they were created
/// concurrently with different properties.
fn join_named_keyspace(
    name: &str,
    keyspaces: &[&Keyspace],
    action: &BucketAction,
    mut selector: KeyspaceSelector<'_>,
    layouts: &LayoutView,
) -> Result<Keyspace, Rejection> {
    // A restore accepts a keyspace whose replication has changed since the backup, unless the
    // keyspace has gained a region.
    let mut allowed_regions = None;
    if action.recreates_bucket() {
        selector.n = None;
        allowed_regions = selector.regions.take().flatten();
    }
    let uses_allowed_regions = |keyspace: &Keyspace, layout: &Layout| {
        let Some(allowed) = &allowed_regions else {
            return true;
        };
        let replication = layout.replication(keyspace);
        layout
            .regions()
            .filter(|region| replication.covers(region))
            .all(|region| allowed.iter().any(|name| name == region))
    };
    let matching = keyspaces.iter().find(|keyspace| {
        selector.matches_in_all_layouts(keyspace, layouts)
            && layouts
                .live_layouts()
                .all(|layout| uses_allowed_regions(keyspace, layout))
    });
    if let Some(keyspace) = matching {
        return Ok((*keyspace).clone());
    }
    let reason = if keyspaces[0].is_linearizable != selector.consistency.is_linearizable() {
        let actual = if keyspaces[0].is_linearizable {
            Consistency::Linearizable
        } else {
            Consistency::Eventual
        };
        format!("has consistency={actual}; use the same consistency")
    } else if selector.matches(keyspaces[0], layouts.newest())
        && uses_allowed_regions(keyspaces[0], layouts.newest())
    {
        "is being altered; retry when the layout change is complete".to_owned()
    } else {
        let actual = replication_text(keyspaces[0], layouts);
        format!("has {actual}; omit n and regions")
    };
    Err(Rejection::Conflict(format!(
        "keyspace conflict: '{name}' {reason}"
    )))
}

/// Formats a keyspace's replication in the newest layout, such as `n=3 in eu, us`.
fn replication_text(keyspace: &Keyspace, layouts: &LayoutView) -> String {
    let replication = layouts.newest().replication(keyspace);
    let regions = match &replication.regions {
        Some(regions) => regions.join(", "),
        None => "all regions".to_owned(),
    };
    format!("n={} in {regions}", replication.n)
}
