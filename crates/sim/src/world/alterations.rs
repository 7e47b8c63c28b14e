//! Alterations of replica sets: operators raise and lower `n`, add and remove regions, and move the
//! home region, as a part of their layout changes.
//!
//! The clients of registers then use only the quorums `1`, `quorum` and `all`. These overlap for
//! every `n` as 1, 2 and 3 of three replicas do, so the oracle counts them in this way.
//!
//! If a seed may lose disks or declare nodes dead, every layout keeps three replicas of each key.
//! In other seeds, a set may shrink to one replica, but every region keeps a node.

use quorate_ring::{Alteration, Partition, ReplicaSet, Replication};

use super::workloads::stream;
use super::*;

/// The number of replicas among which the oracle counts the quorums `1`, `quorum` and `all`.
pub(super) const NOMINAL_N: usize = 3;
/// The greatest `n` of an alteration.
const N_MAX: u8 = 5;
/// How many alterations an operator draws to find one that is possible.
const DRAWS_MAX: usize = 20;
/// The mean time between two changes of the layout in a short seed, in microseconds.
const CHANGE_GAP_US: u64 = 1_200_000;

/// Draws the cluster of a seed, and whether its operators alter replica sets.
pub(super) fn draw_cluster(seed: u64, profile: &Profile) -> Profile {
    if profile.lifecycle {
        return lifecycle::draw_cluster(seed, profile);
    }
    if profile.mixed {
        return mixed::draw_cluster(seed, profile);
    }
    let mut drawn = workloads::linearizable::draw_cluster(seed, profile);
    let mut rng = stream(seed, 61);
    if profile.is_about_alterations() {
        if rng.random_bool(0.5) {
            (drawn.regions, drawn.copies) = (3, 1);
        }
    } else if profile.alterations {
        // The other seeds keep their numeric quorums.
        drawn.alterations = rng.random_bool(0.4);
        if drawn.alterations {
            (drawn.changes, drawn.spares) = (true, profile.spares);
        }
    }
    drawn
}

/// Counts how an alteration changes its set, so that tests can require each kind.
fn count_kinds(counts: &mut BTreeMap<&str, u64>, old: &Layout, new: &Layout, set: &ReplicaSet) {
    let (from, to) = (old.replication(set), new.replication(set));
    let has_more = |one: &Replication, other: &Replication| {
        let mut regions = new.regions();
        regions.any(|region| one.covers(region) && !other.covers(region))
    };
    for (kind, is_so) in [
        ("n raised", to.n > from.n),
        ("n lowered", to.n < from.n),
        ("region added", has_more(&to, &from)),
        ("region removed", has_more(&from, &to)),
        ("home moved", to.home != from.home),
    ] {
        if is_so {
            *counts.entry(kind).or_default() += 1;
        }
    }
}

impl World {
    /// Sets the fault budget and the limits of a seed with alterations.
    pub(super) fn prepare_alterations(&mut self, seed: u64) {
        let is_short = self.profile.alters_regions() || self.profile.linearizable;
        // Operators may declare nodes dead exactly if no disk loses data.
        let may_shrink = is_short
            && self.may_declare_dead
            && (self.profile.home_moves || !seed.is_multiple_of(3));
        self.n = if may_shrink { 1 } else { NOMINAL_N };
        self.may_declare_dead &= !may_shrink;
        if self.profile.is_about_alterations() {
            (self.change_gap_us, self.ttl_skew_us) = (CHANGE_GAP_US, SKEW_US);
            self.faults.slow_link_delay_us = 0;
        }
        if self.profile.mixed {
            self.change_gap_us = CHANGE_GAP_US;
        }
        if self.profile.home_moves {
            self.bootstrap_bytes_per_second = 1 << 30;
            self.disk_backlog_bytes_max = usize::MAX;
        }
    }

    /// Draws the alterations of the layout after `current`, which has these nodes. `None` if the
    /// operator finds none that keeps enough replicas.
    pub(super) fn draw_alterations(
        &mut self,
        current: &Layout,
        nodes: &[NodeSpec],
    ) -> Option<Vec<Alteration>> {
        if !self.profile.alterations {
            return Some(Vec::new());
        }
        let mut sets = self.replica_sets();
        sets.retain(|set| set.is_linearizable == self.profile.linearizable);
        // The first set has most of the keys.
        let set = if self.rng.random_bool(0.6) {
            sets.first()?
        } else {
            sets.choose(&mut self.rng)?
        };
        for _ in 0..DRAWS_MAX {
            let mut alterations = Vec::new();
            if nodes == current.nodes() || self.rng.random_bool(0.7) {
                let (set, to) = (set.clone(), self.draw_replication(nodes));
                alterations.push(Alteration { set, to });
            }
            if let Ok(next) = current.next_altered(nodes.to_vec(), &alterations)
                && self.has_enough_replicas(&next, &sets)
            {
                count_kinds(&mut self.counts, current, &next, set);
                return Some(alterations);
            }
        }
        None
    }

    fn draw_replication(&mut self, nodes: &[NodeSpec]) -> Replication {
        let all = BTreeSet::from_iter(nodes.iter().map(|node| node.region.clone()));
        let mut regions = Vec::from_iter(all);
        let names_regions = self.profile.linearizable || self.rng.random_bool(0.7);
        if names_regions {
            let many = self.rng.random_range(1..=regions.len());
            let chosen = regions.choose_multiple(&mut self.rng, many);
            regions = chosen.cloned().collect();
        }
        let home = regions.choose(&mut self.rng).cloned();
        Replication {
            n: self.rng.random_range(1..=N_MAX),
            home: home.filter(|_| self.rng.random_bool(0.6)),
            regions: names_regions.then_some(regions),
        }
    }

    /// Whether the faults of this seed cannot destroy all copies of a key in a layout.
    fn has_enough_replicas(&self, layout: &Layout, sets: &[ReplicaSet]) -> bool {
        let has_enough = |set: &ReplicaSet| layout.primaries(Partition(0), set).len() >= self.n;
        // A client may be creating a bucket in any region. Its last region could not retire.
        let may_lose_regions = self.n == NOMINAL_N;
        sets.iter().all(has_enough)
            && (may_lose_regions || layout.regions().count() == self.profile.regions)
    }

    /// The number of copies that a quorum of a client of registers needs, in the live layout with
    /// the fewest replicas.
    pub(super) fn copies_for(&self, count: usize) -> usize {
        let replicas = || {
            let layouts = self.layouts().into_iter();
            let counts = layouts.map(|layout| self.replicas_in(&layout, Partition(0)).len());
            counts.min().expect("there is a layout")
        };
        match self.mix.quorum(count) {
            Quorum::Majority => replicas() / 2 + 1,
            Quorum::All => replicas(),
            _ => count,
        }
    }

    /// Checks a status that a node sends. If its region has left the set `default`, it must report
    /// an erasure as long as it has a record or a hint of the set (rule A11).
    pub(super) fn check_erasure_report(&mut self, from: usize, message: &Message) {
        let (Message::Reply(_, ReplicaReply::Status(status)), Some(node)) =
            (message, &self.hosts[from].node)
        else {
            return;
        };
        if !self.profile.alters_regions() || !self.lost_disks.is_empty() {
            return;
        }
        let (newest, set) = (node.layouts().newest(), self.default_set());
        let own = newest.node(NodeId(from as u64));
        let has_left = own.is_some_and(|own| !newest.replication(&set).covers(&own.region));
        let mut reports = status.sets.iter();
        if !has_left || reports.any(|one| one.set == set.id() && one.erasure.is_some()) {
            return;
        }
        let is_stored = |key: &&String| {
            node.inspect().stored(BUCKET, key).is_some()
                || node.inspect().hinted_in(BUCKET, 0, key).is_some()
        };
        if let Some(key) = self.mix.keys.iter().find(is_stored) {
            self.violations.push(format!(
                "key {key}: node {from} has it at {}, but reports that its set is erased",
                self.now
            ));
        }
    }

    /// Checks that the replicas that alterations have removed lose their data (rule A11).
    pub(super) fn check_erasure(&mut self) {
        self.run_until(CONVERGE_US, HOST_STATS_US, |world| {
            world.left_to_erase().is_empty()
        });
        let left = self.left_to_erase();
        self.violations.extend(left);
    }

    /// Describes the records on nodes that are no replicas, and the erasures that nodes report.
    fn left_to_erase(&mut self) -> Vec<String> {
        let Some(Answer::Status(status)) = self.ask_and_wait(Request::Status) else {
            return vec!["at rest, there is no status".to_owned()];
        };
        let mut left = Vec::new();
        for node in &status.nodes {
            for set in node.sets.iter().filter(|set| set.erasure.is_some()) {
                left.push(format!("at rest, {} is still erasing {set:?}", node.name));
            }
        }
        // A cleanup cannot find a vnode whose other rows are lost.
        if self.may_corrupt() {
            return left;
        }
        for (bucket, key, replicas) in self.keys_with_replicas() {
            let is_stored = |node: &Node| node.inspect().stored(&bucket, &key).is_some();
            for (i, host) in self.hosts.iter().enumerate() {
                if !replicas.contains(&i) && host.node.as_ref().is_some_and(is_stored) {
                    left.push(format!(
                        "key {key}: at rest node {i} has it, but is no replica"
                    ));
                }
            }
        }
        left
    }
}
