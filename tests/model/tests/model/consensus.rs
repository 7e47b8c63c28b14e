//! Checks the rules of linearizable buckets. They hold in every order of steps within small bounds,
//! and each defect breaks them.
//!
//! Each test prints its numbers of states and its traces:
//! `cargo test --profile checked -p quorate-model consensus:: -- --ignored --nocapture`.

use std::time::Instant;

use quorate_model::consensus::Batch::{Empty, Write};
use quorate_model::consensus::Step::{
    Crash, Exchange, Introduce, Learn, LoseDisk, Outbid, Prepare, Propose, Read, Vote,
};
use quorate_model::consensus::{Bounds, Budget, Defect, LINEARIZABLE, RESPONSES, Step};
use stateright::{Checker, HasDiscoveries, Model};

/// Node 0 begins a term with the help of node 1, and catches up.
const FIRST_TERM: [Step; 3] = [Prepare(0), Vote(1, 0), Read(0, 1)];

/// The same among five replicas. Node 1 has then voted for a write, and has lost its disk.
const LOST_VOTE: [Step; 8] = [
    Prepare(0),
    Vote(1, 0),
    Vote(2, 0),
    Read(0, 1),
    Read(0, 2),
    Propose(0, Write),
    Vote(1, 0),
    LoseDisk(1),
];

/// Node 1 exchanges with three of five replicas, but not with the owner.
const RECOVERY: [Step; 3] = [Exchange(1, 2), Exchange(1, 3), Exchange(1, 4)];

/// All nodes of a replacement learn of the new layout.
const LEARNING: [Step; 4] = [Learn(0), Learn(1), Learn(2), Learn(3)];

/// The new replicas copy from all old ones, except node 0.
const COPIES: [Step; 4] = [
    Exchange(1, 2),
    Exchange(2, 1),
    Exchange(3, 1),
    Exchange(3, 2),
];

/// Explores in breadth-first order. Returns whether the invariant holds.
#[track_caller]
fn check(name: &str, bounds: Bounds) -> bool {
    let began = Instant::now();
    let checker = bounds
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    let states = checker.unique_state_count();
    let seconds = began.elapsed().as_secs_f64();
    println!("{name}: {states} states, {seconds:.1} s");
    let Some(path) = checker.discovery(LINEARIZABLE) else {
        assert!(
            checker.discovery(RESPONSES).is_some(),
            "{name}: no takeover"
        );
        return true;
    };
    let breach = path.last_state().breach().expect("the invariant is broken");
    println!("  {breach:?} after {:?}", path.into_actions());
    false
}

/// Checks that the rules hold within the bounds, and that each of the defects breaks them there.
#[track_caller]
fn assert_needs(name: &str, bounds: &Bounds, defects: &[Defect]) {
    assert!(check(name, bounds.clone()), "{name}");
    for defect in defects {
        let bounds = Bounds {
            without: Some(*defect),
            ..bounds.clone()
        };
        let name = format!("{name}, {defect:?}");
        assert!(!check(&name, bounds), "{name}");
    }
}

fn budget(prepares: [u8; 2], writes: u8, reads: u8) -> Budget {
    Budget {
        prepares,
        writes,
        reads,
        ..Budget::default()
    }
}

/// Node 3 replaces node 0, one of three replicas.
fn replacement(budget: Budget, script: &[&[Step]]) -> Bounds {
    Bounds {
        new: Some(0b1110),
        script: script.concat(),
        ..Bounds::new(3, budget)
    }
}

/// The same, and node 0 is declared dead.
fn dead_owner(budget: Budget, script: &[&[Step]]) -> Bounds {
    Bounds {
        dead: 0b1,
        ..replacement(budget, script)
    }
}

#[test]
#[ignore = "exhaustive"]
fn takeovers_are_linearizable() {
    let defects = [
        Defect::IgnoresAccepted,
        Defect::ContinuesForeignTerm,
        Defect::NoCatchUp,
        Defect::ReadsBeforePromise,
        Defect::ComputesBeforeChosen,
        Defect::UnconfirmedRead,
        Defect::MergeBeforeChosen,
        Defect::TrimsEarly,
    ];
    assert_needs("takeovers", &Bounds::new(3, budget([2, 1], 2, 1)), &defects);
}

#[test]
#[ignore = "exhaustive"]
fn expiry_and_tokens_do_not_depend_on_the_clock_of_the_next_owner() {
    let bounds = Bounds {
        clocks: [20, 1],
        ..Bounds::new(3, budget([1, 1], 2, 2))
    };
    assert_needs(
        "clocks",
        &bounds,
        &[Defect::UnloggedExpiry, Defect::TokenIsClock],
    );
}

#[test]
#[ignore = "exhaustive"]
fn competing_proposers_are_linearizable() {
    assert_needs("duels", &Bounds::new(3, budget([2, 2], 2, 0)), &[]);
    assert_needs("three writes", &Bounds::new(3, budget([1, 1], 3, 1)), &[]);
}

/// Each proposer has an entry that only its own acceptor has accepted. Node 0 then restarts.
#[test]
#[ignore = "exhaustive"]
fn an_adopted_entry_is_not_chosen_yet() {
    let budget = Budget {
        crashes: 1,
        ..budget([2, 2], 2, 1)
    };
    let second_term = [Outbid(2), Vote(1, 2), Read(2, 1)];
    let writes = [Propose(0, Write), Propose(2, Write), Crash(0)];
    let bounds = Bounds {
        script: [FIRST_TERM, second_term, writes].concat(),
        ..Bounds::new(3, budget)
    };
    assert_needs("adoption", &bounds, &[Defect::MergesAdopted]);
}

#[test]
#[ignore = "exhaustive"]
fn a_late_request_changes_no_response() {
    let budget = Budget {
        late_requests: 1,
        ..budget([1, 1], 2, 1)
    };
    let defects = [Defect::StaleAcceptOverwrites];
    assert_needs("late request", &Bounds::new(3, budget), &defects);
}

#[test]
#[ignore = "exhaustive"]
fn anti_entropy_changes_no_response() {
    let budget = Budget {
        exchanges: 1,
        ..budget([1, 1], 2, 1)
    };
    assert_needs("anti-entropy", &Bounds::new(3, budget), &[]);
}

#[test]
#[ignore = "exhaustive"]
fn a_crash_loses_no_vote() {
    let budget = Budget {
        crashes: 1,
        ..budget([1, 1], 2, 0)
    };
    let bounds = Bounds {
        delays_syncs: true,
        ..Bounds::new(3, budget)
    };
    assert_needs("crash", &bounds, &[Defect::VotesBeforeSync]);
}

#[test]
#[ignore = "exhaustive"]
fn a_lost_disk_loses_no_vote() {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 2, 0)
    };
    let bounds = Bounds {
        delays_syncs: true,
        ..Bounds::new(3, budget)
    };
    let defects = [Defect::AmnesiacVotes, Defect::ReportsOnlySyncedRow];
    assert_needs("lost disk", &bounds, &defects);
}

#[test]
#[ignore = "exhaustive"]
fn one_of_five_replicas_recovers_from_all_others() {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 2, 0)
    };
    let takeover = [Vote(2, 0), Outbid(4), Vote(3, 4), Vote(1, 4)];
    let bounds = Bounds {
        script: [&LOST_VOTE[..], &RECOVERY, &takeover].concat(),
        ..Bounds::new(5, budget)
    };
    assert_needs("five replicas", &bounds, &[Defect::RecoversFromMajority]);
}

#[test]
#[ignore = "exhaustive"]
fn a_replica_is_replaced() {
    let bounds = Bounds {
        proposers: [0, 3],
        ..replacement(budget([2, 1], 1, 1), &[&FIRST_TERM])
    };
    assert_needs("replacement", &bounds, &[]);
}

#[test]
#[ignore = "exhaustive"]
fn an_owner_is_declared_dead() {
    assert_needs("dead owner", &dead_owner(budget([1, 1], 2, 0), &[]), &[]);
}

#[test]
#[ignore = "exhaustive"]
fn a_round_needs_a_majority_in_both_layouts() {
    let copies = [Exchange(1, 0), Exchange(2, 0), Exchange(3, 0)];
    let script = [&LEARNING[..], &FIRST_TERM, &COPIES, &copies];
    let bounds = Bounds {
        proposers: [0, 3],
        ..replacement(budget([1, 1], 1, 1), &script)
    };
    assert_needs("joint quorum", &bounds, &[Defect::NoJointQuorum]);
}

#[test]
#[ignore = "exhaustive"]
fn the_new_layout_keeps_a_chosen_entry() {
    let script = [&FIRST_TERM[..], &[Propose(0, Write), Vote(1, 0)], &LEARNING];
    let bounds = dead_owner(budget([1, 1], 2, 0), &script);
    let defects = [Defect::KeepsVotes, Defect::RowNotCopied];
    assert_needs("chosen entry", &bounds, &defects);
}

#[test]
#[ignore = "exhaustive"]
fn the_old_layout_chooses_no_entry_after_the_data_is_copied() {
    let script = [&FIRST_TERM[..], &LEARNING[1..], &COPIES];
    let bounds = dead_owner(budget([1, 1], 2, 0), &script);
    assert_needs("fence", &bounds, &[Defect::UnfencedVote]);
}

/// The first and the last node propose, while the replicas change from `old` to `new`.
fn alteration(old: u8, new: u8, budget: Budget) -> Bounds {
    Bounds {
        old,
        new: Some(new),
        ..Bounds::new((old | new).count_ones() as usize, budget)
    }
}

/// All nodes learn of the new layout, and copy from all old replicas.
fn bootstrap() -> Vec<Step> {
    let copies = (0..5).flat_map(|node| (0..5).map(move |source| Exchange(node, source)));
    (0..5).map(Learn).chain(copies).collect()
}

#[test]
#[ignore = "exhaustive"]
fn one_replica_becomes_three_and_three_become_one() {
    let budget = budget([1, 1], 1, 1);
    let more = alteration(0b1, 0b111, budget);
    let fewer = alteration(0b111, 0b1, budget);
    assert_needs("1 to 3", &more, &[Defect::OldQuorumSize]);
    assert_needs("3 to 1", &fewer, &[Defect::NewQuorumSize]);
}

/// The change is complete, and the owner has then proposed a write.
#[test]
#[ignore = "exhaustive"]
fn three_replicas_become_five() {
    let term = [Prepare(0), Vote(1, 0), Vote(2, 0), Read(0, 1), Read(0, 2)];
    let complete = [Learn(0), Learn(4)];
    let write = [Propose(0, Write)];
    let bounds = Bounds {
        script: [&bootstrap()[..], &complete, &term, &write].concat(),
        ..alteration(0b111, 0b11111, budget([1, 1], 1, 1))
    };
    assert_needs("3 to 5", &bounds, &[Defect::OldQuorumSize]);
}

/// The owner has chosen an entry with the votes of the two replicas that leave.
#[test]
#[ignore = "exhaustive"]
fn five_replicas_become_three() {
    let term = [Prepare(0), Vote(3, 0), Vote(4, 0), Read(0, 3), Read(0, 4)];
    let write = [Propose(0, Write), Vote(3, 0), Vote(4, 0)];
    let bounds = Bounds {
        proposers: [0, 2],
        script: [&term[..], &write, &bootstrap()].concat(),
        ..alteration(0b11111, 0b111, budget([1, 1], 2, 1))
    };
    assert_needs("5 to 3", &bounds, &[Defect::RowNotCopied]);
}

#[test]
#[ignore = "exhaustive"]
fn all_replicas_move_to_another_region() {
    let bounds = alteration(0b11, 0b1100, budget([1, 1], 1, 1));
    assert_needs("other region", &bounds, &[Defect::NoJointQuorum]);
}

/// The owner leaves the layout while a new replica recovers, whose vote it has counted.
#[test]
#[ignore = "exhaustive"]
fn a_recovery_restarts_when_a_layout_retires() {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 1, 1)
    };
    let copies = [Exchange(1, 0), Exchange(2, 0), Exchange(3, 0)];
    let term = [Prepare(0), Vote(1, 0), Vote(2, 0), Read(0, 1)];
    let write = [Propose(0, Write), Vote(1, 0), Vote(2, 0), Propose(0, Empty)];
    let script = [&LEARNING[..], &COPIES, &copies, &term, &write];
    let bounds = Bounds {
        proposers: [0, 3],
        ..replacement(budget, &script)
    };
    assert_needs("retirement", &bounds, &[Defect::RecoveryOutlastsLayout]);
}

/// A recovery skips a node that is declared dead. So that node must not collect votes.
#[test]
#[ignore = "exhaustive"]
fn a_dead_node_does_not_propose() {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 1, 1)
    };
    let terms = [Prepare(2), Vote(1, 2), Read(2, 1), Prepare(0), Vote(1, 0)];
    let bounds = dead_owner(budget, &[&LEARNING, &COPIES, &terms, &[LoseDisk(1)]]);
    assert_needs("dead proposer", &bounds, &[Defect::DeadNodeProposes]);
}

/// A dead node that has not heard of the new layout still collects votes. So a recovery that skips
/// it must fence the other voters.
#[test]
#[ignore = "exhaustive"]
fn a_recovery_fences_its_sources() {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 2, 0)
    };
    let learning = [Learn(1), Learn(3), Learn(4)];
    let copies = [
        Exchange(3, 1),
        Exchange(3, 4),
        Exchange(4, 1),
        Exchange(4, 3),
    ];
    let bounds = Bounds {
        new: Some(0b11010),
        dead: 0b1,
        script: [&LOST_VOTE[..], &learning, &RECOVERY, &copies, &[Vote(2, 0)]].concat(),
        ..Bounds::new(5, budget)
    };
    assert_needs("unfenced source", &bounds, &[Defect::RecoversUnfenced]);
}

/// Node 2 starts empty, and joins two replicas. It may lose its disk once.
fn join(script: &[&[Step]]) -> Bounds {
    let budget = Budget {
        losses: 1,
        ..budget([1, 1], 1, 1)
    };
    Bounds {
        joiner: Some(2),
        proposers: [0, 1],
        script: script.concat(),
        ..alteration(0b11, 0b111, budget)
    }
}

/// Both old replicas respond to the joiner.
const INTRODUCTIONS: [Step; 2] = [Introduce(2, 0), Introduce(2, 1)];

#[test]
#[ignore = "exhaustive"]
fn a_wiped_joiner_does_not_vote_as_if_it_were_new() {
    let retirement = [Learn(0), Learn(1), Learn(0), Learn(1)];
    let bounds = join(&[&bootstrap(), &retirement]);
    let defects = [Defect::JoinerVotesAsNew, Defect::RecoveryCoversChange];
    assert_needs("wiped joiner", &bounds, &defects);
}

#[test]
fn a_bootstrapping_joiner_votes_if_it_is_new_or_recovered_before_the_change() {
    let may_vote = |script: &[&[Step]]| {
        let bounds = join(&[&script.concat(), &[Prepare(0)]]);
        let mut steps = Vec::new();
        bounds.actions(&bounds.init_states()[0], &mut steps);
        steps.contains(&Vote(2, 0))
    };
    let change = &LEARNING[..3];
    let wipe = &[LoseDisk(2)][..];
    assert!(!may_vote(&[change]));
    assert!(may_vote(&[change, &INTRODUCTIONS]));
    assert!(may_vote(&[&INTRODUCTIONS, wipe, &INTRODUCTIONS, change]));
    assert!(!may_vote(&[&INTRODUCTIONS, wipe, change, &INTRODUCTIONS]));
}
