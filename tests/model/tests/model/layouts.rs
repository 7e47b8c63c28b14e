//! Checks that the rules of layout changes hold in every order of steps, and that the checker finds
//! a counter-example if one of them is left out.
//!
//! Each test prints the number of its states:
//! `cargo test --profile checked -p quorate-model layouts:: -- --ignored --nocapture`.

use quorate_model::layouts::amnesia::{self, CheckedProperty};
use quorate_model::layouts::transition::{Bounds, Defect};
use quorate_model::layouts::{ExplorationResult, agreement, explore, home};

/// The replicas of a key before and after the change, as bit sets of nodes.
const CHANGES: [(&str, [u8; 2]); 6] = [
    ("two of three move", [0b00111, 0b11001]),
    ("one of three moves", [0b00111, 0b01011]),
    ("nobody moves", [0b00111, 0b00111]),
    ("three become four", [0b00111, 0b01111]),
    ("four become three", [0b01111, 0b00111]),
    ("five become three", FIVE_BECOME_THREE),
];

const FIVE_BECOME_THREE: [u8; 2] = [0b11111, 0b00111];

fn print(what: &str, explored: &ExplorationResult) {
    println!(
        "{what}: {} states, {:.1} s",
        explored.states, explored.seconds
    );
    if let Some((steps, end)) = &explored.found {
        println!(
            "  after {} steps: {}\n  {end}",
            steps.len(),
            steps.join(", ")
        );
    }
}

fn change(layouts: [u8; 2], dead: u8, writes: usize) -> Bounds {
    Bounds {
        layouts: layouts.to_vec(),
        dead: vec![0, dead],
        gone: 0,
        writes,
        without: None,
    }
}

#[test]
#[ignore = "exhaustive"]
fn no_strict_read_misses_an_acknowledged_write() {
    for (name, layouts) in CHANGES {
        for (whom, dead) in [("nobody dead", 0), ("one declared dead", 0b00100)] {
            if layouts[1] & dead != 0 {
                continue;
            }
            let explored = explore(change(layouts, dead, 1));
            print(&format!("{name}, {whom}"), &explored);
            assert!(explored.found.is_none());
        }
    }
}

/// No strict read misses an acknowledged write if another layout is chosen before a change is
/// complete, even if that layout declares nodes dead. Leaving out a rule for this case breaks the
/// invariant.
#[test]
#[ignore = "exhaustive"]
fn strict_reads_hold_if_another_change_starts_early() {
    let dead = |dead: u8| vec![0, 0, dead];
    for (name, layouts, dead, without) in [
        ("one replica moves on", [0b001, 0b010, 0b100], dead(0), None),
        (
            "back to where it was",
            [0b0011, 0b1100, 0b0011],
            dead(0),
            None,
        ),
        ("on to others", [0b0011, 0b0110, 0b1100], dead(0), None),
        (
            "without one that stays",
            [0b0111, 0b1110, 0b1010],
            dead(0b0100),
            None,
        ),
        (
            "one replica moves on",
            [0b001, 0b010, 0b100],
            dead(0),
            Some(Defect::OvertakenTakesNothing),
        ),
        (
            "back to where it was",
            [0b001, 0b010, 0b001],
            dead(0),
            Some(Defect::LeaversTakeAll),
        ),
    ] {
        let explored = explore(Bounds {
            layouts: layouts.to_vec(),
            dead,
            gone: 0,
            writes: 1,
            without,
        });
        print(
            &format!("overtaken, {name}, without {without:?}"),
            &explored,
        );
        assert_eq!(explored.found.is_some(), without.is_some());
    }
}

/// Nodes that were declared dead may still run, as long as every majority contains a node that was
/// not. Of an even number of nodes, half may be declared dead. Then all the others together replace
/// the majority, and the dead nodes do not count.
#[test]
#[ignore = "exhaustive"]
fn every_majority_needs_a_node_that_was_not_declared_dead() {
    for (name, layouts, dead, without) in [
        ("one of two", [0b0011, 0b0110], 0b0001, None),
        (
            "one of two",
            [0b0011, 0b0110],
            0b0001,
            Some(Defect::DeadResponse),
        ),
        ("two of three", [0b00111, 0b11001], 0b00110, None),
    ] {
        let explored = explore(Bounds {
            without,
            ..change(layouts, dead, 1)
        });
        print(
            &format!("{name} is declared dead, without {without:?}"),
            &explored,
        );
        assert_eq!(
            explored.found.is_some(),
            name != "one of two" || without.is_some()
        );
    }
}

/// All nodes that were to take over the data fail during the change, and the previous nodes take it
/// back.
#[test]
#[ignore = "exhaustive"]
fn strict_reads_hold_if_all_joining_nodes_are_lost() {
    let explored = explore(Bounds {
        layouts: vec![0b0011, 0b1100, 0b0011],
        dead: vec![0; 3],
        gone: 0b1100,
        writes: 1,
        without: None,
    });
    print("those who joined are gone", &explored);
    assert!(explored.found.is_none());
}

/// A change is forced because no majority is left. It must not lose data that the remaining nodes
/// hold, nor any later write.
#[test]
#[ignore = "exhaustive"]
fn a_forced_change_loses_only_the_data_of_lost_nodes() {
    let cases = [
        ("two of three are gone", [0b00111, 0b11001], 0b00110, None),
        ("three of three are gone", [0b00111, 0b11000], 0b00111, None),
        ("three of five are gone", [0b11111, 0b00011], 0b11100, None),
        (
            "three of five are gone",
            [0b11111, 0b00011],
            0b11100,
            Some(Defect::OneLeftIsEnough),
        ),
        (
            "three of three are gone",
            [0b00111, 0b11000],
            0b00111,
            Some(Defect::NobodyIsRead),
        ),
    ];
    for (name, layouts, gone, without) in cases {
        let explored = explore(Bounds {
            gone,
            without,
            ..change(layouts, 0, 1)
        });
        print(&format!("{name}, without {without:?}"), &explored);
        assert_eq!(explored.found.is_some(), without.is_some());
    }
}

#[test]
#[ignore = "exhaustive"]
fn each_rule_of_a_layout_change_is_needed() {
    let two_move = CHANGES[0].1;
    for (defect, layouts, dead) in [
        (Defect::UnfencedWrites, two_move, 0),
        (Defect::UnfencedSources, two_move, 0),
        (Defect::OneSource, two_move, 0),
        (Defect::KeptCountsAsBootstrapped, FIVE_BECOME_THREE, 0),
        (Defect::NewQuorumSize, FIVE_BECOME_THREE, 0),
        (Defect::ReadsNewAtOnce, two_move, 0),
        (Defect::WritesNewAtOnce, two_move, 0),
        (Defect::WritesOldOnly, two_move, 0),
        (Defect::RetiredWhenBootstrapped, two_move, 0),
        (Defect::RetiredWhenNewKnow, two_move, 0),
        (Defect::OldReadsUntilRetired, two_move, 0b00100),
    ] {
        let explored = explore(Bounds {
            without: Some(defect),
            ..change(layouts, dead, 1)
        });
        print(&format!("without {defect:?}"), &explored);
        assert!(
            explored.found.is_some(),
            "no counter-example without the rule {defect:?}"
        );
    }
}

/// Checks that the rules hold during a change, and that the defect breaks them.
#[track_caller]
fn assert_needs(name: &str, layouts: [u8; 2], defect: Defect) {
    for without in [None, Some(defect)] {
        let explored = explore(Bounds {
            without,
            ..change(layouts, 0, 1)
        });
        print(&format!("{name}, without {without:?}"), &explored);
        assert_eq!(explored.found.is_some(), without.is_some());
    }
}

/// A keyspace gets another `n`, or other regions.
#[test]
#[ignore = "exhaustive"]
fn strict_reads_hold_while_a_keyspace_is_altered() {
    assert_needs("one becomes three", [0b001, 0b111], Defect::OldQuorumSize);
    assert_needs("three become one", [0b111, 0b001], Defect::NewQuorumSize);
    assert_needs("a region joins", [0b0011, 0b1111], Defect::OldQuorumSize);
    assert_needs("a region leaves", [0b1111, 0b1100], Defect::NewQuorumSize);
    assert_needs("all replicas move", [0b0011, 0b1100], Defect::WritesOldOnly);
}

#[test]
#[ignore = "exhaustive"]
fn three_replicas_become_five() {
    assert_needs("3 to 5", [0b00111, 0b11111], Defect::OldQuorumSize);
}

/// The next layout restores the previous `n`, at any time during the first change.
#[test]
#[ignore = "exhaustive"]
fn strict_reads_hold_if_an_alteration_is_reverted() {
    for layouts in [[0b001, 0b111, 0b001], [0b111, 0b001, 0b111]] {
        let explored = explore(Bounds {
            layouts: layouts.to_vec(),
            dead: vec![0; 3],
            gone: 0,
            writes: 1,
            without: None,
        });
        print(&format!("reverted, {layouts:?}"), &explored);
        assert!(explored.found.is_none());
    }
}

#[test]
#[ignore = "exhaustive"]
fn no_owner_misses_a_write_while_the_home_region_moves() {
    use home::Region::{Eu, Us};
    let changes: [[&[home::Region]; 2]; 5] = [
        [&[Eu, Us], &[Us, Eu]],
        [&[Eu], &[Us, Eu]],
        [&[Eu], &[Eu, Us]],
        [&[Eu, Us], &[Us]],
        [&[Eu], &[Us]],
    ];
    for layouts in changes {
        let without = None;
        let explored = explore(home::Bounds { layouts, without });
        print(&format!("home, {layouts:?}"), &explored);
        assert!(explored.found.is_none());
    }
}

#[test]
#[ignore = "exhaustive"]
fn each_rule_of_a_home_move_is_needed() {
    use home::Region::{Eu, Us};
    for defect in [
        home::Defect::WritesSkipOldHome,
        home::Defect::WritesSkipNewHome,
        home::Defect::ReadsSkipHome,
        home::Defect::ReadsNewHomeAtOnce,
        home::Defect::TrustsOwnCopy,
        home::Defect::EndsAtRetirement,
        home::Defect::NoCatchUp,
        home::Defect::NoBootstrap,
        home::Defect::HomeIsCutOff,
    ] {
        let explored = explore(home::Bounds {
            layouts: [&[Eu, Us], &[Us, Eu]],
            without: Some(defect),
        });
        print(&format!("home, without {defect:?}"), &explored);
        assert!(explored.found.is_some(), "{defect:?}");
    }
}

#[test]
#[ignore = "exhaustive"]
fn layout_consensus_chooses_one_layout_and_needs_each_rule() {
    let rounds = vec![0, 1, 0];
    let bounds = agreement::Bounds {
        nodes: 3,
        rounds: rounds.clone(),
        mortal: 0,
        forced: 0,
        without: None,
    };
    let holds = explore(bounds.clone());
    print("three rounds of two operators", &holds);
    assert!(holds.found.is_none());
    for defect in [
        agreement::Defect::OwnProposal,
        agreement::Defect::AnyAccepted,
        agreement::Defect::PromiseIgnored,
        agreement::Defect::NoMajority,
    ] {
        let explored = explore(agreement::Bounds {
            rounds: match defect {
                agreement::Defect::AnyAccepted => vec![0, 1, 1, 0],
                _ => rounds.clone(),
            },
            without: Some(defect),
            ..bounds.clone()
        });
        print(&format!("without {defect:?}"), &explored);
        assert!(
            explored.found.is_some(),
            "no counter-example without the rule {defect:?}"
        );
    }
}

/// Half of the nodes fail, and one operator forces a layout. If a majority had chosen a layout
/// before, at least one remaining node knows it, unless all nodes of that majority have failed.
#[test]
#[ignore = "exhaustive"]
fn a_forced_layout_is_the_one_that_was_chosen() {
    let bounds = agreement::Bounds {
        nodes: 4,
        rounds: vec![0, 1, 0],
        mortal: 0b1100,
        forced: 0b010,
        without: None,
    };
    let holds = explore(bounds.clone());
    print("one of three rounds is forced", &holds);
    assert!(holds.found.is_none());
    let explored = explore(agreement::Bounds {
        without: Some(agreement::Defect::ForcedByOne),
        ..bounds
    });
    print("without all that are left", &explored);
    assert!(explored.found.is_some());
}

/// Three acceptors, of which any one may be wiped.
fn one_wipe(proposers: &[usize]) -> amnesia::Bounds {
    amnesia::Bounds {
        acceptors: 3,
        proposers: proposers.to_vec(),
        wipeable: 0b111,
        wipes: 1,
        crashes: 0,
        mortal: 0,
        forced: 0,
        claim: CheckedProperty::Agreement,
        without: None,
    }
}

/// Checks that the claim holds within the bounds, and that each of the defects breaks it there.
#[track_caller]
fn assert_amnesia_needs(name: &str, bounds: &amnesia::Bounds, defects: &[amnesia::Defect]) {
    for without in [None].into_iter().chain(defects.iter().copied().map(Some)) {
        let explored = explore(amnesia::Bounds {
            without,
            ..bounds.clone()
        });
        print(&format!("{name}, without {without:?}"), &explored);
        assert_eq!(explored.found.is_some(), without.is_some(), "{name}");
    }
}

#[test]
#[ignore = "exhaustive"]
fn amnesia_of_one_node_at_a_time_keeps_agreement() {
    use amnesia::Defect::{AmnesiacVotes, NoOwnAccept, NoOwnPromise, RecoversFromOne};
    let defects = [AmnesiacVotes, RecoversFromOne, NoOwnPromise, NoOwnAccept];
    assert_amnesia_needs("one wipe", &one_wipe(&[0, 1]), &defects);
    let bounds = amnesia::Bounds {
        wipes: 3,
        ..one_wipe(&[0, 1])
    };
    assert_amnesia_needs("successive wipes", &bounds, &[]);
    let bounds = amnesia::Bounds {
        crashes: 1,
        ..one_wipe(&[0, 1])
    };
    assert_amnesia_needs("a wipe and a crash", &bounds, &[]);
}

/// The `Accept` of an ended proposal can still arrive, and rests on a forgotten promise. So it is
/// not enough that a recovery waits for running proposals.
#[test]
#[ignore = "exhaustive"]
fn amnesia_recovery_requires_the_proposers_own_vote() {
    let bounds = amnesia::Bounds {
        wipeable: 0b001,
        ..one_wipe(&[0, 1, 2])
    };
    let defects = [amnesia::Defect::WaitsInsteadOfOwnVote];
    assert_amnesia_needs("three ballots", &bounds, &defects);
}

#[test]
#[ignore = "exhaustive"]
fn amnesia_with_three_ballots_or_five_nodes_keeps_agreement() {
    assert_amnesia_needs("three ballots, any wipe", &one_wipe(&[0, 1, 2]), &[]);
    let bounds = amnesia::Bounds {
        acceptors: 5,
        wipeable: 0b100,
        ..one_wipe(&[0, 1])
    };
    assert_amnesia_needs("five nodes", &bounds, &[]);
}

#[test]
#[ignore = "exhaustive"]
fn amnesia_recovery_queries_proposers_that_are_not_acceptors() {
    let defects = [amnesia::Defect::SkipsProposer];
    assert_amnesia_needs("leaving proposer", &one_wipe(&[3, 0]), &defects);
}

#[test]
#[ignore = "exhaustive"]
fn amnesia_ends_after_a_power_loss_of_all_nodes() {
    let bounds = amnesia::Bounds {
        crashes: 3,
        claim: CheckedProperty::Recovery,
        ..one_wipe(&[0])
    };
    let defects = [amnesia::Defect::OnlyRecoveredRespond];
    assert_amnesia_needs("power loss", &bounds, &defects);
}

/// Node 2 fails permanently, so a wiped node cannot recover. Node 1 forces a layout.
#[test]
#[ignore = "exhaustive"]
fn amnesia_does_not_block_a_forced_change() {
    use amnesia::Defect::{ForcedByOne, ForcedNeedsRecovered, WaitsInsteadOfOwnVote};
    let forced = |first: usize| amnesia::Bounds {
        mortal: 0b100,
        forced: 0b10,
        ..one_wipe(&[first, 1])
    };
    assert_amnesia_needs("forced, dead proposer", &forced(2), &[ForcedByOne]);
    let defects = [WaitsInsteadOfOwnVote];
    assert_amnesia_needs("forced, live proposer", &forced(0), &defects);
    let bounds = amnesia::Bounds {
        crashes: 1,
        claim: CheckedProperty::ForcedChange,
        ..forced(2)
    };
    assert_amnesia_needs("forced, progress", &bounds, &[ForcedNeedsRecovered]);
}

/// Nodes 0 and 1 both force a layout, below or above the ballot of the dead node.
#[test]
#[ignore = "exhaustive"]
fn amnesia_keeps_agreement_between_forced_changes() {
    for (proposers, forced, defects) in [
        ([2, 0, 1], 0b110, &[][..]),
        ([0, 2, 1], 0b101, &[amnesia::Defect::LateAcceptFromDead]),
        ([0, 1, 2], 0b011, &[]),
    ] {
        let bounds = amnesia::Bounds {
            crashes: 1,
            mortal: 0b100,
            forced,
            ..one_wipe(&proposers)
        };
        assert_amnesia_needs(&format!("two forced, {proposers:?}"), &bounds, defects);
    }
}
