//! Valid and invalid histories. In each state, bit `i` stands for request number `i`.

use std::ops::Range;

use super::Effect::{Add, Delete, Put, PutWithTtl};
use super::Precondition::{AtMost, Is};
use super::Status::{ConditionFailed, Rejected, Unknown};
use super::*;

fn succeeded(effect: Effect, time: Range<u64>) -> Op {
    Op {
        start: time.start,
        end: time.end,
        effect,
        status: Status::Succeeded,
        ..Op::default()
    }
}

fn read(state: u64, time: Range<u64>) -> Op {
    succeeded(Effect::Read, time).with_state(state)
}

impl Op {
    fn with_state(mut self, state: u64) -> Op {
        self.shown = Some(state);
        self
    }

    fn only_if(mut self, precondition: Precondition) -> Op {
        self.precondition = precondition;
        self
    }

    fn with_status(mut self, status: Status) -> Op {
        self.status = status;
        self
    }

    fn with_token(mut self, token: u64) -> Op {
        self.token = Some(token);
        self
    }
}

#[track_caller]
fn assert_linearizable(history: &[Op]) {
    assert_eq!(check(history), Ok(()), "{}", describe(history));
}

#[track_caller]
fn assert_not_linearizable(history: &[Op]) {
    assert!(check(history).is_err(), "{}", describe(history));
}

#[test]
fn a_read_shows_the_last_acknowledged_write() {
    assert_linearizable(&[succeeded(Put, 0..1), succeeded(Put, 2..5), read(0b01, 4..6)]);
    assert_not_linearizable(&[succeeded(Put, 0..1), succeeded(Put, 2..3), read(0b01, 4..6)]);
    assert_not_linearizable(&[
        succeeded(Put, 0..1),
        succeeded(Delete, 2..3),
        read(0b01, 4..6),
    ]);
    assert_not_linearizable(&[succeeded(Put, 2..3), read(0b01, 0..1)]);
}

#[test]
fn reads_never_go_back() {
    assert_linearizable(&[succeeded(Put, 0..9), read(0, 1..2), read(1, 3..4)]);
    assert_not_linearizable(&[succeeded(Put, 0..9), read(1, 1..2), read(0, 3..4)]);
}

#[test]
fn an_unknown_write_takes_effect_once_or_never() {
    let unknown = || succeeded(Put, 0..1).with_status(Unknown);
    assert_linearizable(&[unknown(), read(0, 2..3)]);
    assert_linearizable(&[
        unknown(),
        succeeded(Put, 2..3),
        read(0b10, 4..5),
        read(1, 6..7),
    ]);
    assert_not_linearizable(&[
        unknown(),
        read(1, 2..3),
        succeeded(Put, 4..5),
        read(1, 6..7),
    ]);
}

#[test]
fn a_rejected_write_never_appears() {
    assert_not_linearizable(&[succeeded(Put, 0..1).with_status(Rejected), read(1, 2..3)]);
    let failed = succeeded(Add, 2..3)
        .only_if(Is(0))
        .with_status(ConditionFailed);
    assert_not_linearizable(&[succeeded(Add, 0..1), failed, read(0b11, 4..5)]);
}

#[test]
fn a_compare_and_set_has_one_winner() {
    let swap = || succeeded(Put, 2..3).only_if(Is(1));
    assert_linearizable(&[
        succeeded(Put, 0..1),
        swap(),
        swap().with_status(ConditionFailed),
    ]);
    assert_not_linearizable(&[succeeded(Put, 0..1), swap(), swap()]);
    assert_not_linearizable(&[succeeded(Put, 0..0), succeeded(Delete, 1..1), swap()]);
}

#[test]
fn a_failed_condition_needs_a_reason() {
    let failed = || {
        succeeded(Add, 2..3)
            .only_if(AtMost(0))
            .with_status(ConditionFailed)
    };
    let unknown = || succeeded(Add, 0..1).with_status(Unknown);
    assert_not_linearizable(&[failed()]);
    assert_linearizable(&[unknown(), failed(), read(1, 4..5)]);
    assert_not_linearizable(&[unknown(), failed(), read(0, 4..5)]);
}

#[test]
fn additions_form_one_chain() {
    assert_linearizable(&[
        succeeded(Add, 0..1).with_state(0b11),
        succeeded(Add, 0..1).with_state(0b10),
    ]);
    assert_not_linearizable(&[
        succeeded(Add, 0..1).with_state(0b01),
        succeeded(Add, 0..1).with_state(0b10),
    ]);
    assert_not_linearizable(&[
        succeeded(Add, 0..1).with_state(0b11),
        succeeded(Add, 0..1).with_state(0b11),
    ]);
}

#[test]
fn tokens_order_the_writes() {
    let put = |token| succeeded(Put, 0..1).with_token(token);
    assert_linearizable(&[put(8), put(7), read(0b01, 2..3)]);
    assert_not_linearizable(&[put(7), put(8), read(0b01, 2..3)]);
    assert_not_linearizable(&[put(7), put(7)]);
    assert_not_linearizable(&[put(8), succeeded(Put, 2..3).with_token(7)]);
}

#[test]
fn an_expired_value_never_returns() {
    assert_linearizable(&[succeeded(PutWithTtl, 0..1), read(1, 2..3), read(0, 4..5)]);
    assert_not_linearizable(&[succeeded(PutWithTtl, 0..1), read(0, 2..3), read(1, 4..5)]);
    assert_not_linearizable(&[succeeded(Put, 0..1), read(0, 2..3)]);
}
