//! Members that join, die, move, pause and are cut off, on a simulated network.

mod network;

use std::collections::{BTreeMap, BTreeSet};

use network::{Network, address, millis, secs};
use quorate_gossip::{ADDRESS_BYTES_MAX, Input, NAME_BYTES_MAX, PACKET_MAX, State};
use quorate_ring::NodeId;

#[test]
fn all_members_find_each_other_through_one_seed() {
    for count in [2, 3, 5, 50] {
        let mut network = Network::empty(count);
        network.loss_percent = 5;
        let seed = BTreeMap::from([(NodeId(1), address(1, 0))]);
        for node in 1..=count {
            network.add(NodeId(node), address(node, 0), seed.clone());
        }
        let took = network.until(secs(60), Network::agrees);
        assert!(took.is_some(), "{count} members");
    }
}

#[test]
#[ignore = "slow"]
fn only_a_dead_member_is_declared_down() {
    for count in [2, 3, 5, 50] {
        for seed in 0..3 {
            let mut network = Network::new(count, seed);
            network.loss_percent = 5;
            network.until(secs(60), Network::agrees).expect("all join");
            network.kill(NodeId(2));
            let took = network.until(secs(60), Network::agrees);
            assert!(took.is_some(), "{count} members, seed {seed}");
            assert_eq!(network.false_positives, []);
        }
    }
}

#[test]
fn all_members_report_a_suspect_before_it_is_declared_down() {
    let mut network = Network::new(20, 1);
    network.until(secs(60), Network::agrees).expect("all join");
    network.kill(NodeId(2));
    network
        .until(secs(7), |network| network.suspected.len() == 19)
        .expect("all suspect it");
    assert!(network.suspected.iter().all(|(_, suspect)| *suspect == 2));
    assert!(!network.agrees());
}

#[test]
fn a_leaving_member_is_down_at_once() {
    let mut network = Network::new(5, 1);
    network.until(secs(60), Network::agrees).expect("all join");
    network.input(2, Input::Leave);
    network.kill(NodeId(2));
    let took = network.until(secs(2), Network::agrees);
    assert!(took.is_some());
}

/// The new generation may be higher than the last one, or lower, as after a restore of the
/// directory from a backup.
#[test]
fn a_member_with_a_new_address_is_found() {
    for generation in [9, 1] {
        let mut network = Network::new(5, 2);
        network.kill(NodeId(2));
        network.start(NodeId(2), address(2, 0), 5);
        network.until(secs(60), Network::agrees).expect("all join");
        network.kill(NodeId(2));
        network.run(secs(1));
        network.start(NodeId(2), address(2, 1), generation);
        let is_found = |network: &Network| {
            [1, 3, 4, 5].into_iter().all(|node| {
                let mut members = network.gossip(node).members();
                members.any(|m| m.identity.quic == address(2, 1) && m.state == State::Alive)
            })
        };
        let took = network.until(secs(10), is_found);
        assert!(took.is_some(), "generation {generation}");
        network.run(secs(60));
        assert!(network.agrees(), "generation {generation}");
    }
}

#[test]
#[ignore = "slow"]
fn separated_halves_find_each_other_again() {
    for (count, seed) in [(2, 0), (5, 0), (5, 1), (50, 0), (50, 1), (50, 2)] {
        let mut network = Network::new(count, seed);
        network.until(secs(60), Network::agrees).expect("all join");
        network.isolate(&[1, 2][..(count as usize / 2).min(2)]);
        let is_lost = |network: &Network| network.belief(count, 1) == Some(State::Down);
        let took = network.until(secs(120), is_lost);
        took.expect("the majority declares the minority down");
        network.run(secs(120));
        network.heal();
        let took = network.until(secs(15), Network::agrees);
        assert!(took.is_some(), "{count} members, seed {seed}");
    }
}

#[test]
fn a_broken_link_between_two_members_declares_none_down() {
    let mut network = Network::new(5, 4);
    network.until(secs(60), Network::agrees).expect("all join");
    network.cut(1, 2);
    for _ in 0..600 {
        network.run(secs(1));
        assert_ne!(network.belief(1, 2), Some(State::Down));
        assert_ne!(network.belief(2, 1), Some(State::Down));
    }
}

#[test]
fn a_paused_member_suspects_no_other_and_rejoins() {
    for pause in [secs(1), secs(3), secs(10), secs(60)] {
        for seed in 0..5 {
            let mut network = Network::new(5, seed);
            network.until(secs(60), Network::agrees).expect("all join");
            let before = network.gossip(2).counts().suspicions;
            network.stop(NodeId(2), pause);
            network.run(pause);
            let took = network.until(secs(30), Network::agrees);
            assert!(took.is_some(), "{pause:?}, seed {seed}");
            network.run(secs(30));
            assert!(network.agrees());
            let suspicions = network.gossip(2).counts().suspicions - before;
            assert_eq!(suspicions, 0, "{pause:?}, seed {seed}");
            assert_eq!(network.false_positives, []);
        }
    }
}

/// Runs twenty minutes with a member that is paused again and again.
#[test]
#[ignore = "slow"]
fn a_slow_member_does_not_get_others_declared_down() {
    for seed in 0..3 {
        let mut network = Network::new(5, seed);
        network.loss_percent = 5;
        network.until(secs(60), Network::agrees).expect("all join");
        for _ in 0..40 {
            network.stop(NodeId(2), secs(10));
            network.run(secs(20));
            for _ in 0..10 {
                network.stop(NodeId(2), millis(700));
                network.run(secs(1));
            }
        }
        assert_eq!(network.false_positives, [], "seed {seed}");
    }
}

/// The round trips are as long as the documentation of the `network` setting allows.
#[test]
fn distant_members_are_not_suspected() {
    let mut network = Network::new(5, 9);
    network.delay_ms = 150..200;
    network.until(secs(60), Network::agrees).expect("all join");
    network.run(secs(600));
    assert!(network.agrees());
    for node in 1..=5 {
        assert_eq!(network.gossip(node).counts().suspicions, 0, "node {node}");
    }
}

#[test]
fn a_member_that_missed_a_layout_learns_which_node_has_it() {
    let mut network = Network::new(5, 6);
    network.until(secs(60), Network::agrees).expect("all join");
    for node in 1..=5 {
        network.input(node, Input::Layout(1));
    }
    network.run(secs(10));
    assert_eq!(network.asked(4), &BTreeSet::new());
    network.cut(2, 4);
    network.run(secs(1));
    network.input(2, Input::Layout(2));
    network.run(secs(10));
    assert!(network.asked(3).contains(&NodeId(2)), "node 2 knows it");
    assert!(
        !network.asked(4).is_empty(),
        "node 4 asks until it knows the layout"
    );
    assert!(
        !network.asked(4).contains(&NodeId(2)),
        "node 2 is unreachable"
    );
    assert_eq!(network.asked(2), &BTreeSet::new());
}

/// Uses names and addresses of the maximum length, and longer ones.
#[test]
fn packets_stay_within_the_maximum_length() {
    let mut network = Network::empty(7);
    let long = |node: u64, length: usize| format!("{}{node:03}", "a".repeat(length - 3));
    let lengths = [ADDRESS_BYTES_MAX, ADDRESS_BYTES_MAX + 1];
    let known_addresses: BTreeMap<NodeId, String> = (1..=20)
        .map(|n| (NodeId(n), long(n, lengths[usize::from(n == 20)])))
        .collect();
    for (node, address) in &known_addresses {
        network.add(*node, address.clone(), known_addresses.clone());
    }
    network.until(secs(120), Network::agrees).expect("all join");
    network.kill(NodeId(2));
    network.run(secs(60));
    assert!(network.agrees());
    let mut members = network.gossip(1).members();
    let last = members.find(|m| m.identity.node == NodeId(20)).unwrap();
    assert_eq!(
        last.identity.quic, "",
        "an address that is too long is cleared"
    );
    assert!(last.identity.name.len() <= NAME_BYTES_MAX && PACKET_MAX < 1_200);
}

#[test]
fn packets_with_a_false_source_are_rejected() {
    let mut network = Network::new(2, 8);
    network.until(secs(60), Network::agrees).expect("all join");
    for packet in [&b""[..], b"x", &[7; 40], &[32, 0], &[33; 200]] {
        let before = network.gossip(1).counts().rejected;
        network.input(1, Input::Packet(NodeId(2), packet));
        assert_eq!(
            network.gossip(1).counts().rejected,
            before + 1,
            "{packet:?}"
        );
    }
    assert!(network.agrees());
}

#[test]
fn equal_seeds_give_equal_runs() {
    let run = |seed| {
        let mut network = Network::new(10, seed);
        network.loss_percent = 10;
        network.run(secs(20));
        network.kill(NodeId(3));
        network.stop(NodeId(4), secs(5));
        network.run(secs(60));
        network.trace
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
