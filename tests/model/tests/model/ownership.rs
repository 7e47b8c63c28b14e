//! Checks the rule of write ownership (R19) in every order of steps. One replica owns while the
//! assumptions hold, each exception allows two owners, and each part of the algorithm is needed.
//!
//! Each test prints its numbers of states and its traces:
//! `cargo test --profile checked -p quorate-model ownership:: -- --ignored --nocapture`.

use quorate_model::layouts::explore;
use quorate_model::ownership::{Bounds, CheckedProperty, Defect, Exception};

/// One of two replicas is replaced.
const REPLACEMENT: [u8; 2] = [0b011, 0b110];

/// One of two replicas leaves, and joins again.
const RETURN: [u8; 3] = [0b11, 0b01, 0b11];

/// The exceptions that failures of nodes and networks cause.
const FAILURES: [Exception; 6] = [
    Exception::PermissionTimeout,
    Exception::LostConnection,
    Exception::SlowConnection,
    Exception::UnnoticedRestart,
    Exception::Crash,
    Exception::UnknownOutcome,
];

/// Returns the shortest trace that breaks the claim, if there is one.
fn check(bounds: &Bounds) -> Option<String> {
    let explored = explore(bounds.clone());
    let states = explored.states;
    let seconds = explored.seconds;
    println!("{bounds:?}: {states} states, {seconds:.1} s");
    let trace = explored.found?.0.join(", ");
    println!("  {trace}");
    Some(trace)
}

#[track_caller]
fn assert_holds(bounds: &Bounds) {
    assert_eq!(check(bounds), None, "{bounds:?}");
}

/// Two replicas with all harmless events: a planned stop, a glitch, idle peers, an avoided node.
fn pair(claim: CheckedProperty) -> Bounds {
    Bounds {
        stops: 1,
        glitches: 1,
        are_idle: true,
        avoided: Some(0),
        ..Bounds::new(claim, 2)
    }
}

/// The same with these exceptions, and one fault.
fn failing_pair(claim: CheckedProperty, exceptions: &[Exception]) -> Bounds {
    Bounds {
        exceptions: exceptions.to_vec(),
        faults: 1,
        ..pair(claim)
    }
}

fn recovering_pair(exceptions: &[Exception]) -> Bounds {
    Bounds {
        glitches: 0,
        ..failing_pair(CheckedProperty::Recovery, exceptions)
    }
}

fn change(claim: CheckedProperty, layouts: &[u8]) -> Bounds {
    Bounds {
        layouts: layouts.to_vec(),
        writes: 2,
        ..Bounds::new(claim, 2)
    }
}

/// The cases without an exception.
fn healthy(claim: CheckedProperty) -> [Bounds; 6] {
    let three = Bounds::new(claim, 3);
    [
        Bounds {
            writes: 4,
            stops: 2,
            ..pair(claim)
        },
        Bounds {
            glitches: 2,
            are_idle: false,
            ..pair(claim)
        },
        Bounds {
            writes: 2,
            stops: 1,
            ..three.clone()
        },
        three,
        change(claim, &REPLACEMENT),
        Bounds {
            writes: 3,
            ..change(claim, &RETURN)
        },
    ]
}

fn one_hangs(claim: CheckedProperty) -> Bounds {
    Bounds {
        hung: Some(0),
        ..Bounds::new(claim, 3)
    }
}

/// Requires that the claim holds within the bounds, and that each defect breaks it there.
#[track_caller]
fn assert_needed(bounds: &Bounds, defects: &[Defect]) {
    assert_holds(bounds);
    for defect in defects {
        let without = Some(*defect);
        let found = check(&Bounds {
            without,
            ..bounds.clone()
        });
        assert!(found.is_some(), "no counter-example for {defect:?}");
    }
}

/// Requires that the exception alone allows two owners, and that the shortest trace has this step.
#[track_caller]
fn assert_two_own(bounds: Bounds, exception: Exception, step: &str) {
    assert_holds(&bounds);
    let trace = check(&Bounds {
        exceptions: vec![exception],
        faults: 1,
        ..bounds
    })
    .expect("two replicas own");
    assert!(trace.contains(step), "{trace}");
}

#[test]
#[ignore = "exhaustive"]
fn ownership_is_exclusive_without_exceptions() {
    healthy(CheckedProperty::OneOwner)
        .iter()
        .for_each(assert_holds);
    assert_holds(&one_hangs(CheckedProperty::OneOwner));
}

#[test]
#[ignore = "exhaustive"]
fn no_replica_deadlocks_or_withholds_ownership() {
    healthy(CheckedProperty::Progress)
        .iter()
        .for_each(assert_holds);
    assert_holds(&Bounds {
        stops: 0,
        ..failing_pair(CheckedProperty::Progress, &FAILURES)
    });
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_after_a_permission_timeout() {
    let bounds = Bounds::new(CheckedProperty::OneOwner, 2);
    assert_two_own(bounds, Exception::PermissionTimeout, "TimeOutPermission");
}

/// One lost connection is enough. The connection in the other direction still works.
#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_after_a_false_suspicion() {
    let bounds = Bounds::new(CheckedProperty::OneOwner, 2);
    assert_two_own(bounds, Exception::LostConnection, "Disconnect");
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_if_a_restarted_node_connects_slowly() {
    assert_two_own(
        pair(CheckedProperty::OneOwner),
        Exception::SlowConnection,
        "TimeOut",
    );
}

/// The restarted node gets the permission of its peer. Then the peer notices the end of the old
/// connection, and takes the node for down.
#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_if_a_restart_is_detected_late() {
    assert_two_own(
        pair(CheckedProperty::OneOwner),
        Exception::UnnoticedRestart,
        "Start",
    );
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_while_a_crashed_nodes_write_is_in_flight() {
    assert_two_own(
        Bounds::new(CheckedProperty::OneOwner, 2),
        Exception::Crash,
        "Crash",
    );
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_after_an_unknown_outcome() {
    let bounds = Bounds::new(CheckedProperty::OneOwner, 2);
    assert_two_own(bounds, Exception::UnknownOutcome, "AbandonWrites");
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_if_a_replica_declared_dead_still_runs() {
    let bounds = change(CheckedProperty::OneOwner, &REPLACEMENT);
    assert_two_own(bounds, Exception::DeclaredDead, "LearnLayouts");
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_if_a_write_outlasts_its_layout() {
    let bounds = change(CheckedProperty::OneOwner, &REPLACEMENT);
    assert_two_own(bounds, Exception::WriteOutlastsLayout, "LearnLayouts");
}

#[test]
#[ignore = "exhaustive"]
fn two_owners_are_possible_if_quorums_do_not_overlap() {
    let bounds = Bounds::new(CheckedProperty::OneOwner, 2);
    assert_two_own(bounds, Exception::WeakQuorum, "EndWrites");
}

#[test]
#[ignore = "exhaustive"]
fn each_region_has_an_owner_with_local_conditions() {
    let bounds = Bounds::new(CheckedProperty::OneOwner, 2);
    assert_two_own(bounds, Exception::LocalConditions, "Write");
}

/// A node ignores the disconnects that a monitored peer reports. So an owner does not learn that
/// the peer has gone on without it, and keeps deciding from its own copy.
#[test]
#[ignore = "exhaustive"]
fn an_owner_misses_that_a_monitored_peer_has_lost_its_connection() {
    let idle = recovering_pair(&[Exception::LostConnection]);
    assert_holds(&idle);
    let monitored = Bounds {
        are_idle: false,
        ..idle
    };
    assert!(check(&monitored).is_some());
}

/// The peer has gone on after a timeout, and its request was lost. It gives up the request before
/// it repeats it.
#[test]
#[ignore = "exhaustive"]
fn an_owner_misses_a_timeout_if_the_request_is_lost() {
    let bounds = recovering_pair(&[Exception::PermissionTimeout]);
    assert_holds(&bounds);
    let trace = check(&Bounds {
        glitches: 2,
        ..bounds
    });
    assert!(trace.is_some_and(|trace| trace.contains("LoseMessage")));
}

#[test]
#[ignore = "exhaustive"]
fn each_mutual_exclusion_rule_is_needed() {
    let claim = CheckedProperty::OneOwner;
    let defects = [
        Defect::GrantsWhileWriting,
        Defect::GrantKeepsPermission,
        Defect::GrantKeepsRequest,
        Defect::AnyReplyCounts,
        Defect::RejectionGrants,
        Defect::NoCatchUp,
        Defect::NoWaitAfterStart,
        Defect::NoWaitForAsker,
        Defect::SkipsStoppingPeers,
        Defect::ExitsUndrained,
        Defect::SkipsAvoidedPeers,
    ];
    assert_needed(&pair(claim), &defects);
    assert_needed(&Bounds::new(claim, 3), &[Defect::OnePermissionIsEnough]);
    assert_needed(&change(claim, &REPLACEMENT), &[Defect::AsksOneLayout]);
    assert_needed(&change(claim, &RETURN), &[Defect::IgnoresLayouts]);
}

#[test]
#[ignore = "exhaustive"]
fn mutual_exclusion_resumes_after_failures_and_needs_each_rule() {
    let failing = Bounds {
        stops: 0,
        ..failing_pair(CheckedProperty::KnownCauses, &FAILURES)
    };
    let defects = [
        Defect::IgnoresConnections,
        Defect::HeldAfterTimeout,
        Defect::IgnoresLostMonitoredPeer,
    ];
    assert_needed(&failing, &defects);
    let defects = [
        Defect::IgnoresReportedDisconnect,
        Defect::IgnoresReportedRestart,
    ];
    assert_needed(&recovering_pair(&FAILURES), &defects);
}

#[test]
#[ignore = "exhaustive"]
fn each_rule_for_progress_is_needed() {
    let defects = [
        Defect::NoTieBreak,
        Defect::NoGroupLimit,
        Defect::IgnoresAskers,
        Defect::NoRetry,
        Defect::WaitsForDownPeers,
    ];
    assert_needed(&pair(CheckedProperty::Progress), &defects);
    assert_needed(&one_hangs(CheckedProperty::Progress), &[Defect::NoTimeout]);
}

#[test]
#[ignore = "exhaustive"]
fn the_claims_hold_within_larger_bounds() {
    for claim in [CheckedProperty::OneOwner, CheckedProperty::Progress] {
        assert_holds(&Bounds {
            stops: 1,
            glitches: 1,
            avoided: Some(0),
            ..Bounds::new(claim, 3)
        });
        assert_holds(&Bounds {
            writes: 3,
            ..change(claim, &REPLACEMENT)
        });
        assert_holds(&Bounds {
            stops: 1,
            ..change(claim, &RETURN)
        });
    }
    for claim in [CheckedProperty::KnownCauses, CheckedProperty::Progress] {
        assert_holds(&Bounds {
            faults: 2,
            are_idle: false,
            ..failing_pair(claim, &FAILURES)
        });
        assert_holds(&Bounds {
            writes: 2,
            exceptions: FAILURES.to_vec(),
            faults: 1,
            ..Bounds::new(claim, 3)
        });
    }
}
