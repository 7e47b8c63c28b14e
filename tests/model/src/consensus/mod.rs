//! A model of linearizable buckets: Multi-Paxos for one vnode, with two proposers and one key.
//!
//! - `acceptor`: what a replica stores, and how it votes.
//! - `proposer`: the terms and rounds of an owner.
//! - `history`: the deltas and responses, and the properties that they must have.
//! - `joiner`: when a node that starts empty may vote.
//! - `world`: the replicas, the faults and the layout change.
//!
//! `docs/design/linearizable.md` has the rules L1 to L14. Each [`Defect`] removes a part of one.
//!
//! Both proposers may propose at any time, so the results do not depend on write ownership. The
//! model does not check liveness, and makes these assumptions:
//!
//! - A run has at most one layout change, and one lost disk. Five replicas occur only after a
//!   scripted beginning.
//! - A node that loses its disk notices this at once. Only a joiner also forgets its layouts, and
//!   its peers never lose their records of its data directories.
//! - An exchange copies the row and the record in one step.
//! - A vote counts as soon as it is cast. Only a late request has a lost reply.
//! - An acceptor votes and syncs in one step. Only the sync of an owner's own vote can be delayed.
//! - Each proposer has a fixed wall clock, and an expiry is a write. There are no deletes,
//!   conditions, full disks or back-off.
//!
//! A replica that has lost its disk finds its earlier votes at the owner, but its recovery skips an
//! owner that is declared dead, or whose layout has retired. So an exchange counts only if its
//! source has the replica's layout version, a node that knows that it is declared dead does not
//! propose, and a recovery begins again when a layout begins or retires.

mod acceptor;
mod history;
mod joiner;
mod proposer;
mod world;

pub use history::Violation;
pub use proposer::Batch;
pub use world::{LINEARIZABLE, RESPONSES, Step, World};

/// The maximum number of nodes.
const NODES_MAX: usize = 5;

/// A set of nodes, one bit for each.
pub type Nodes = u8;

/// A set of deltas, one bit for each. A delta that is computed later has a higher bit.
type Deltas = u8;

fn contains(set: u8, member: usize) -> bool {
    set & 1 << member != 0
}

fn is_subset(part: u8, whole: u8) -> bool {
    part & !whole == 0
}

/// A part of a rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// L3: a new owner ignores the proposals of the other acceptors.
    IgnoresAccepted,
    /// L3: a term continues although the owner has adopted a proposal of another ballot.
    ContinuesForeignTerm,
    /// L4: a late `Accept` replaces a greater proposal of the same ballot.
    StaleAcceptOverwrites,
    /// L4: an acceptor votes before its row is synced.
    VotesBeforeSync,
    /// L5: a new owner computes on its own record.
    NoCatchUp,
    /// L5: a read counts although it began before the term.
    ReadsBeforePromise,
    /// L6: an owner computes while its log has entries that are not chosen.
    ComputesBeforeChosen,
    /// L7: a get is served without an `Accept` round.
    UnconfirmedRead,
    /// L8: an owner merges a delta when it proposes it.
    MergeBeforeChosen,
    /// L8: an adopted entry counts as chosen without a round of the new ballot.
    MergesAdopted,
    /// L9: an entry leaves the log when only the owner has merged it.
    TrimsEarly,
    /// L11: a round needs a majority only in the layout that reads use.
    NoJointQuorum,
    /// L11: an acceptor votes for any layout version.
    UnfencedVote,
    /// L11: an owner keeps the round in flight when the old layout retires.
    KeepsVotes,
    /// L11: an exchange copies only the records.
    RowNotCopied,
    /// L12: a replica votes at once after a loss of state.
    AmnesiacVotes,
    /// L12: a replica recovers by exchanges with a majority.
    RecoversFromMajority,
    /// L12: an exchange reports the row on disk, without the owner's vote that waits for its sync.
    ReportsOnlySyncedRow,
    /// L12: an exchange counts for a recovery although its source has an older layout version.
    RecoversUnfenced,
    /// L12: the exchanges of a recovery still count after the old layout has retired.
    RecoveryOutlastsLayout,
    /// L12: a node proposes although it knows that it is declared dead.
    DeadNodeProposes,
    /// L12: a node that starts empty votes as if it were new.
    JoinerVotesAsNew,
    /// L12: a node may vote for a vnode that it gained before all nodes had responded to it.
    RecoveryCoversChange,
    /// L13: a get reports a value as expired, but its removal is not logged.
    UnloggedExpiry,
    /// L14: a fencing token is the owner's wall clock.
    TokenIsClock,
    /// A2: all layouts have the majority size of the old one.
    OldQuorumSize,
    /// A2: all layouts have the majority size of the new one.
    NewQuorumSize,
}

/// How often each event may still occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    /// The `Prepare` rounds of each proposer.
    pub prepares: [u8; 2],
    /// The writes, at most four.
    pub writes: u8,
    /// The gets.
    pub reads: u8,
    /// The requests that arrive at any later time, and whose replies are lost.
    pub late_requests: u8,
    /// The read repairs, and the exchanges that no bootstrap or recovery needs.
    pub exchanges: u8,
    /// The crashes. A node loses its term and everything that it has not synced.
    pub crashes: u8,
    /// The lost disks.
    pub losses: u8,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The replicas of the first layout.
    pub old: Nodes,
    /// The replicas of the second layout, if the layout changes.
    pub new: Option<Nodes>,
    /// The nodes that the second layout declares dead. They still run.
    pub dead: Nodes,
    /// A replica of only the second layout that cannot determine whether it is new or wiped. If
    /// there is one, only it loses disks, and it then forgets the layout change too.
    pub joiner: Option<usize>,
    /// The two nodes that may propose, at any time and without each other's permission.
    pub proposers: [usize; 2],
    /// Their wall clocks, which are the lower bounds of their sequence numbers.
    pub clocks: [u8; 2],
    /// The events of a whole run, including its script.
    pub budget: Budget,
    /// Whether the sync of an owner's vote is a step of its own, which may follow other votes.
    pub delays_syncs: bool,
    /// The steps before the exploration. A step is skipped if the rules do not allow it.
    pub script: Vec<Step>,
    /// The part of a rule that is left out.
    pub without: Option<Defect>,
}

/// A node's view of the layout change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Old,
    New,
    Complete,
    Retired,
}

impl Stage {
    /// The version of the latest layout.
    fn version(self) -> u8 {
        u8::from(self > Stage::Old)
    }
}

impl Bounds {
    /// A fixed layout whose first and last replica propose.
    pub fn new(replicas: usize, budget: Budget) -> Self {
        Bounds {
            old: (1 << replicas) - 1,
            new: None,
            dead: 0,
            joiner: None,
            proposers: [0, replicas - 1],
            clocks: [0; 2],
            budget,
            delays_syncs: false,
            script: Vec::new(),
            without: None,
        }
    }

    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn nodes(&self) -> std::ops::Range<usize> {
        0..self.primaries(Stage::New).ilog2() as usize + 1
    }

    /// The oldest and the latest live layout. They may be the same.
    fn live(&self, stage: Stage) -> [Nodes; 2] {
        let new = self.new.unwrap_or(self.old);
        match stage {
            Stage::Old => [self.old; 2],
            Stage::New | Stage::Complete => [self.old, new],
            Stage::Retired => [new; 2],
        }
    }

    fn primaries(&self, stage: Stage) -> Nodes {
        let [oldest, latest] = self.live(stage);
        oldest | latest
    }

    /// The layout that reads use. Only its replicas coordinate.
    fn readers(&self, stage: Stage) -> Nodes {
        self.live(stage)[usize::from(stage >= Stage::Complete)]
    }

    fn known_dead(&self, stage: Stage) -> Nodes {
        if stage == Stage::Old { 0 } else { self.dead }
    }

    fn is_majority(&self, nodes: Nodes, layout: Nodes) -> bool {
        let counted = match self.without {
            Some(Defect::OldQuorumSize) => self.old,
            Some(Defect::NewQuorumSize) => self.new.unwrap_or(self.old),
            _ => layout,
        };
        2 * (nodes & layout).count_ones() > counted.count_ones()
    }

    fn is_quorum(&self, stage: Stage, votes: Nodes) -> bool {
        if self.has(Defect::NoJointQuorum) {
            return self.is_majority(votes, self.readers(stage));
        }
        let layouts = self.live(stage);
        layouts
            .iter()
            .all(|layout| self.is_majority(votes, *layout))
    }
}
