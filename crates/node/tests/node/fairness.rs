//! Exchanges that cannot finish do not delay the others.

use quorate_node::Limits;

use crate::harness::*;

/// One key of each vnode, in the order of the vnodes.
fn keys(c: &Cluster) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    for key in (0..).map(|i| format!("k{i}")) {
        if keys.iter().all(|known| c.vnode(known) != c.vnode(&key)) {
            keys.push(key);
        }
        if keys.len() == 8 {
            break;
        }
    }
    keys.sort_by_key(|key| c.vnode(key));
    keys
}

/// One node's disk is full, so it rejects all data of exchanges. The other two converge meanwhile,
/// also on later changes. The node catches up when its disk has space again.
#[test]
fn a_full_disk_does_not_delay_exchanges_of_other_nodes() {
    let limits = Limits {
        anti_entropy_interval: 4 * SECOND,
        ..Limits::default()
    };
    let mut c = Cluster::starting(3, limits);
    c.quietly(|c| c.run_in_steps(SECOND, MS));

    c.set_free_bytes(1, 1);
    let keys = keys(&c);
    c.quietly(|c| {
        c.store_record(0, &keys[0], &record_with(&[(foreign_dot(1), "early")], &[]));
        c.run_in_steps(10 * SECOND, MS);
        for (key, counter) in keys.iter().zip(2..).skip(1) {
            c.store_record(0, key, &record_with(&[(foreign_dot(counter), "late")], &[]));
        }
        c.run_in_steps(20 * SECOND, MS);
    });
    let lack = |c: &Cluster, at: usize| -> Vec<String> {
        let lacks = |key: &&String| c.nodes[at].inspect().stored(BUCKET, key).is_none();
        keys.iter().filter(lacks).cloned().collect()
    };
    assert_eq!(lack(&c, 2), [""; 0], "n2 lacks these");
    assert_eq!(lack(&c, 1), keys, "n1 has no room");
    c.set_free_bytes(1, 1_000_000);
    c.quietly(|c| c.run_in_steps(20 * SECOND, MS));
    assert_eq!(lack(&c, 1), [""; 0], "n1 lacks these");
}

/// Within one anti-entropy interval, each node compares each of its vnodes with every other
/// replica. The order of the preference list does not matter.
#[test]
fn every_pair_of_replicas_is_compared_in_each_interval() {
    let interval = 2 * SECOND;
    let limits = Limits {
        anti_entropy_interval: interval,
        ..Limits::default()
    };
    let mut c = Cluster::starting(4, limits);
    c.quietly(|c| c.run_in_steps(SECOND, MS));
    for node in &mut c.nodes {
        let oldest = node.maintenance_status().oldest;
        assert!(oldest.is_some_and(|o| !o.never), "they have met");
    }
    // The waits are random, so a round may take half as long again.
    c.quietly(|c| c.run_in_steps(5 * interval, MS));
    for (at, node) in c.nodes.iter_mut().enumerate() {
        let oldest = node.maintenance_status().oldest.expect("it has peers");
        assert!(oldest.seconds <= 3, "n{at}: {oldest:?}");
    }
}
