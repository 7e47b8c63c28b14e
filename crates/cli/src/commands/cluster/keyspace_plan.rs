//! The effects of a layout change on keyspaces and their buckets.

use quorate_protocol::{
    BucketDescription, ClusterStatus, NamedKeyspace, NodeLayoutStatus, Quorum, escape, shell_word,
};
use quorate_report::{KeyspaceDiff, Warning, WarningCode, group_in_order};
use quorate_ring::{DEFAULT_KEYSPACE_NAME, Keyspace, Layout, Partition, ReplicationChange};
use serde::Serialize;

use crate::commands::keyspace::description::{KeyspaceDescription, RegionReplicaCounts};
use crate::output::human_bytes;

/// The change from the latest layout to the next one.
pub(super) struct LayoutTransition<'a> {
    pub(super) known: &'a NodeLayoutStatus,
    pub(super) next: &'a Layout,
    pub(super) alterations: &'a [ReplicationChange],
    pub(super) status: &'a ClusterStatus,
}

/// The effect of a layout change on one keyspace.
#[derive(Debug, Serialize)]
pub(super) struct KeyspacePlan {
    before: KeyspaceDescription,
    after: KeyspaceDescription,
    bytes_copied: u64,
    bytes_freed: u64,
    /// Whether a region gets more replicas than it has in the oldest live layout. Reverting a
    /// change in progress adds none.
    #[serde(skip)]
    adds_replicas: bool,
    /// Data residency warnings: the regions that receive or purge this keyspace's data.
    #[serde(skip)]
    residency: Vec<Warning>,
    /// All other warnings about this keyspace.
    #[serde(skip)]
    warnings: Vec<Warning>,
}

impl LayoutTransition<'_> {
    /// Returns the keyspaces that are altered, or that gain or lose a region.
    pub(super) fn changed_keyspaces(&self) -> Vec<&NamedKeyspace> {
        self.known
            .keyspaces
            .iter()
            .filter(|named| {
                !named.keyspace.is_system_keyspace() && self.is_changed(&named.keyspace)
            })
            .collect()
    }

    fn is_changed(&self, keyspace: &Keyspace) -> bool {
        let before = replica_counts(keyspace, self.known.live.newest());
        let after = replica_counts(keyspace, self.next);
        self.is_altered(keyspace) || before.regions() != after.regions()
    }

    fn is_altered(&self, keyspace: &Keyspace) -> bool {
        self.alterations
            .iter()
            .any(|change| change.keyspace == *keyspace)
    }

    /// Computes the effect on one keyspace. `buckets` lists all buckets in the cluster.
    pub(super) fn plan(
        &self,
        named: &NamedKeyspace,
        buckets: &[BucketDescription],
    ) -> KeyspacePlan {
        let moves = KeyspaceDiff::new(&named.keyspace, &self.known.live, self.next, self.status);
        let stored = replica_counts(&named.keyspace, &self.known.live.current).0;
        let wanted = replica_counts(&named.keyspace, self.next).0;
        let mut plan = KeyspacePlan {
            before: KeyspaceDescription::new(named, self.known.live.newest(), buckets),
            after: KeyspaceDescription::new(named, self.next, buckets),
            bytes_copied: moves.bytes_copied(),
            bytes_freed: moves.bytes_freed(),
            adds_replicas: wanted
                .iter()
                .any(|(region, count)| stored.get(region) < Some(count)),
            residency: Vec::new(),
            warnings: Vec::new(),
        };
        plan.residency = [
            plan.added_region_warnings(self.next, &moves),
            plan.removed_region_warnings(self.next),
        ]
        .concat();
        let mut warnings = Vec::new();
        if self.is_altered(&named.keyspace)
            && let Some(reason) = describe_impossible_quorum(&named.keyspace, self.next, buckets)
        {
            warnings.push(Warning::new(
                WarningCode::QuorumExceedsReplicas,
                format!("Quorum exceeds the replica count: {reason}."),
            ));
        }
        warnings.extend(
            buckets
                .iter()
                .filter_map(|bucket| plan.lost_overlap_warning(bucket)),
        );
        warnings.extend(plan.single_replica_warning());
        warnings.extend(plan.home_change_warning());
        warnings.extend(plan.required_region_warning());
        warnings.extend(plan.joint_quorum_warning(self.next));
        plan.warnings = warnings;
        plan
    }
}

fn replica_counts(keyspace: &Keyspace, layout: &Layout) -> RegionReplicaCounts {
    RegionReplicaCounts::new(&layout.replication(keyspace), layout)
}

impl KeyspacePlan {
    /// The names of the keyspace's buckets.
    pub(super) fn buckets(&self) -> &[String] {
        &self.after.buckets
    }

    /// Returns three output lines: the replication change, the buckets, and the data volume.
    pub(super) fn lines(&self) -> [String; 3] {
        [
            format!(
                "Keyspace {}: {} -> {}",
                self.after.name,
                self.before.replication_text(),
                self.after.replication_text()
            ),
            format!("    buckets: {}", self.buckets_text()),
            format!(
                "    about {} to copy, and {} to free",
                human_bytes(self.bytes_copied),
                human_bytes(self.bytes_freed)
            ),
        ]
    }

    fn buckets_text(&self) -> String {
        let names = self.after.buckets.join(", ");
        if self.after.name != DEFAULT_KEYSPACE_NAME {
            names
        } else if names.is_empty() {
            "all implicitly created buckets".to_owned()
        } else {
            format!("{names}, and all implicitly created buckets")
        }
    }

    /// Warns if a bucket's read and write quorums overlap now, but will not after the change.
    fn lost_overlap_warning(&self, bucket: &BucketDescription) -> Option<Warning> {
        let (r, w): (Quorum, Quorum) = (bucket.r.parse().ok()?, bucket.w.parse().ok()?);
        let before = &self.before.replicas;
        let after = &self.after.replicas;
        // Skip a keyspace without replicas, because `find_buckets_losing_last_region` reports it.
        let is_lost =
            after.total() > 0 && quorums_overlap(r, w, before) && !quorums_overlap(r, w, after);
        // Skip local quorums, because `effects_on_clients` reports them once per keyspace.
        let is_local = matches!((r, w), (Quorum::Local, Quorum::Local));
        let remedy = if self.after.replicas.regions().len() > 1 {
            Quorum::Majority
        } else {
            Quorum::Local
        };
        (bucket.keyspace_id == self.after.id && is_lost && !is_local).then(|| {
            Warning::new(
                WarningCode::QuorumOverlapLost,
                format!(
                    "Quorums will no longer overlap in bucket '{name}': r={r}, w={w}, {} replicas. \
                     Reads may miss acknowledged writes. Run `quorate bucket update {word} --r \
                     {remedy} --w {remedy}`.",
                    self.after.replicas.total(),
                    name = escape(&bucket.name),
                    word = shell_word(&bucket.name)
                ),
            )
        })
    }

    /// Warns if the keyspace is reduced to a single replica.
    fn single_replica_warning(&self) -> Option<Warning> {
        let locks = if self.after.consistency.is_linearizable() {
            " and may grant a lock twice"
        } else {
            ""
        };
        (self.before.replicas.total() > 1 && self.after.replicas.total() == 1).then(|| {
            Warning::new(
                WarningCode::SingleReplica,
                format!(
                    "Keyspace {} will have a single replica: one disk failure loses \
                     data{locks}.",
                    self.after.name
                ),
            )
        })
    }

    /// Returns a warning for each added region, describing the data that is copied to it.
    fn added_region_warnings(&self, next: &Layout, moves: &KeyspaceDiff) -> Vec<Warning> {
        let name = &self.after.name;
        let mut warnings = Vec::new();
        let before = self.before.replicas.regions();
        let after = self.after.replicas.regions();
        for region in after.iter().filter(|region| !before.contains(region)) {
            let nodes = next.nodes().iter().filter(|node| node.region == *region);
            let bytes: u64 = nodes.map(|node| moves.bytes_gained_by(node.id)).sum();
            let mut message = format!(
                "Keyspace {name} will be copied to region {region}: about {} (buckets: {}).",
                human_bytes(bytes),
                self.buckets_text()
            );
            let mut others = after.clone();
            others.retain(|other| other != region);
            // Suggest excluding the region only if the operator did not request it explicitly.
            if self.before.replication.covers(region) && !others.is_empty() {
                message += &format!(
                    " To exclude this region, run `quorate keyspace alter {} --regions {}`.",
                    shell_word(name),
                    shell_word(&others.join(","))
                );
            }
            warnings.push(Warning::new(WarningCode::ReplicationRegionAdded, message));
        }
        warnings
    }

    /// Describes how an added region affects clients. Each message completes "In keyspace NAME,
    /// ...".
    fn effects_on_clients(&self) -> Vec<(WarningCode, String)> {
        let before = self.before.replicas.regions();
        let after = self.after.replicas.regions();
        if after.len() < 2 || after.iter().all(|region| before.contains(region)) {
            return Vec::new();
        }
        let quorum = format!(
            "quorum will require {} replicas across regions {}.",
            self.after.replicas.quorum_text(),
            after.join(", ")
        );
        let mut effects = vec![(WarningCode::CrossRegionQuorum, quorum)];
        if !self.after.consistency.is_linearizable() {
            let reads = "local_quorum reads may miss recent writes from other regions. Write with \
                         each_quorum, or read and write with quorum.";
            let locks = "Redis locks and INCR will be atomic only within a region.";
            effects.push((WarningCode::StaleLocalReads, reads.to_owned()));
            effects.push((WarningCode::RegionalAtomicity, locks.to_owned()));
        }
        effects
    }

    /// Returns a warning for each region that is removed from the keyspace but remains in the
    /// cluster.
    fn removed_region_warnings(&self, next: &Layout) -> Vec<Warning> {
        let mut regions = self.before.replicas.regions();
        regions.retain(|r| next.machines(r) > 0 && !self.after.replication.covers(r));
        let name = &self.after.name;
        let mut warnings = Vec::new();
        for region in regions {
            warnings.push(Warning::new(
                WarningCode::ReplicationRegionRemoved,
                format!(
                    "Region {region} will be removed from keyspace {name}, and its replicas \
                     purged."
                ),
            ));
        }
        warnings
    }

    fn home_change_warning(&self) -> Option<Warning> {
        let from = self.before.replication.home.as_ref()?;
        let to = self.after.replication.home.as_ref()?;
        (from != to).then(|| {
            Warning::new(
                WarningCode::HomeRegionChanged,
                format!(
                    "The home region of keyspace {} will change from {from} to {to}; \
                     conditional writes will be coordinated there.",
                    self.after.name
                ),
            )
        })
    }

    /// Warns if a multi-region linearizable keyspace cannot tolerate the loss of some region.
    fn required_region_warning(&self) -> Option<Warning> {
        let name = &self.after.name;
        let text = self.after.replicas.needed_regions_text()?;
        let is_linearizable = self.after.consistency.is_linearizable();
        is_linearizable.then(|| {
            Warning::new(
                WarningCode::RegionRequired,
                format!("Linearizable keyspace {name} will be unavailable {text}."),
            )
        })
    }

    /// Warns if the keyspace keeps none of its regions, so that joint quorums span the old and new
    /// ones.
    fn joint_quorum_warning(&self, next: &Layout) -> Option<Warning> {
        let before = self.before.replicas.regions();
        let after = self.after.replicas.regions();
        // Skip the warning if all old regions leave the cluster, because their nodes may be dead.
        let moves = before.iter().any(|region| next.machines(region) > 0) && !after.is_empty();
        (moves && before.iter().all(|region| !after.contains(region))).then(|| {
            Warning::new(
                WarningCode::JointQuorums,
                format!(
                    "Writes to keyspace {} require quorums in both the old regions ({}) and the \
                     new regions ({}) until the change completes.",
                    self.after.name,
                    before.join(","),
                    after.join(",")
                ),
            )
        })
    }
}

/// Returns the warnings for all keyspaces, with data residency warnings first. Keyspaces with the
/// same effect on clients share one warning.
pub(super) fn keyspace_warnings(plans: &[KeyspacePlan]) -> Vec<Warning> {
    let mut warnings: Vec<_> = plans
        .iter()
        .flat_map(|plan| plan.residency.clone())
        .collect();
    warnings.extend(plans.iter().flat_map(|plan| plan.warnings.clone()));
    let mut effects = Vec::new();
    for plan in plans {
        for effect in plan.effects_on_clients() {
            effects.push((plan.after.name.clone(), effect));
        }
    }
    for group in group_in_order(&effects, |(_, effect)| effect.clone()) {
        let names: Vec<_> = group.iter().map(|(name, _)| name.clone()).collect();
        let (code, text) = &group[0].1;
        let message = format!("In {}, {text}", keyspaces_text(&names));
        warnings.push(Warning::new(*code, message));
    }
    warnings
}

/// If the change adds replicas, returns the warnings about lost quorum overlap and insufficient
/// disk space. `apply` fails on each of these unless its `--accept-*` flag is set.
pub(super) fn replication_risks(plans: &[KeyspacePlan], disk_warnings: &[Warning]) -> Vec<Warning> {
    let growing: Vec<_> = plans.iter().filter(|plan| plan.adds_replicas).collect();
    if growing.is_empty() {
        return Vec::new();
    }
    let warnings = growing.iter().flat_map(|plan| &plan.warnings);
    let overlaps = warnings.filter(|warning| warning.code == WarningCode::QuorumOverlapLost);
    overlaps.chain(disk_warnings).cloned().collect()
}

/// Formats keyspace names for a sentence: `keyspace a`, or `keyspaces a, b and c`.
pub(super) fn keyspaces_text(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => {
            format!("keyspaces {} and {last}", others.join(", "))
        }
        _ => format!("keyspace {}", names.concat()),
    }
}

/// Returns whether every read quorum intersects every write quorum.
fn quorums_overlap(r: Quorum, w: Quorum, counts: &RegionReplicaCounts) -> bool {
    let replicas: Vec<usize> = counts.0.values().copied().collect();
    r.overlaps(w, &replicas)
}

/// Describes the first numeric bucket quorum that exceeds the keyspace's replica count in `next`.
/// Nodes reject such a replication change. The result is a sentence fragment.
pub(super) fn describe_impossible_quorum(
    keyspace: &Keyspace,
    next: &Layout,
    buckets: &[BucketDescription],
) -> Option<String> {
    let id = keyspace.id();
    let replicas = next.primaries(Partition(0), keyspace).len();
    for bucket in buckets.iter().filter(|bucket| bucket.keyspace_id == id) {
        for (property, text) in bucket.properties() {
            if ["r", "w", "pr", "pw", "dw"].contains(&property)
                && text.parse::<usize>().is_ok_and(|count| count > replicas)
            {
                return Some(format!(
                    "bucket '{}' has {property}={text}, but keyspace '{}' would have only \
                     {replicas} replicas",
                    bucket.name, bucket.keyspace
                ));
            }
        }
    }
    None
}

#[cfg(test)]
pub(super) mod tests {
    use quorate_protocol::{BootstrapThrottle, KeyspaceStatus, LiveLayouts, NodeStatus};
    use quorate_ring::{ClusterId, LayoutSpec, NodeId, NodeSpec, Replication};

    use super::*;
    use crate::commands::keyspace::tests::{bucket, shop};

    /// Returns three nodes per region.
    pub(crate) fn nodes(regions: &[&str]) -> Vec<NodeSpec> {
        let regions = regions.iter().flat_map(|region| [*region; 3]);
        (1_u64..)
            .zip(regions)
            .map(|(id, region)| NodeSpec {
                id: NodeId(id),
                name: format!("node-{id}"),
                region: region.to_owned(),
                zone: format!("zone-{id}"),
                weight: 1,
                quic: format!("node-{id}:1"),
                http: format!("node-{id}:2"),
                machine: None,
            })
            .collect()
    }

    pub(crate) fn replication_with(n: u8, regions: &[&str], home: &str) -> Replication {
        Replication {
            n,
            regions: Some(regions.iter().map(|name| (*name).to_owned()).collect()),
            home: Some(home.to_owned()),
        }
    }

    /// Plans adding region `us` to a cluster in `eu`. The keyspace holds 1 MiB, in a bucket with
    /// `r=2` and `w=2`.
    fn plan_added_region(named: NamedKeyspace, to: Option<Replication>) -> KeyspacePlan {
        let current = Layout::first(ClusterId(1), LayoutSpec::new(1, nodes(&["eu"]))).unwrap();
        let keyspace = named.keyspace.clone();
        let report = NodeStatus {
            id: 1,
            keyspaces: vec![KeyspaceStatus {
                keyspace: keyspace.id(),
                bytes: 1 << 20,
                keyspace_purge: None,
                recovering: Vec::new(),
                non_voting: Vec::new(),
            }],
            ..NodeStatus::default()
        };
        let alterations: Vec<_> = to
            .map(|to| ReplicationChange { keyspace, to })
            .into_iter()
            .collect();
        let next = current.next_altered(nodes(&["eu", "us"]), &alterations);
        let buckets = [bucket("orders", &named, "2")];
        let known = NodeLayoutStatus {
            node: "node-1".to_owned(),
            live: LiveLayouts {
                current,
                changes: Vec::new(),
                throttle: BootstrapThrottle::default(),
            },
            history: Vec::new(),
            keyspaces: vec![named],
        };
        let transition = LayoutTransition {
            known: &known,
            next: &next.unwrap(),
            alterations: &alterations,
            status: &ClusterStatus {
                nodes: vec![report],
                ..ClusterStatus::default()
            },
        };
        transition.plan(transition.changed_keyspaces()[0], &buckets)
    }

    fn plan_text(named: NamedKeyspace, to: Option<Replication>) -> String {
        let plan = plan_added_region(named, to);
        let lines = plan.lines().join("\n");
        let warnings: Vec<_> = keyspace_warnings(&[plan])
            .iter()
            .map(Warning::to_string)
            .collect();
        [lines, warnings.join("\n")].join("\n")
    }

    #[track_caller]
    fn assert_contains_all(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "{part} is missing in:\n{text}");
        }
    }

    #[test]
    fn plan_describes_the_effects_of_an_added_region() {
        let parts = [
            "region us: about 3.00 MiB (buckets: orders)",
            "`quorate keyspace alter shop --regions eu`",
            "4 of 6 replicas across regions eu, us.",
            "[regional_atomicity]",
            "[quorum_overlap_lost]",
            "quorate bucket update orders --r quorum --w quorum",
            "[stale_local_reads]: In keyspace shop,",
            "n=3 in eu (all regions, home eu) -> n=3 in eu,us (all regions, home eu)",
        ];
        assert_contains_all(&plan_text(shop(3), None), &parts);
        let kept_out = plan_text(shop(3), Some(replication_with(3, &["eu"], "eu")));
        assert!(kept_out.ends_with("0 B to free\n"), "{kept_out}");
    }

    #[test]
    fn only_added_replicas_need_an_override() {
        let disks = [Warning::new(WarningCode::InsufficientDiskSpace, "Full.")];
        let risks = |to| replication_risks(&[plan_added_region(shop(3), to)], &disks);
        let codes: Vec<_> = risks(None).iter().map(|risk| risk.code).collect();
        assert_eq!(codes, [WarningCode::QuorumOverlapLost, disks[0].code]);
        for n in [2, 3] {
            assert_eq!(risks(Some(replication_with(n, &["eu"], "eu"))), []);
        }
        assert_eq!(replication_risks(&[], &disks), []);
    }

    #[test]
    fn an_impossible_quorum_is_rejected() {
        let parts = [
            "n=3 in eu (all regions, home eu) -> n=1 in eu (home eu)",
            "0 B to copy, and 2.00 MiB to free",
            "[quorum_exceeds_replicas]",
            "bucket 'orders' has r=2",
        ];
        let text = plan_text(shop(3), Some(replication_with(1, &["eu"], "eu")));
        assert_contains_all(&text, &parts);
        assert!(!text.contains("--override-buckets"), "{text}");
    }

    #[test]
    fn plan_warns_about_home_changes_and_required_regions() {
        let mut named = shop(3);
        named.keyspace.is_linearizable = true;
        let text = plan_text(named, Some(replication_with(3, &["eu", "us"], "us")));
        assert_contains_all(
            &text,
            &[
                "[home_region_changed]",
                "from eu to us",
                "if region eu or us fails",
            ],
        );
        assert!(!text.contains("Redis"), "{text}");
        assert!(!text.contains("[joint_quorums]"), "{text}");
        let moved = plan_text(shop(3), Some(replication_with(3, &["us"], "us")));
        let parts = [
            "Region eu will be removed from keyspace shop",
            "[joint_quorums]",
            "old regions (eu) and the new regions (us)",
        ];
        assert_contains_all(&moved, &parts);
    }

    #[test]
    fn plan_warns_about_a_single_replica() {
        let mut named = shop(3);
        let text = plan_text(named.clone(), Some(replication_with(1, &["eu"], "eu")));
        assert_contains_all(&text, &["[single_replica]", "loses data."]);
        let text = plan_text(
            named.clone(),
            Some(replication_with(1, &["eu", "us"], "eu")),
        );
        assert!(!text.contains("[single_replica]"), "{text}");
        named.keyspace.is_linearizable = true;
        let text = plan_text(named, Some(replication_with(1, &["eu"], "eu")));
        assert_contains_all(&text, &["lock twice"]);
    }

    #[test]
    fn keyspace_without_replicas_gets_no_quorum_warning() {
        let layout = Layout::first(ClusterId(1), LayoutSpec::new(1, nodes(&["eu"]))).unwrap();
        let named = shop(3);
        let mut plan = KeyspacePlan {
            before: KeyspaceDescription::new(&named, &layout, &[]),
            after: KeyspaceDescription::new(&named, &layout, &[]),
            bytes_copied: 0,
            bytes_freed: 0,
            adds_replicas: false,
            residency: Vec::new(),
            warnings: Vec::new(),
        };
        plan.after.replicas.0.clear();
        let mut orders = bucket("orders", &named, "local_quorum");
        orders.w = "all".to_owned();
        assert_eq!(plan.lost_overlap_warning(&orders), None);
    }

    #[test]
    fn regional_quorums_overlap_if_they_share_a_region() {
        let counts = RegionReplicaCounts([("eu".to_owned(), 3), ("us".to_owned(), 3)].into());
        assert!(quorums_overlap(Quorum::Local, Quorum::Each, &counts));
        assert!(quorums_overlap(Quorum::Majority, Quorum::Each, &counts));
        assert!(!quorums_overlap(Quorum::Local, Quorum::Local, &counts));
    }
}
