use quorate_protocol::{KeyspaceStatus, LayoutChange, LifecycleState, NodeStatus, ProposedLayout};

use super::*;
use crate::fixtures::{first_layout, layout_status, nodes, status};

const DEFAULTS: BucketQuorums = BucketQuorums {
    r: Quorum::Local,
    pr: Quorum::Count(0),
    w: Quorum::Local,
    pw: Quorum::Count(0),
    dw: Quorum::Count(0),
    sloppy: true,
};

/// A cluster with one keyspace, and one bucket in it.
struct Cluster {
    known: NodeLayoutStatus,
    status: ClusterStatus,
    quorums: BucketQuorums,
    cut_off: BTreeSet<NodeId>,
}

impl Cluster {
    fn eventual(regions: &[&str]) -> Cluster {
        let layout = first_layout(regions);
        Cluster {
            known: layout_status(&[&layout]),
            status: status(&layout),
            quorums: DEFAULTS,
            cut_off: BTreeSet::new(),
        }
    }

    fn linearizable(regions: &[&str]) -> Cluster {
        let mut cluster = Cluster::eventual(regions);
        cluster.known.keyspaces[0].keyspace.is_linearizable = true;
        cluster
    }

    fn node(&mut self, id: u64) -> &mut NodeStatus {
        self.status
            .nodes
            .iter_mut()
            .find(|node| node.id == id)
            .unwrap()
    }

    fn stop(&mut self, id: u64) {
        self.status.nodes.retain(|node| node.id != id);
        self.status.silent.push(format!("node-{id}"));
    }

    /// Marks the node's first `recovering` partitions as recovering, and its first `non_voting`
    /// partitions as non-voting.
    fn mark_recovering(&mut self, id: u64, recovering: u16, non_voting: u16) {
        let keyspace = self.known.keyspaces[0].keyspace.id();
        self.node(id).keyspaces = vec![KeyspaceStatus {
            keyspace,
            bytes: 0,
            keyspace_purge: None,
            recovering: (0..recovering).collect(),
            non_voting: (0..non_voting).collect(),
        }];
    }

    /// Starts a layout change to nodes in these regions. The new nodes are running.
    fn change_to(&mut self, regions: &[&str], dead: &[u64]) {
        let mut members = nodes(regions);
        members.retain(|node| !dead.contains(&node.id.0));
        let layout = self.known.live.current.next_altered(members, &[]).unwrap();
        self.status = status(&layout);
        let dead = dead.iter().copied().map(NodeId).collect();
        let change = LayoutChange::new(ProposedLayout { layout, dead });
        self.known.live.changes.push(change);
    }

    fn availability(&self) -> Availability {
        let mut status = self.status.clone();
        status.bucket_groups = vec![BucketGroup {
            keyspace: self.known.keyspaces[0].keyspace.id(),
            quorums: self.quorums,
            names: vec!["b".to_owned()],
            count: 1,
        }];
        let availability = Availability::new(&status, &self.known, &self.cut_off);
        let shortcut = Availability::full_if_unrestricted(&status, &self.known.live.current);
        assert!(shortcut.is_none_or(|shortcut| shortcut == availability));
        availability
    }

    /// Returns the number of partitions in which reads, reads with `r=1`, and writes fail.
    fn failing_partitions(&self) -> [u16; 3] {
        match &self.availability().outages[..] {
            [] => [0; 3],
            [one] => [one.failing_reads, one.failing_r1_reads, one.failing_writes],
            several => panic!("{several:?}"),
        }
    }
}

#[test]
fn two_of_three_nodes_down_leave_only_weak_eventual_reads() {
    let eventual = (Cluster::eventual(&["eu"; 3]), [256, 0, 256]);
    let linearizable = (Cluster::linearizable(&["eu"; 3]), [256; 3]);
    for (mut c, expected) in [eventual, linearizable] {
        c.stop(3);
        assert_eq!(c.failing_partitions(), [0; 3]);
        assert!(c.availability().can_change_layout);
        c.stop(2);
        assert_eq!(c.failing_partitions(), expected);
        assert!(!c.availability().can_change_layout);
        c.cut_off.insert(NodeId(2));
        assert_eq!(c.failing_partitions(), [0; 3]);
    }
}

#[test]
fn a_recovering_replica_accepts_writes_but_serves_no_reads() {
    let mut c = Cluster::eventual(&["eu"; 3]);
    c.mark_recovering(2, 100, 0);
    assert_eq!(c.failing_partitions(), [0; 3]);
    c.mark_recovering(3, 40, 0);
    assert_eq!(c.failing_partitions(), [40, 0, 0]);
    c.stop(1);
    assert_eq!(c.failing_partitions(), [100, 40, 0]);
}

#[test]
fn an_unverified_node_serves_no_quorum_reads_and_does_not_vote() {
    let eventual = (Cluster::eventual(&["eu"; 3]), [256, 0, 0]);
    let linearizable = (Cluster::linearizable(&["eu"; 3]), [256; 3]);
    for (mut c, expected) in [eventual, linearizable] {
        c.node(1).maintenance.state = LifecycleState::Verifying;
        c.node(2).maintenance.state = LifecycleState::Verifying;
        assert_eq!(c.failing_partitions(), expected);
        assert!(!c.availability().can_change_layout);
    }
}

#[test]
fn waiting_and_syncing_nodes_store_writes_but_do_not_coordinate_them() {
    let mut c = Cluster::eventual(&["eu", "eu", "eu", "us", "us", "us"]);
    c.node(1).maintenance.state = LifecycleState::Waiting;
    c.node(2).maintenance.state = LifecycleState::Syncing;
    assert_eq!(c.failing_partitions(), [256, 0, 0]);
    c.stop(3);
    assert_eq!(c.failing_partitions(), [256, 0, 256]);
    assert_eq!(c.availability().outages[0].regions, ["eu"]);
}

#[test]
fn learners_serve_requests_but_cannot_change_the_layout() {
    let mut c = Cluster::linearizable(&["eu"; 3]);
    c.node(1).maintenance.state = LifecycleState::Learner;
    c.node(2).maintenance.state = LifecycleState::Learner;
    assert_eq!(c.failing_partitions(), [0; 3]);
    assert!(!c.availability().can_change_layout);
}

#[test]
fn full_and_failed_disks_accept_no_writes() {
    for mut c in [Cluster::eventual, Cluster::linearizable].map(|new| new(&["eu"; 3])) {
        c.node(1).disk_reserve_bytes = 1;
        assert_eq!(c.failing_partitions(), [0; 3]);
        c.node(2).has_failed_disk = true;
        assert_eq!(c.failing_partitions(), [0, 0, 256]);
    }
}

#[test]
fn fallbacks_count_only_in_sloppy_quorums() {
    let mut c = Cluster::eventual(&["eu"; 5]);
    c.stop(4);
    c.stop(5);
    assert_eq!(c.failing_partitions(), [0; 3]);
    c.quorums.sloppy = false;
    let [reads, r1_reads, writes] = c.failing_partitions();
    assert!((1..256).contains(&reads), "{reads}");
    assert_eq!((r1_reads, writes), (0, reads));
}

#[test]
fn availability_uses_the_bucket_quorums() {
    let mut c = Cluster::eventual(&["eu"; 3]);
    c.stop(3);
    c.quorums.pr = Quorum::All;
    assert_eq!(c.failing_partitions(), [256, 256, 0]);
    c.quorums = BucketQuorums {
        w: Quorum::Count(3),
        ..DEFAULTS
    };
    assert_eq!(c.failing_partitions(), [0, 0, 256]);
}

#[test]
fn a_local_quorum_fails_only_in_its_region() {
    let mut c = Cluster::eventual(&["eu", "eu", "eu", "us", "us", "us"]);
    c.stop(5);
    c.stop(6);
    assert_eq!(c.availability().outages[0].regions, ["us"]);
    assert_eq!(c.failing_partitions(), [256, 0, 256]);
    c.stop(4);
    assert_eq!(c.failing_partitions(), [0; 3]);
    c.quorums.w = Quorum::Each;
    assert_eq!(c.availability().outages[0].regions, ["eu"]);
}

/// All nodes are up, but the new layout has no majority unless the joining region votes.
#[test]
fn a_joining_region_that_does_not_vote_stops_linearizable_buckets() {
    let mut c = Cluster::linearizable(&["eu"; 3]);
    c.change_to(&["eu", "eu", "eu", "us", "us", "us"], &[]);
    assert_eq!(c.failing_partitions(), [0; 3]);
    (4..=6).for_each(|id| c.mark_recovering(id, 0, 200));
    assert_eq!(c.failing_partitions(), [200; 3]);
}

#[test]
fn the_survivor_of_a_forced_change_is_a_quorum() {
    for mut c in [Cluster::eventual, Cluster::linearizable].map(|new| new(&["eu"; 3])) {
        c.change_to(&["eu"; 3], &[2, 3]);
        assert_eq!(c.failing_partitions(), [0; 3]);
        assert!(c.availability().can_change_layout);
    }
}
