//! Disaster recovery: several nodes fail permanently, often so many that no majority is left. An
//! operator then forces a layout without them.

use super::*;

/// The permanent loss of several nodes, with their data.
#[derive(Clone, Debug)]
pub(crate) struct Disaster {
    /// The time of the loss.
    at: u64,
    /// The keys that have lost a majority of their replicas according to some layout in use.
    keys: BTreeSet<String>,
}

impl Disaster {
    pub(super) fn is_before(&self, time: u64) -> bool {
        self.at < time
    }

    /// Marks the earlier writes that may be lost: all bucket drops, all writes to these keys, and
    /// all writes that fewer than two primaries certainly stored. The other copies of such a write
    /// may have been on fallbacks that are lost too.
    pub(crate) fn excuse(&self, history: &mut [Operation]) {
        let before = history.iter_mut().filter(|op| op.start <= self.at);
        for op in before.filter(|op| op.kind.is_write()) {
            op.fragile |= op.kind == Kind::Drop || op.strict.0 < 2 || self.keys.contains(&op.key);
        }
    }
}

/// How often an operator tries to force a layout without the lost nodes, in microseconds.
pub(super) const FORCE_EVERY_US: u64 = 1_000_000;

impl World {
    /// Whether any node still uses a layout with lost members.
    pub(super) fn has_lost_members(&self) -> bool {
        let is_gone = |spec: &NodeSpec| self.gone.contains(&(spec.id.0 as usize));
        !self.gone.is_empty() && self.layouts().iter().any(|l| l.nodes().iter().any(is_gone))
    }

    /// Removes at least two members of the layouts permanently, with their disks, but never all of
    /// them. Nodes that were declared dead do not count as members, even if they still run, because
    /// they cannot continue without the others. Returns whether any node was removed.
    pub(super) fn lose_nodes(&mut self) -> bool {
        let layouts = self.layouts();
        let nodes = || self.hosts.iter().filter_map(|host| host.node.as_ref());
        let is_dead = |id: NodeId| nodes().any(|node| node.layouts().is_dead(id));
        let members = layouts.iter().flat_map(Layout::nodes).map(|spec| spec.id);
        let members: BTreeSet<usize> = members
            .filter(|id| !is_dead(*id))
            .map(|id| id.0 as usize)
            .collect();
        if members.is_empty() {
            return false;
        }
        let most = (members.len() - 1).min(self.hosts.len() - 3);
        let all_run = self.hosts.iter().all(|host| host.node.is_some());
        if !all_run || !self.gone.is_empty() || most < 2 {
            return false;
        }
        let many = self.rng.random_range(2..=most);
        let members: Vec<usize> = members.into_iter().collect();
        let gone = members.choose_multiple(&mut self.rng, many);
        let gone: BTreeSet<usize> = gone.copied().collect();
        let left: Vec<usize> = (0..self.hosts.len())
            .filter(|i| !gone.contains(i))
            .collect();
        if self.machines_of(&left) < usize::from(self.profile.copies) {
            return false;
        }
        // One member of the latest layout must remain, because a node that is leaving cannot
        // continue without the others.
        let latest = layouts.iter().max_by_key(|layout| layout.version());
        let is_gone = |spec: &NodeSpec| gone.contains(&(spec.id.0 as usize));
        if latest.is_none_or(|layout| layout.nodes().iter().all(is_gone)) {
            return false;
        }
        // The data of nodes that were declared dead is lost as well.
        let dead = Vec::from_iter((0..self.hosts.len()).filter(|i| is_dead(NodeId(*i as u64))));
        self.destroy_nodes(gone, &dead);
        self.schedule(FORCE_EVERY_US, Event::Change);
        true
    }

    /// Stops the nodes in `gone` permanently. Those in `without_data` have lost their data before.
    pub(super) fn destroy_nodes(&mut self, gone: BTreeSet<usize>, without_data: &[usize]) {
        let layouts = self.layouts();
        let lost = |replica: &&usize| gone.contains(replica) || without_data.contains(replica);
        let keys = self.mix.keys.iter().filter(|key| {
            let partition = self.settled_layout.partition_of(BUCKET, key.as_bytes());
            layouts.iter().any(|layout| {
                let replicas = self.replicas_in(layout, partition);
                replicas.iter().filter(lost).count() > replicas.len() / 2
            })
        });
        let (at, keys) = (self.now, keys.cloned().collect());
        self.disaster = Some(Disaster { at, keys });
        self.losses.push(Loss { at, key: None });
        for node in &gone {
            self.crash(*node, !self.faults.os_durability);
        }
        self.gone.extend(gone);
        // Only the lost nodes may have known that a layout was chosen. The other nodes may then
        // choose a different layout with the same version.
        self.layout_digests.clear();
        self.count("permanently lost");
    }

    /// An operator asks a random remaining node to force a layout without the lost nodes.
    pub(super) fn force_layout(&mut self) {
        let left: Vec<usize> = (0..self.hosts.len())
            .filter(|i| !self.gone.contains(i))
            .collect();
        let asked = *left.choose(&mut self.rng).expect("some nodes are left");
        let Some(node) = &self.hosts[asked].node else {
            return;
        };
        let known = node.layouts();
        let gone = self.gone.iter().map(|i| NodeId(*i as u64));
        let dead: BTreeSet<NodeId> = gone.filter(|n| known.node(*n).is_some()).collect();
        if dead.iter().all(|n| known.is_dead(*n)) {
            return;
        }
        // A node that was declared dead before is left out, even if it still runs. It may join
        // again after this change.
        let left = left
            .into_iter()
            .filter(|i| !known.is_dead(NodeId(*i as u64)));
        let (regions, machines) = (self.profile.regions, self.machines);
        let apply = ApplyLayout {
            version: known.newest().version() + 1,
            nodes: left.map(|i| Self::spec(i, 1, regions, machines)).collect(),
            dead,
            accept_loss: true,
            override_buckets: false,
            level: None,
            alterations: Vec::new(),
        };
        *self.counts.entry("forced").or_default() += 1;
        self.send_own_request(0, asked, Request::Apply(Box::new(apply)));
    }

    /// Forces layouts until no node uses a layout with lost members.
    pub(super) fn force_layouts(&mut self, until: u64) {
        while self.now < until && self.has_lost_members() {
            self.force_layout();
            self.run_for(FORCE_EVERY_US);
        }
    }

    /// A random node that is not permanently lost.
    pub(super) fn some_node(&mut self) -> usize {
        loop {
            let node = self.rng.random_range(0..self.hosts.len());
            if !self.gone.contains(&node) {
                return node;
            }
        }
    }
}
