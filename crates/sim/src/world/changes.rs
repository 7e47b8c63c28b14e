//! Topology changes: operators rebalance the cluster under load and faults.

use std::collections::BTreeMap;

use quorate_protocol::Properties;
use quorate_ring::{Partition, ReplicaSet};

use super::disaster::FORCE_EVERY_US;
use super::*;

/// Maximum time after healing until a layout change that is under way is complete.
const CHANGE_US: u64 = 90_000_000;
/// The bootstrap throttle during this time, in bytes per second.
const FINISHING_THROTTLE: u64 = 1 << 20;

impl World {
    pub(super) fn plan_change(&mut self) {
        // The workload of linearizable buckets plans the first change after it has created them.
        let is_early = self.profile.linearizable && self.now == 0;
        let has_own_operator = self.profile.retirements || self.profile.lifecycle;
        if self.profile.changes && !has_own_operator && !is_early {
            let gap = self.rng.random_range(0..self.change_gap_us * 2);
            self.schedule(gap, Event::Change);
        }
    }

    /// An operator asks a random node to change the layout. The change adds a node, removes one,
    /// replaces one, changes a weight, or changes many nodes at once. Sometimes two operators do
    /// this at the same time, or while another change is under way. With
    /// [alterations](super::alterations), a change may also alter a replica set, or only do that.
    pub(super) fn change(&mut self) {
        if (self.profile.restarts || self.profile.home_moves) && !self.is_operator_free() {
            return self.schedule(CONNECTION_CHECK_US, Event::Change);
        }
        self.applied_at = self.now;
        if self.has_lost_members() {
            self.force_layout();
            return self.schedule(FORCE_EVERY_US, Event::Change);
        }
        // With several regions, a replica set could lose all its regions.
        let may_lose_nodes = self.may_declare_dead
            && !self.faults.has_zombies
            && !self.profile.linearizable
            && self.profile.regions == 1;
        if may_lose_nodes && self.rng.random_bool(0.1) && self.lose_nodes() {
            return;
        }
        let operators = if self.rng.random_bool(0.3) { 2 } else { 1 };
        for _ in 0..operators {
            let asked = self.rng.random_range(0..self.hosts.len());
            let Some(node) = &self.hosts[asked].node else {
                continue;
            };
            let known = node.layouts().clone();
            if !known.changes.is_empty() && self.rng.random_bool(0.5) {
                continue;
            }
            let current = known.newest();
            let mut members: BTreeMap<usize, u32> = BTreeMap::new();
            for spec in current.nodes() {
                members.insert(spec.id.0 as usize, spec.weight);
            }
            let outside: Vec<usize> = (0..self.hosts.len())
                .filter(|i| !members.contains_key(i) && !self.gone.contains(i))
                .collect();
            let inside: Vec<usize> = members.keys().copied().collect();
            let leaver = inside.choose(&mut self.rng).copied();
            let joiner = outside.choose(&mut self.rng).copied();
            let only_alters =
                self.profile.home_moves || (self.profile.alterations && self.rng.random_bool(0.5));
            let what = match (self.rng.random_range(0..6), joiner, leaver) {
                _ if only_alters => "same nodes",
                (4 | 5, ..) => {
                    let all: Vec<usize> = (0..self.hosts.len())
                        .filter(|i| !self.gone.contains(i))
                        .collect();
                    let many = self.rng.random_range(3..=all.len());
                    members = all
                        .choose_multiple(&mut self.rng, many)
                        .map(|i| (*i, 1))
                        .collect();
                    "many at once"
                }
                (0, Some(joiner), _) => {
                    members.insert(joiner, 1);
                    "join"
                }
                (1, _, Some(leaver)) if members.len() > 3 => {
                    members.remove(&leaver);
                    "leave"
                }
                (2, Some(joiner), Some(leaver)) => {
                    members.remove(&leaver);
                    members.insert(joiner, 1);
                    "replace"
                }
                (_, _, Some(one)) => {
                    let weight = self.rng.random_range(1..4);
                    members.insert(one, weight);
                    "weight"
                }
                _ => continue,
            };
            // Only an alteration may change the number of replicas, because of numeric quorums.
            if self.machines_of(members.keys()) < usize::from(self.profile.copies) {
                continue;
            }
            let (regions, machines) = (self.profile.regions, self.machines);
            let nodes = members
                .iter()
                .map(|(i, weight)| Self::spec(*i, *weight, regions, machines));
            let nodes = Vec::from_iter(nodes);
            let Some(alterations) = self.draw_alterations(current, &nodes) else {
                continue;
            };
            // If a member is removed, it may also be declared dead. It may still be running, and
            // may hear of this only later. No node is declared dead in seeds in which disks lose
            // data too, because two copies could then be lost.
            let mut dead = BTreeSet::new();
            let left_out = inside.iter().find(|i| !members.contains_key(i));
            // A linearizable bucket must keep a majority.
            let has_enough = !self.profile.linearizable || self.losses.is_empty();
            if let Some(left_out) = left_out.filter(|_| self.may_declare_dead && has_enough)
                && self.rng.random_bool(0.5)
            {
                dead.insert(NodeId(*left_out as u64));
                self.declare_dead(*left_out);
            }
            if self.rng.random_bool(0.25) && !self.profile.home_moves {
                let throttle = [Some(0), Some(2_000), None].choose(&mut self.rng).copied();
                self.set_throttle(asked, throttle.flatten());
            }
            let apply = ApplyLayout {
                version: current.version() + 1,
                nodes,
                dead,
                accept_loss: false,
                override_buckets: false,
                level: None,
                alterations,
            };
            *self.counts.entry(what).or_default() += 1;
            self.send_own_request(0, asked, Request::Apply(Box::new(apply)));
        }
        self.plan_change();
    }

    /// Notes that an operator declares a node dead.
    pub(super) fn declare_dead(&mut self, i: usize) {
        let at = self.now;
        self.losses.push(Loss { at, key: None });
        self.unaware_dead.insert(i);
        *self.counts.entry("declared dead").or_default() += 1;
    }

    /// Notes when a node hears that it was declared dead.
    pub(super) fn note_dead(&mut self, i: usize) {
        let node = self.hosts[i].node.as_ref();
        if self.unaware_dead.contains(&i)
            && node.is_some_and(|node| node.layouts().is_dead(NodeId(i as u64)))
        {
            self.unaware_dead.remove(&i);
            self.heard_dead_at = self.now;
        }
    }

    /// An operator sets the bootstrap throttle. Zero pauses the layout change.
    pub(super) fn set_throttle(&mut self, node: usize, bytes_per_second: Option<u64>) {
        if bytes_per_second == Some(0) && self.hosts[node].node.is_some() {
            *self.counts.entry("change paused").or_default() += 1;
        }
        self.send_own_request(0, node, Request::SetThrottle(bytes_per_second));
    }

    /// The layouts that any running node uses, without duplicates, in ascending order of version.
    pub(super) fn layouts(&self) -> Vec<Layout> {
        if !self.profile.changes && !self.profile.updates {
            return vec![self.settled_layout.clone()];
        }
        let mut all: BTreeMap<u64, Layout> = BTreeMap::new();
        for node in self.hosts.iter().filter_map(|host| host.node.as_ref()) {
            for layout in node.layouts().all() {
                all.entry(layout.version())
                    .or_insert_with(|| layout.clone());
            }
        }
        if all.is_empty() {
            vec![self.settled_layout.clone()]
        } else {
            all.into_values().collect()
        }
    }

    /// The replica set of [`BUCKET`].
    pub(super) fn default_set(&self) -> ReplicaSet {
        ReplicaSet::new(self.profile.copies, None).expect("a valid replica set")
    }

    /// The primaries of a partition according to one layout.
    pub(super) fn replicas_in(&self, layout: &Layout, partition: Partition) -> Vec<usize> {
        let preference = layout.preference(partition, &self.default_set());
        preference
            .primaries
            .iter()
            .map(|id| id.0 as usize)
            .collect()
    }

    /// Checks that no two nodes ever use different layouts of the same version.
    pub(super) fn check_layouts(&mut self) {
        let mut split = Vec::new();
        for node in self.hosts.iter().filter_map(|host| host.node.as_ref()) {
            for layout in node.layouts().all() {
                let digest = layout.digest();
                let known = self
                    .layout_digests
                    .entry(layout.version())
                    .or_insert(digest);
                if *known != digest {
                    split.push(layout.version());
                }
            }
        }
        if self.events.contains_key(&NodeEvent::LayoutsUnsound) {
            self.violations
                .push("a node was sent layouts that cannot be valid".to_owned());
            self.events.remove(&NodeEvent::LayoutsUnsound);
        }
        for version in split {
            self.violations
                .push(format!("there are two layouts of version {version}"));
        }
    }

    /// Whether all nodes use the latest layout, and no change is under way.
    pub(super) fn no_change_is_left(&self) -> bool {
        let latest = self.layouts().pop().map(|l| l.version());
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.all(|node| {
            let known = node.layouts();
            known.changes.is_empty() && Some(known.current.version()) == latest
        })
    }

    /// The default replica set, and those of all generations of buckets that any node knows.
    pub(super) fn replica_sets(&self) -> Vec<ReplicaSet> {
        let mut all = vec![Properties::default()];
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        for entry in nodes.flat_map(|node| node.inspect().buckets()) {
            let older = entry.superseded.into_iter().flat_map(|older| older.used);
            all.extend(older.filter_map(|(_, properties)| properties));
            all.extend(entry.properties);
        }
        let mut sets = Vec::new();
        for properties in all {
            let set = properties.replica_set(self.profile.copies);
            let set = set.expect("nodes have checked it");
            if !sets.contains(&set) {
                sets.push(set);
            }
        }
        sets
    }

    /// Makes exactly those disks nearly full whose nodes gain no partition in the layout change.
    fn fill_disks_of_sources(&mut self) {
        let layouts = self.layouts();
        let (latest, older) = layouts.split_last().expect("there is a layout");
        let sets = self.replica_sets();
        // A recovery waits for full replicas (`docs/operating/failures.md`), and a handover waits
        // for the recovery. The other profiles keep the disks full because of their pinned seeds.
        let mut damaged = self.lost_disks.iter().flat_map(|i| &self.hosts[*i].node);
        let needs_room =
            self.profile.mixed && damaged.any(|node| node.inspect().incomplete_vnodes() > 0);
        for i in 0..self.hosts.len() {
            let holds = |layout: &Layout, p, set| {
                layout
                    .primaries(Partition(p), set)
                    .contains(&NodeId(i as u64))
            };
            let gains =
                |p, set| holds(latest, p, set) && !older.iter().all(|layout| holds(layout, p, set));
            let is_full = !needs_room
                && !sets
                    .iter()
                    .any(|set| (0..latest.partitions()).any(|p| gains(p, set)));
            if is_full != self.hosts[i].full {
                *self.counts.entry("change with full disks").or_default() += 1;
                self.fill_disk(i, is_full);
            }
        }
    }

    /// Finishes all layout changes in the healed cluster, until all nodes use the same layout. With
    /// `has_full_disks`, only the nodes that gain partitions have room until then.
    pub(super) fn finish_change(&mut self, has_full_disks: bool) {
        // Operators may have set the throttle a moment ago. Wait until those requests have arrived,
        // so that they do not overwrite the setting below.
        self.run_for(CONNECTION_CHECK_US);
        // With the slowest throttle that a seed can have, the changes would not be complete in
        // time.
        for node in 0..self.hosts.len() {
            self.set_throttle(node, Some(FINISHING_THROTTLE));
        }
        let until = self.now + self.allow_for_slow_links(CHANGE_US);
        if self.disaster.is_some() {
            self.force_layouts(until);
        }
        while self.now < until && !self.no_change_is_left() {
            if has_full_disks {
                self.fill_disks_of_sources();
            }
            self.run_for(CONNECTION_CHECK_US);
        }
        if !self.no_change_is_left() {
            let nodes = self
                .hosts
                .iter_mut()
                .filter_map(|host| Some((host.node.as_mut()?, host.full)));
            let states: Vec<String> = nodes
                .map(|(node, is_full)| {
                    let (left, is_verified) = (
                        node.inspect().maintenance_left(),
                        node.inspect().is_verified(),
                    );
                    let known = node.layouts();
                    let changes = known.changes.iter();
                    let changes = changes
                        .map(|c| (c.chosen.layout.version(), &c.bootstrapped, &c.handed_over));
                    format!(
                        "{} and {:?}; full: {is_full}; verified: {is_verified}; {left}",
                        known.current.version(),
                        changes.collect::<Vec<_>>()
                    )
                })
                .collect();
            self.violations
                .push(format!("a layout change does not finish: {states:?}"));
        }
        for i in 0..self.hosts.len() {
            if self.hosts[i].full {
                self.fill_disk(i, false);
            }
        }
        if let Some(latest) = self.layouts().pop() {
            self.settled_layout = latest;
        }
    }
}
