//! A model of rollback detection with few witnesses (R2).
//!
//! One node commits writes, while the layout changes twice and any one other machine is down. Its
//! disk is copied at any moment, and later replaced by the copy. The node must not become verified
//! before it has found the loss. Each layout has other witnesses, which is the worst case.
//!
//! Assumptions:
//!
//! - Each step of the node lasts two seconds. So the receivers store its report before the next.
//! - Nodes on the node's own machine are left out, because they never count.
//! - A layout retires only after the node has stored the next one (R12).
//! - There are no regions and no dead nodes.

use stateright::{Model, Property};

/// The number of layouts. Each other machine has one node for each layout: its witness there.
const LAYOUTS: usize = 3;
/// The number of writes.
const WRITES: u8 = 2;

/// The name of the safety property.
pub const DETECTED: &str = "a verified node has found its loss";

/// A rule that is left out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Defect {
    /// Half of all nodes verify the node, even if no witness is among them.
    AnyHalfVerifies,
    /// During a layout change, only the witnesses of the old layout get reports.
    OnlyOldWitnesses,
    /// The retirement of a layout takes no commit number.
    UnnumberedRetirement,
    /// Only the new witnesses get the number of the retirement.
    RetirementNotBroadcast,
}

/// The parameters of the model.
#[derive(Clone, Copy, Debug)]
pub struct WitnessModel {
    /// The number of other machines.
    pub machines: usize,
    /// Whether a machine that has missed the lost commits may return after the rollback.
    pub stale_machine_returns: bool,
    /// The rule that is left out.
    pub defect: Option<Defect>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Disk {
    /// At stage 2i, only layout i is live. At stage 2i + 1, layout i + 1 is live too.
    stage: usize,
    number: u8,
    writes: u8,
}

/// The node, and what the others remember of it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    disk: Disk,
    copy: Option<Disk>,
    /// The disk before the rollback, once it has happened.
    lost: Option<Disk>,
    /// The commit number that each other node remembers.
    remembered: Vec<u8>,
    down_machine: Option<usize>,
}

/// A step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The node commits a write.
    Write,
    /// The node stores the next stage of the layouts.
    NextStage,
    /// The disk is copied.
    Copy,
    /// The copy replaces the disk.
    RollBack,
    /// This machine is down from now on, and all others are up.
    Down(Option<usize>),
}

impl State {
    fn is_up(&self, peer: usize) -> bool {
        self.down_machine != Some(peer / LAYOUTS)
    }

    fn report(&mut self, is_receiver: impl Fn(usize) -> bool) {
        for peer in 0..self.remembered.len() {
            if self.lost.is_none() && self.is_up(peer) && is_receiver(peer) {
                self.remembered[peer] = self.disk.number;
            }
        }
    }
}

impl WitnessModel {
    fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    /// Whether the responses of these nodes verify the node.
    fn verifies(&self, state: &State, responses: impl Fn(&usize) -> bool) -> bool {
        let all = state.remembered.len();
        let heard: Vec<usize> = (0..all).filter(responses).collect();
        let oldest = state.disk.stage / 2;
        let witnesses = heard.iter().filter(|peer| *peer % LAYOUTS == oldest);
        2 * heard.len() >= all
            && (2 * witnesses.count() >= self.machines || self.has(Defect::AnyHalfVerifies))
    }
}

impl Model for WitnessModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            remembered: vec![0; self.machines * LAYOUTS],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        // After the rollback, the cluster may be ahead by a retirement, and by a new layout.
        let stage_max = state.lost.map(|lost| lost.stage.next_multiple_of(2) + 1);
        if state.disk.stage < stage_max.unwrap_or(usize::MAX).min(2 * (LAYOUTS - 1)) {
            steps.push(Step::NextStage);
        }
        if state.lost.is_none() {
            steps.extend((state.disk.writes < WRITES).then_some(Step::Write));
            steps.push(state.copy.map_or(Step::Copy, |_| Step::RollBack));
        }
        if state.lost.is_none() || state.down_machine.is_none() || self.stale_machine_returns {
            steps.extend((0..self.machines).map(Some).chain([None]).map(Step::Down));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Write => {
                state.disk.writes += 1;
                state.disk.number += 1;
            }
            Step::NextStage => {
                state.disk.stage += 1;
                if state.disk.stage.is_multiple_of(2) {
                    state.disk.number += u8::from(!self.has(Defect::UnnumberedRetirement));
                    state.report(|_| !self.has(Defect::RetirementNotBroadcast));
                }
            }
            Step::Copy => state.copy = Some(state.disk),
            Step::RollBack => (state.lost, state.disk) = (Some(state.disk), state.copy?),
            Step::Down(machine) => {
                state.down_machine = machine;
                state.report(|peer| !before.is_up(peer));
            }
        }
        let oldest = state.disk.stage / 2;
        let newest = state.disk.stage.div_ceil(2);
        state.report(|peer| peer % LAYOUTS == oldest);
        state.report(|peer| peer % LAYOUTS == newest && !self.has(Defect::OnlyOldWitnesses));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // In the worst order, all nodes that know of no loss respond first.
            Property::always(DETECTED, |model: &Self, state: &State| {
                state.lost.zip(state.copy).is_none_or(|(lost, copy)| {
                    let is_unaware =
                        |peer: &usize| state.is_up(*peer) && state.remembered[*peer] <= copy.number;
                    lost.writes == copy.writes || !model.verifies(state, is_unaware)
                })
            }),
            Property::always("the node can start", |model: &Self, state: &State| {
                model.verifies(state, |peer| state.is_up(*peer))
            }),
        ]
    }
}
