//! Rolling upgrades from this version to a next one, and downgrades, under load and faults. At the
//! end, all nodes run the new version, and the cluster's feature level rises.
//!
//! The new version has [`TEST_LEVELS`], so it allows buckets of kind `redis` only at its new level.
//! An operator tries again and again to create one. A node of the old version must never have such
//! a bucket in its table, because a real old version cannot read what a later level adds. The old
//! version here would create it, so the operator asks only new nodes, and no workload has one.
//! In `mixed`, workloads do create Redis buckets, so the rule covers only the operator's bucket.

use quorate_node::{LevelContent, TEST_LEVELS};
use quorate_protocol::{BucketEntry, BucketKind};

use super::*;

/// The new version with the defect [`Mutant::ForgetLevel`]: it does not know that something needs
/// the new level.
const FORGETFUL_LEVELS: Levels = &[
    TEST_LEVELS[0],
    LevelContent {
        kinds: &[],
        ..TEST_LEVELS[1]
    },
];
/// The mean time between two steps of the operators, in microseconds.
const STEP_US: u64 = 1_000_000;
/// How long nodes take to connect after a start.
const CONNECT_US: u64 = 2_000_000;
/// Maximum time from the healing until the level of the cluster has risen.
const UPGRADE_US: u64 = 90_000_000;
/// The bucket that needs the new level.
const NEW_BUCKET: &str = "sessions";

impl World {
    pub(super) fn plan_update(&mut self) {
        if self.profile.updates {
            let gap = self.rng.random_range(0..STEP_US * 2);
            self.schedule(gap, Event::Update);
        }
    }

    fn new_version(&self) -> Levels {
        match self.profile.mutant {
            Some(Mutant::ForgetLevel) => FORGETFUL_LEVELS,
            _ => TEST_LEVELS,
        }
    }

    fn is_new(&self, i: usize) -> bool {
        self.hosts[i].levels.len() > LEVELS.len()
    }

    /// Whether the old version can read the data of this node, and an operator may install it.
    fn may_be_old(&self, i: usize) -> bool {
        !self.healing && self.hosts[i].disk.level() <= 1
    }

    /// Whether the driver sends this message. A real one knows the levels of the other process from
    /// the handshake.
    pub(super) fn may_send(&self, from: usize, to: usize, message: &Message) -> bool {
        let level = quorate_node::newest_level(self.hosts[to].levels);
        let sender = self.hosts[from].node.as_ref();
        sender.is_none_or(|node| node.may_send(message, level))
    }

    /// An operator takes the next step: installs another version on a node, tries to raise the
    /// level of the cluster, or tries to use what is new.
    pub(super) fn update(&mut self) {
        let i = self.rng.random_range(0..self.hosts.len());
        match self.rng.random_range(0..4) {
            _ if self.needs(Need::TimeToCreate) => {}
            0 | 1 if self.hosts[i].node.is_some() && !self.hosts[i].paused => self.install(i),
            2 if self.is_new(i) => {
                // Only this succeeds while clients work, because it needs the new version on all
                // nodes of the layout. The others then hear of a level that they do not know.
                let mut delay = 0;
                if self.rng.random_bool(0.5) {
                    self.install_on_members(i);
                    delay = CONNECT_US;
                }
                self.raise_level(delay, i);
            }
            _ if self.is_new(i) => {
                self.create_new_bucket(i);
            }
            _ => {}
        }
        self.plan_update();
    }

    /// Installs the new version on all nodes of the layout that this node knows.
    fn install_on_members(&mut self, asked: usize) {
        let Some(node) = &self.hosts[asked].node else {
            return;
        };
        let members = node.layouts().newest().nodes().iter();
        let members: Vec<usize> = members.map(|spec| spec.id.0 as usize).collect();
        for i in members {
            if self.hosts[i].node.is_some() && !self.is_new(i) {
                self.install(i);
            }
        }
    }

    /// Replaces the version of a running node by the other one, and restarts the node.
    fn install(&mut self, i: usize) {
        let disk = &self.hosts[i].disk;
        disk.sync_up_to(disk.pending().last);
        self.crash(i, false);
        let is_new = !self.is_new(i) || !self.may_be_old(i);
        self.hosts[i].levels = if is_new { self.new_version() } else { LEVELS };
        if !self.healing {
            self.count("other version");
        }
        self.start(i);
    }

    /// Chooses the version of a node that starts. It is the new one if the old one cannot read the
    /// data. If the cluster has the new level and the disk has not, because it is empty or
    /// restored, the operator often installs the old version by mistake.
    pub(super) fn choose_version(&mut self, i: usize) {
        if !self.profile.updates {
            return;
        }
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let has_new_level = nodes.any(|node| node.layouts().current.level() > 1);
        if self.may_be_old(i) {
            if has_new_level && self.rng.random_bool(0.5) {
                *self
                    .counts
                    .entry("old version after the upgrade")
                    .or_default() += 1;
                self.hosts[i].levels = LEVELS;
            }
        } else if !self.is_new(i) {
            self.hosts[i].levels = self.new_version();
        }
    }

    fn raise_level(&mut self, delay: u64, asked: usize) {
        let Some(node) = &self.hosts[asked].node else {
            return;
        };
        let newest = node.layouts().newest();
        let apply = ApplyLayout {
            version: newest.version() + 1,
            nodes: newest.nodes().to_vec(),
            dead: BTreeSet::new(),
            accept_loss: false,
            override_buckets: false,
            level: Some(2),
            alterations: Vec::new(),
        };
        *self.counts.entry("upgrade").or_default() += 1;
        self.send_own_request(delay, asked, Request::Apply(Box::new(apply)));
    }

    fn create_new_bucket(&mut self, asked: usize) -> u64 {
        let create = set_bucket(NEW_BUCKET, of_kind(BucketKind::Redis));
        self.send_own_request(0, asked, create)
    }

    /// Checks that no node of the old version was sent what it cannot read.
    pub(super) fn check_versions(&mut self) {
        for i in 0..self.hosts.len() {
            let Some(node) = self.hosts[i].node.as_ref().filter(|_| !self.is_new(i)) else {
                continue;
            };
            let is_too_old = node.unknown_level().is_some();
            let is_unreadable = |entry: BucketEntry| {
                let properties = entry.properties.as_ref();
                properties.is_some_and(|properties| properties.kind == BucketKind::Redis)
                    && (!self.profile.mixed || entry.name == NEW_BUCKET)
            };
            if node.inspect().buckets().into_iter().any(is_unreadable) {
                self.violations.push(format!(
                    "node {i} runs the old version, and got a bucket that needs the new one"
                ));
            }
            if is_too_old {
                *self.counts.entry("too old for its cluster").or_default() += 1;
                self.install(i);
            }
        }
    }

    /// Installs the new version on all nodes, raises the level, and uses what is new.
    pub(super) fn finish_update(&mut self) {
        for i in 0..self.hosts.len() {
            if self.hosts[i].node.is_some() && !self.is_new(i) {
                self.install(i);
            }
        }
        let until = self.now + UPGRADE_US;
        while self.now < until && !self.has_new_level() {
            let is_member = |i: &usize| {
                let node = self.hosts[*i].node.as_ref();
                node.is_some_and(|node| node.layouts().newest().node(NodeId(*i as u64)).is_some())
            };
            if let Some(asked) = (0..self.hosts.len()).find(is_member) {
                self.raise_level(0, asked);
            }
            self.run_for(SETTLE_US);
            self.finish_change(false);
        }
        if !self.has_new_level() {
            let why = "the level of the cluster does not rise, although all nodes know it";
            return self.violations.push(why.to_owned());
        }
        // The nodes may have just started, if the level has risen before.
        self.run_for(SETTLE_US);
        let asked = self.hosts.iter().position(|host| host.node.is_some());
        let mut answer = None;
        // The asked node may have missed that the bucket was created before. It then refuses the
        // request once, and the client repeats it.
        for _ in 0..2 {
            let caller = self.create_new_bucket(asked.unwrap_or_default());
            self.run_for(SETTLE_US);
            answer = self.own_answers.remove(&caller);
            if !matches!(answer, Some(Answer::Refused(Refusal::BucketChanged(_)))) {
                break;
            }
        }
        if !matches!(answer, Some(Answer::Bucket(_))) {
            self.violations.push(format!(
                "the new level does not allow what it adds: {answer:?}"
            ));
        }
    }

    fn has_new_level(&self) -> bool {
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.all(|node| node.layouts().current.level() == 2)
    }
}
