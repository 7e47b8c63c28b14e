//! Valid and invalid histories. In each state, bit `i` stands for request number `i`.

use std::ops::Range;

use super::Effect::{Add, Delete, Put, PutWithTtl};
use super::Precondition::{AtMost, Is};
use super::Status::{ConditionFailed, Rejected, Unknown};
use super::*;

fn done(effect: Effect, time: Range<u64>) -> Op {
    Op {
        start: time.start,
        end: time.end,
        effect,
        status: Status::Succeeded,
        ..Op::default()
    }
}

fn read(state: u64, time: Range<u64>) -> Op {
    done(Effect::Read, time).shows(state)
}

impl Op {
    fn shows(mut self, state: u64) -> Op {
        self.shown = Some(state);
        self
    }

    fn only_if(mut self, precondition: Precondition) -> Op {
        self.precondition = precondition;
        self
    }

    fn ends(mut self, status: Status) -> Op {
        self.status = status;
        self
    }

    fn fenced(mut self, token: u64) -> Op {
        self.token = Some(token);
        self
    }
}

#[track_caller]
fn right(history: &[Op]) {
    assert_eq!(check(history), Ok(()), "{}", describe(history));
}

#[track_caller]
fn wrong(history: &[Op]) {
    assert!(check(history).is_err(), "{}", describe(history));
}

#[test]
fn a_read_shows_the_last_acknowledged_write() {
    right(&[done(Put, 0..1), done(Put, 2..5), read(0b01, 4..6)]);
    wrong(&[done(Put, 0..1), done(Put, 2..3), read(0b01, 4..6)]);
    wrong(&[done(Put, 0..1), done(Delete, 2..3), read(0b01, 4..6)]);
    wrong(&[done(Put, 2..3), read(0b01, 0..1)]);
}

#[test]
fn reads_never_go_back() {
    right(&[done(Put, 0..9), read(0, 1..2), read(1, 3..4)]);
    wrong(&[done(Put, 0..9), read(1, 1..2), read(0, 3..4)]);
}

#[test]
fn an_unknown_write_takes_effect_once_or_never() {
    let unknown = || done(Put, 0..1).ends(Unknown);
    right(&[unknown(), read(0, 2..3)]);
    right(&[unknown(), done(Put, 2..3), read(0b10, 4..5), read(1, 6..7)]);
    wrong(&[unknown(), read(1, 2..3), done(Put, 4..5), read(1, 6..7)]);
}

#[test]
fn a_rejected_write_never_appears() {
    wrong(&[done(Put, 0..1).ends(Rejected), read(1, 2..3)]);
    let failed = done(Add, 2..3).only_if(Is(0)).ends(ConditionFailed);
    wrong(&[done(Add, 0..1), failed, read(0b11, 4..5)]);
}

#[test]
fn a_compare_and_set_has_one_winner() {
    let swap = || done(Put, 2..3).only_if(Is(1));
    right(&[done(Put, 0..1), swap(), swap().ends(ConditionFailed)]);
    wrong(&[done(Put, 0..1), swap(), swap()]);
    wrong(&[done(Put, 0..0), done(Delete, 1..1), swap()]);
}

#[test]
fn a_failed_condition_needs_a_reason() {
    let failed = || done(Add, 2..3).only_if(AtMost(0)).ends(ConditionFailed);
    let unknown = || done(Add, 0..1).ends(Unknown);
    wrong(&[failed()]);
    right(&[unknown(), failed(), read(1, 4..5)]);
    wrong(&[unknown(), failed(), read(0, 4..5)]);
}

#[test]
fn additions_form_one_chain() {
    right(&[done(Add, 0..1).shows(0b11), done(Add, 0..1).shows(0b10)]);
    wrong(&[done(Add, 0..1).shows(0b01), done(Add, 0..1).shows(0b10)]);
    wrong(&[done(Add, 0..1).shows(0b11), done(Add, 0..1).shows(0b11)]);
}

#[test]
fn tokens_order_the_writes() {
    let put = |token| done(Put, 0..1).fenced(token);
    right(&[put(8), put(7), read(0b01, 2..3)]);
    wrong(&[put(7), put(8), read(0b01, 2..3)]);
    wrong(&[put(7), put(7)]);
    wrong(&[put(8), done(Put, 2..3).fenced(7)]);
}

#[test]
fn an_expired_value_never_returns() {
    right(&[done(PutWithTtl, 0..1), read(1, 2..3), read(0, 4..5)]);
    wrong(&[done(PutWithTtl, 0..1), read(0, 2..3), read(1, 4..5)]);
    wrong(&[done(Put, 0..1), read(0, 2..3)]);
}
