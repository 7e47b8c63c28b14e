//! The effects of a layout change on keyspaces and their buckets.

use quorate_protocol::{BucketDescription, ClusterStatus, NamedKeyspace, NodeLayoutStatus, Quorum};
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

/// The effect on one keyspace.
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
    /// The warnings about data residency: which regions get the data of this set, or purge it.
    #[serde(skip)]
    residency: Vec<Warning>,
    /// The other warnings about this set.
    #[serde(skip)]
    warnings: Vec<Warning>,
}

impl LayoutTransition<'_> {
    /// The keyspaces that are altered, or that gain or lose a region.
    pub(super) fn changed_keyspaces(&self) -> Vec<&NamedKeyspace> {
        let is_changed = |named: &&NamedKeyspace| {
            let copies = |l: &Layout| RegionReplicaCounts::new(&l.replication(&named.keyspace), l);
            let (before, after) = (copies(self.known.live.newest()), copies(self.next));
            self.is_altered(&named.keyspace) || before.regions() != after.regions()
        };
        let sets = self.known.keyspaces.iter();
        let sets = sets.filter(|named| !named.keyspace.is_of_cluster());
        sets.filter(is_changed).collect()
    }

    fn is_altered(&self, set: &Keyspace) -> bool {
        self.alterations.iter().any(|one| one.keyspace == *set)
    }

    /// The effect on a keyspace. `buckets` has all buckets of the cluster.
    pub(super) fn plan(
        &self,
        named: &NamedKeyspace,
        buckets: &[BucketDescription],
    ) -> KeyspacePlan {
        let moves = KeyspaceDiff::new(&named.keyspace, &self.known.live, self.next, self.status);
        let counts = |l: &Layout| RegionReplicaCounts::new(&l.replication(&named.keyspace), l).0;
        let (stored, wanted) = (counts(&self.known.live.current), counts(self.next));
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
            plan.added_regions(self.next, &moves),
            plan.removed_regions(self.next),
        ]
        .concat();
        let mut warnings = Vec::new();
        if self.is_altered(&named.keyspace)
            && let Some(why) = impossible_quorum(&named.keyspace, self.next, buckets)
        {
            warnings.push(Warning::new(
                WarningCode::QuorumExceedsReplicas,
                format!("Quorum exceeds the replica count: {why}."),
            ));
        }
        warnings.extend(buckets.iter().filter_map(|one| plan.lost_overlap(one)));
        warnings.extend(plan.single_copy());
        warnings.extend(plan.moved_home());
        warnings.extend(plan.needed_regions());
        warnings.extend(plan.joint_quorums(self.next));
        plan.warnings = warnings;
        plan
    }
}

impl KeyspacePlan {
    /// The names of the keyspace's buckets.
    pub(super) fn buckets(&self) -> &[String] {
        &self.after.buckets
    }

    /// The replication before and after, the buckets and the sizes.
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

    /// Warns if the read and write quorums of a bucket overlap now, and not after the change.
    fn lost_overlap(&self, bucket: &BucketDescription) -> Option<Warning> {
        let (r, w): (Quorum, Quorum) = (bucket.r.parse().ok()?, bucket.w.parse().ok()?);
        let (before, after) = (&self.before.replicas, &self.after.replicas);
        // `last_regions` warns about a keyspace without copies.
        let is_lost = after.total() > 0 && overlap(r, w, before) && !overlap(r, w, after);
        // `effects_on_clients` warns about local quorums, once for the whole set.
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
                     Reads may miss acknowledged writes. Run `quorate bucket update {name} --r \
                     {remedy} --w {remedy}`.",
                    self.after.replicas.total(),
                    name = bucket.name
                ),
            )
        })
    }

    /// Warns if the keyspace goes down to one copy in total.
    fn single_copy(&self) -> Option<Warning> {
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

    /// Says what goes to each region that the keyspace gains.
    fn added_regions(&self, next: &Layout, moves: &KeyspaceDiff) -> Vec<Warning> {
        let (name, mut warnings) = (&self.after.name, Vec::new());
        let (before, after) = (
            self.before.replicas.regions(),
            self.after.replicas.regions(),
        );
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
            // Otherwise the operator has asked for this region.
            if self.before.replication.covers(region) && !others.is_empty() {
                message += &format!(
                    " To exclude this region, run `quorate keyspace alter {name} --regions {}`.",
                    others.join(",")
                );
            }
            warnings.push(Warning::new(WarningCode::ReplicationRegionAdded, message));
        }
        warnings
    }

    /// The effects of an added region on clients. Each text follows "In keyspace NAME,".
    fn effects_on_clients(&self) -> Vec<(WarningCode, String)> {
        let (before, after) = (
            self.before.replicas.regions(),
            self.after.replicas.regions(),
        );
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

    /// Names each region that leaves the keyspace, but stays in the cluster.
    fn removed_regions(&self, next: &Layout) -> Vec<Warning> {
        let mut regions = self.before.replicas.regions();
        regions.retain(|r| next.machines(r) > 0 && !self.after.replication.covers(r));
        let name = &self.after.name;
        let say = |region: &str| {
            Warning::new(
                WarningCode::ReplicationRegionRemoved,
                format!(
                    "Region {region} will be removed from keyspace {name}, and its replicas \
                     purged."
                ),
            )
        };
        regions.into_iter().map(say).collect()
    }

    fn moved_home(&self) -> Option<Warning> {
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

    /// Warns if a linearizable set has several regions, but does not survive the loss of each.
    fn needed_regions(&self) -> Option<Warning> {
        let (name, text) = (&self.after.name, self.after.replicas.needed_regions_text()?);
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
    fn joint_quorums(&self, next: &Layout) -> Option<Warning> {
        let (before, after) = (
            self.before.replicas.regions(),
            self.after.replicas.regions(),
        );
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

/// The warnings about all sets. Those about data residency come first, and sets with the same
/// effect on clients share a line.
pub(super) fn keyspace_warnings(plans: &[KeyspacePlan]) -> Vec<Warning> {
    let mut warnings = Vec::from_iter(plans.iter().flat_map(|plan| plan.residency.clone()));
    warnings.extend(plans.iter().flat_map(|plan| plan.warnings.clone()));
    let mut effects = Vec::new();
    for plan in plans {
        for effect in plan.effects_on_clients() {
            effects.push((plan.after.name.clone(), effect));
        }
    }
    for group in group_in_order(&effects, |(_, effect)| effect.clone()) {
        let names = Vec::from_iter(group.iter().map(|(name, _)| name.clone()));
        let (code, text) = &group[0].1;
        let message = format!("In {}, {text}", keyspaces_text(&names));
        warnings.push(Warning::new(*code, message));
    }
    warnings
}

/// The warnings that `apply` rejects unless each is overridden by its own flag: lost quorum overlap
/// and insufficient disk space, if the change adds replicas.
pub(super) fn replication_risks(plans: &[KeyspacePlan], disk_warnings: &[Warning]) -> Vec<Warning> {
    let growing = Vec::from_iter(plans.iter().filter(|plan| plan.adds_replicas));
    if growing.is_empty() {
        return Vec::new();
    }
    let warnings = growing.iter().flat_map(|plan| &plan.warnings);
    let overlaps = warnings.filter(|warning| warning.code == WarningCode::QuorumOverlapLost);
    overlaps.chain(disk_warnings).cloned().collect()
}

/// Names sets in a sentence: `keyspace a`, or `keyspaces a, b and c`.
pub(super) fn keyspaces_text(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => {
            format!("keyspaces {} and {last}", others.join(", "))
        }
        _ => format!("keyspace {}", names.concat()),
    }
}

/// Whether each read quorum has a replica in common with each write quorum.
fn overlap(r: Quorum, w: Quorum, copies: &RegionReplicaCounts) -> bool {
    let replicas: Vec<usize> = copies.0.values().copied().collect();
    r.overlaps(w, &replicas)
}

/// Why nodes refuse to alter a keyspace, if one of its buckets has a numeric quorum that the next
/// layout can never meet. The text is a part of a sentence.
pub(super) fn impossible_quorum(
    set: &Keyspace,
    next: &Layout,
    buckets: &[BucketDescription],
) -> Option<String> {
    let (id, replicas) = (set.id(), next.primaries(Partition(0), set).len());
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

    /// Three nodes in each region.
    pub(crate) fn nodes(regions: &[&str]) -> Vec<NodeSpec> {
        let node = |(id, region): (u64, &str)| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: region.to_owned(),
            zone: format!("zone-{id}"),
            weight: 1,
            quic: format!("node-{id}:1"),
            http: format!("node-{id}:2"),
            machine: None,
        };
        let regions = regions.iter().flat_map(|region| [*region; 3]);
        (1..).zip(regions).map(node).collect()
    }

    pub(crate) fn to(n: u8, regions: &[&str], home: &str) -> Replication {
        Replication {
            n,
            regions: Some(regions.iter().map(|name| (*name).to_owned()).collect()),
            home: Some(home.to_owned()),
        }
    }

    /// The plan if `us` joins `eu`. The keyspace has 1 MiB, in a bucket with `r=2` and `w=2`.
    fn plan_of(named: NamedKeyspace, to: Option<Replication>) -> KeyspacePlan {
        let current = Layout::first(ClusterId(1), LayoutSpec::new(1, nodes(&["eu"]))).unwrap();
        let set = named.keyspace.clone();
        let report = NodeStatus {
            id: 1,
            keyspaces: vec![KeyspaceStatus {
                keyspace: set.id(),
                bytes: 1 << 20,
                keyspace_purge: None,
                recovering: Vec::new(),
                non_voting: Vec::new(),
            }],
            ..NodeStatus::default()
        };
        let alterations = Vec::from_iter(to.map(|to| ReplicationChange { keyspace: set, to }));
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
        let plan = plan_of(named, to);
        let lines = plan.lines().join("\n");
        let warnings = Vec::from_iter(keyspace_warnings(&[plan]).iter().map(Warning::to_string));
        [lines, warnings.join("\n")].join("\n")
    }

    #[track_caller]
    fn assert_says(text: &str, parts: &[&str]) {
        for part in parts {
            assert!(text.contains(part), "{part} is missing in:\n{text}");
        }
    }

    #[test]
    fn the_plan_says_what_an_added_region_means() {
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
        assert_says(&plan_text(shop(3), None), &parts);
        let kept_out = plan_text(shop(3), Some(to(3, &["eu"], "eu")));
        assert!(kept_out.ends_with("0 B to free\n"), "{kept_out}");
    }

    #[test]
    fn only_added_replicas_need_an_override() {
        let disks = [Warning::new(WarningCode::InsufficientDiskSpace, "Full.")];
        let risks = |to| replication_risks(&[plan_of(shop(3), to)], &disks);
        let codes = Vec::from_iter(risks(None).iter().map(|risk| risk.code));
        assert_eq!(codes, [WarningCode::QuorumOverlapLost, disks[0].code]);
        for n in [2, 3] {
            assert_eq!(risks(Some(to(n, &["eu"], "eu"))), []);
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
        let text = plan_text(shop(3), Some(to(1, &["eu"], "eu")));
        assert_says(&text, &parts);
        assert!(!text.contains("--override-buckets"), "{text}");
    }

    #[test]
    fn the_plan_names_a_new_home_and_the_regions_that_a_linearizable_set_needs() {
        let mut named = shop(3);
        named.keyspace.is_linearizable = true;
        let text = plan_text(named, Some(to(3, &["eu", "us"], "us")));
        assert_says(
            &text,
            &[
                "[home_region_changed]",
                "from eu to us",
                "if region eu or us fails",
            ],
        );
        assert!(!text.contains("Redis"), "{text}");
        assert!(!text.contains("[joint_quorums]"), "{text}");
        let moved = plan_text(shop(3), Some(to(3, &["us"], "us")));
        let parts = [
            "Region eu will be removed from keyspace shop",
            "[joint_quorums]",
            "old regions (eu) and the new regions (us)",
        ];
        assert_says(&moved, &parts);
    }

    #[test]
    fn the_plan_warns_of_a_single_copy() {
        let mut named = shop(3);
        let text = plan_text(named.clone(), Some(to(1, &["eu"], "eu")));
        assert_says(&text, &["[single_replica]", "loses data."]);
        let text = plan_text(named.clone(), Some(to(1, &["eu", "us"], "eu")));
        assert!(!text.contains("[single_replica]"), "{text}");
        named.keyspace.is_linearizable = true;
        let text = plan_text(named, Some(to(1, &["eu"], "eu")));
        assert_says(&text, &["lock twice"]);
    }

    #[test]
    fn a_set_without_copies_gets_no_warning_about_quorums() {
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
        assert_eq!(plan.lost_overlap(&orders), None);
    }

    #[test]
    fn quorums_of_regions_overlap_if_they_share_a_region() {
        let copies = RegionReplicaCounts([("eu".to_owned(), 3), ("us".to_owned(), 3)].into());
        assert!(overlap(Quorum::Local, Quorum::Each, &copies));
        assert!(overlap(Quorum::Majority, Quorum::Each, &copies));
        assert!(!overlap(Quorum::Local, Quorum::Local, &copies));
    }
}
