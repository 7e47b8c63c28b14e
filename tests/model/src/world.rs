//! Three replicas, the messages between them, and every step that may happen.

use crate::replica::{DotRecord, DotStatus, Dots, Peers, Replica, Source};
use crate::rules::{Defect, Rules};
use crate::vote::{CheckOutcome, check_outcome};

/// The number of replicas. All are primaries of the one key.
pub const REPLICAS: usize = 3;
/// The number of replicas that acknowledge a write, and that can remove a dot which an intact
/// replica holds.
pub const MAJORITY: usize = 2;
/// The maximum number of writes in a run.
pub const MAX_WRITES: usize = 4;

/// The faults. Each happens at most once in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fault {
    /// A replica restarts and loses all changes since it last synced. It has acknowledged none of
    /// them.
    Crash,
    /// A replica is opened with an older state, and notices that.
    Rollback,
    /// A copy of any write's message arrives at any replica at any later time.
    LateHint,
    /// A replica loses its record without noticing.
    RecordLoss,
    /// A replica is opened with an empty directory.
    Replacement,
}

impl Fault {
    /// All faults.
    pub const ALL: [Fault; 5] = [
        Fault::Crash,
        Fault::Rollback,
        Fault::LateHint,
        Fault::RecordLoss,
        Fault::Replacement,
    ];

    /// The fault's bit in [`World::past_faults`].
    #[must_use]
    pub fn bit(self) -> u8 {
        1 << self as u8
    }

    /// The fault's name in the arguments of `examples/explore.rs`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Fault::Crash => "crash",
            Fault::Rollback => "rollback",
            Fault::LateHint => "hint",
            Fault::RecordLoss => "loss",
            Fault::Replacement => "replacement",
        }
    }

    /// Whether the fault destroys acknowledged data.
    #[must_use]
    pub fn destroys_data(self) -> bool {
        matches!(
            self,
            Fault::Rollback | Fault::RecordLoss | Fault::Replacement
        )
    }
}

/// The number of past faults that destroyed acknowledged data.
fn count_destructive(past_faults: u8) -> usize {
    Fault::ALL
        .iter()
        .filter(|f| f.destroys_data() && past_faults & f.bit() != 0)
        .count()
}

/// The kind of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A put.
    Put,
    /// A put after which the tombstones are too large for a self-contained record.
    LargePut,
    /// A delete.
    Delete,
}

/// A put or delete of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Write {
    /// The replicated payload of the write: its dot (none for a delete), and either its context or
    /// all tombstones of the coordinator's record.
    pub change: DotRecord,
    /// The dots that the client removes.
    pub context: Dots,
    /// The replicas that its message has not reached yet.
    pub pending: Peers,
    /// The coordinator.
    pub coordinator: u8,
    /// Whether the coordinator still counts acknowledgements.
    pub open: bool,
}

/// The guarantees of the acknowledged writes, by dot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WriteGuarantees {
    /// Dots of acknowledged puts. In the end they must be live or superseded.
    pub live: Dots,
    /// Dots that an acknowledged write removed. In the end they must be live nowhere.
    pub gone: Dots,
    /// Like `live`, for writes that two intact replicas acknowledged. Every strict read must see
    /// them.
    pub strict_live: Dots,
    /// Like `gone`, for writes that two intact replicas acknowledged.
    pub strict_gone: Dots,
}

/// The first phase of tombstone garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Round {
    /// The replica that runs the collection.
    pub collector: u8,
    /// The removed dots that all replicas asked so far have confirmed.
    pub dots: Dots,
    /// The replicas that have confirmed.
    pub confirmed: Peers,
}

/// An exchange in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PendingExchange {
    /// The replica that started it.
    pub by: u8,
    /// Its peer.
    pub with: u8,
    /// The record of the replica that started the exchange; `None` if the live dots of both were
    /// equal. Then the peer sends only its tombstones.
    pub record: Option<DotRecord>,
    /// The peer's clock at the start of the exchange.
    pub seen: Dots,
}

/// A missing-value check: a dot is live on one replica and missing on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MissingValueCheck {
    /// The replica that lacks the dot and runs the check.
    pub by: u8,
    /// The dot.
    pub dot: Dots,
    /// The responses, by replica.
    pub responses: [Option<DotStatus>; REPLICAS],
    /// The merged records that came with the responses.
    pub records: DotRecord,
    /// The same, but only of the replicas that hold the dot.
    pub of_holders: DotRecord,
    /// Whether the checking replica has learned of a removal since the check started (R3).
    pub disturbed: bool,
}

/// The whole state of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct World {
    /// The replicas.
    pub replicas: [Replica; REPLICAS],
    /// The writes so far. Only the first `issued` are valid.
    pub writes: [Write; MAX_WRITES],
    /// The number of writes so far.
    pub issued: u8,
    /// The guarantees of the acknowledged writes.
    pub guaranteed: WriteGuarantees,
    /// Dots that were removed after two faults because no intact replica held them. They are no
    /// longer guaranteed.
    pub given_up: Dots,
    /// The faults that have happened, as a bit set.
    pub past_faults: u8,
    /// How often a replica was moved to another node.
    pub moves: u8,
    /// The copy of a replica that a later rollback restores.
    pub copy: Option<(u8, Replica)>,
    /// The state to which this replica returns if it crashes, because its later changes are not
    /// synced.
    pub synced: Option<(u8, Replica)>,
    /// The first phase of garbage collection.
    pub round: Option<Round>,
    /// The second phase of garbage collection: the dots to purge, and the replicas that have not
    /// purged them yet.
    pub purging: (Dots, Peers),
    /// The exchange in progress.
    pub begun: Option<PendingExchange>,
    /// The missing-value check in progress.
    pub check: Option<MissingValueCheck>,
    /// The read repair in flight: its target and its record.
    pub repair: Option<(u8, DotRecord)>,
    /// How many read repairs were sent.
    pub repairs: u8,
    /// The dots that each replica has generated. Only tracked if a dot may be generated twice.
    pub generated_by: [Dots; REPLICAS],
    /// A dot that was generated twice, and the number of the second write.
    pub generated_twice: Option<(Dots, u8)>,
}

/// Iterates over the single dots of a set.
pub fn each(dots: Dots) -> impl Iterator<Item = Dots> {
    (0..MAX_WRITES)
        .map(|i| 1 << i)
        .filter(move |d| dots & d != 0)
}

impl World {
    /// The dots that are accounted for if a read shows the dots in `shown`. These are the shown
    /// dots themselves, and every dot that was superseded by a delete, or by a put that is itself
    /// accounted for.
    ///
    /// A write that was not acknowledged may take effect as a whole or not at all.
    #[must_use]
    pub fn accounted(&self, shown: Dots) -> Dots {
        let mut all = shown;
        for _ in 0..=MAX_WRITES {
            for (number, write) in self.writes.iter().enumerate() {
                if write.change.live == 0 || write.change.live & all != 0 {
                    // If a dot was generated twice, its removal does not apply to the second value.
                    let renewed = self
                        .generated_twice
                        .filter(|(_, by)| usize::from(*by) >= number);
                    all |= write.context & !renewed.map_or(0, |(dot, _)| dot);
                }
            }
        }
        all
    }

    /// All dots generated so far.
    #[must_use]
    pub fn generated(&self) -> Dots {
        self.writes.iter().fold(0, |all, w| all | w.change.live)
    }

    /// A client sends a write to coordinator `at`. The messages to the other replicas leave before
    /// anything is synced.
    pub fn write(&mut self, at: usize, kind: WriteKind, context: Dots, rules: Rules) {
        let live = match kind {
            WriteKind::Put | WriteKind::LargePut => self.next_dot(at, rules),
            WriteKind::Delete => 0,
        };
        let mut change = DotRecord::new(live, context);
        self.merge(at, change, Source::Write, rules);
        let record = &mut self.replicas[at].record;
        if kind == WriteKind::Put && record.live == live && record.tombstones != 0 {
            record.is_self_contained = true;
            change = *record;
            if rules.has(Defect::PutSendsContextAlone) {
                change = DotRecord::new(live, context);
            }
        } else if kind == WriteKind::Put && rules.has(Defect::PutOmitsSiblings) {
            change.tombstones = record.tombstones;
        }
        self.writes[usize::from(self.issued)] = Write {
            change,
            context,
            pending: 0b111 & !(1 << at),
            coordinator: at as u8,
            open: true,
        };
        self.issued += 1;
    }

    /// Generates the dot of the next write. It is the write's number, unless the mutant generates
    /// dots twice.
    fn next_dot(&mut self, at: usize, rules: Rules) -> Dots {
        let mut dot = 1 << self.issued;
        if !rules.has(Defect::ReusesDot) {
            return dot;
        }
        let forgotten = self.generated_by[at] & !self.replicas[at].generated;
        if let Some(again) = each(forgotten).next() {
            dot = again;
            self.generated_twice = Some((dot, self.issued));
            // The acknowledged write with this dot had another value.
            for guaranteed in [&mut self.guaranteed.live, &mut self.guaranteed.strict_live] {
                *guaranteed &= !dot;
            }
            for guaranteed in [&mut self.guaranteed.gone, &mut self.guaranteed.strict_gone] {
                *guaranteed &= !dot;
            }
        }
        self.generated_by[at] |= dot;
        self.replicas[at].generated |= dot;
        dot
    }

    /// Merges data into a replica. Every merge uses this function, because a missing-value check
    /// becomes void once its replica learns of a removal.
    fn merge(&mut self, at: usize, incoming: DotRecord, source: Source, rules: Rules) {
        let before = self.replicas[at].record.tombstones;
        self.replicas[at].merge(incoming, source, rules);
        let heard = if rules.has(Defect::PullVoidByStoredAlone) {
            self.replicas[at].record.tombstones & !before
        } else {
            incoming.tombstones
        };
        if let Some(check) = &mut self.check
            && usize::from(check.by) == at
        {
            // A record that still has the dot is no removal of it.
            check.disturbed |= heard != 0 && incoming.live & check.dot == 0;
        }
    }

    /// A replica receives removals from another replica. Returns whether it knew all of them.
    ///
    /// If some are new, it merges the other replica's whole record. Otherwise it would drop the
    /// removed value without having the value that replaces it, and a read here would show neither.
    fn remove(&mut self, at: usize, by: usize, dots: Dots, rules: Rules) -> bool {
        let replica = &self.replicas[at];
        let are_new = dots & (replica.record.live | !replica.ignores(rules)) != 0;
        if !are_new || rules.has(Defect::RemovalComesAlone) {
            // This merge makes a running missing-value check void, even if it changes nothing.
            self.merge(at, DotRecord::new(0, dots), Source::Replica, rules);
            return true;
        }
        let record = self.replicas[by].record;
        self.merge(at, record, Source::Replica, rules);
        false
    }

    /// Marks the state of this replica as synced.
    pub(crate) fn sync(&mut self, at: usize) {
        self.synced = self.synced.filter(|(r, _)| usize::from(*r) != at);
    }

    /// A replica receives a write, a hint or a read repair. It applies the record completely or not
    /// at all, and returns whether it did.
    ///
    /// It rejects a value that an adopted clock covers but that was never applied here, because no
    /// replica depends on this copy. During recovery it also rejects a value that the peer of the
    /// current exchange has seen. Such a value can only arrive with the exchange.
    pub(crate) fn take(&mut self, at: usize, change: DotRecord, rules: Rules) -> bool {
        let replica = &self.replicas[at];
        let recovery = self
            .begun
            .filter(|b| usize::from(b.by) == at && !replica.intact());
        let mut kept_out = replica.unexplained(change.live) & !replica.own;
        if let Some(begun) = recovery
            && !rules.has(Defect::WritesPassRecovery)
        {
            kept_out |= change.live & begun.seen & !replica.record.live;
        }
        if kept_out == 0 || rules.has(Defect::KeptOutIsAcknowledged) {
            self.merge(at, change, Source::Write, rules);
            return true;
        }
        if rules.has(Defect::WritesTakenInPart) {
            self.merge(
                at,
                DotRecord::new(0, change.tombstones),
                Source::Write,
                rules,
            );
        }
        false
    }

    /// The message of a write arrives at a replica, which syncs and acknowledges it. With the
    /// coordinator's own sync, two of three replicas have the write, so the client receives an
    /// acknowledgement.
    pub fn deliver(&mut self, number: usize, at: usize, rules: Rules) {
        let write = self.writes[number];
        self.writes[number].pending &= !(1 << at);
        if !self.take(at, write.change, rules) || !write.open {
            return;
        }
        let coordinator = usize::from(write.coordinator);
        self.sync(at);
        self.sync(coordinator);
        let dot = write.change.live;
        let context = write.context;
        self.guaranteed.live |= dot;
        self.guaranteed.gone |= context;
        if self.replicas[at].intact() && self.replicas[coordinator].intact() {
            self.guaranteed.strict_live |= dot;
            self.guaranteed.strict_gone |= context;
        }
        self.writes[number].open = false;
        self.relax_guarantees();
    }

    /// A delayed copy of a write's message arrives.
    pub fn hint(&mut self, number: usize, at: usize, rules: Rules) {
        self.past_faults |= Fault::LateHint.bit();
        self.take(at, self.writes[number].change, rules);
    }

    /// A replica starts an exchange with another one.
    #[must_use]
    pub fn begin(&self, by: usize, with: usize) -> PendingExchange {
        let mine = &self.replicas[by];
        let theirs = &self.replicas[with];
        let record = (mine.record.live != theirs.record.live).then_some(mine.record);
        PendingExchange {
            by: by as u8,
            with: with as u8,
            record,
            seen: theirs.seen(),
        }
    }

    /// Finishes an exchange. Both replicas merge each other's records. The replica that started the
    /// exchange adopts the clock that the other had at the start.
    pub fn finish(&mut self, begun: PendingExchange, rules: Rules) {
        let by = usize::from(begun.by);
        let with = usize::from(begun.with);
        let at_end = self.replicas[with].seen();
        // The recovering replica may hold dots that its peer rejects, because they are older than
        // the loss. These dots have to be checked first.
        let mut doubtful = false;
        let tombstones = self.replicas[with].record.indexed_tombstones();
        let mut differs = begun.record;
        if differs.is_none() && !rules.has(Defect::TombstonesStayBehind) {
            let local = self.replicas[by].record;
            if !self.remove(by, with, tombstones, rules) {
                differs = Some(local);
            }
        }
        if let Some(sent) = differs {
            self.merge(with, sent, Source::Replica, rules);
            let theirs = self.replicas[with].record;
            self.merge(by, theirs, Source::Replica, rules);
            doubtful = sent.live & !theirs.live & !theirs.tombstones != 0;
        }
        let recovering = !self.replicas[by].intact();
        if recovering && doubtful && !rules.has(Defect::DoubtIsComplete) {
            return;
        }
        let seen = if rules.has(Defect::AdoptsAtEnd) {
            at_end
        } else {
            begun.seen
        };
        self.replicas[by].adopt(seen, with, rules);
    }

    /// The possible missing-value checks: each replica with a dot that it lacks without explanation
    /// and that another replica holds.
    #[must_use]
    pub fn missing_values(&self) -> Vec<(usize, Dots)> {
        let live = self.replicas.iter().fold(0, |all, r| all | r.record.live);
        let of = |at: usize| each(self.replicas[at].unexplained(live)).map(move |dot| (at, dot));
        (0..REPLICAS).flat_map(of).collect()
    }

    /// Starts a missing-value check.
    pub fn begin_check(&mut self, by: usize, dot: Dots) {
        let responses = [None; REPLICAS];
        let records = DotRecord::default();
        self.check = Some(MissingValueCheck {
            by: by as u8,
            dot,
            responses,
            records,
            of_holders: records,
            disturbed: false,
        });
    }

    /// A replica responds to the missing-value check.
    pub fn respond(&mut self, at: usize, rules: Rules) {
        if let Some(check) = &mut self.check {
            let replica = &self.replicas[at];
            check.responses[at] = Some(replica.dot_status(check.dot, rules));
            check.records.live |= replica.record.live;
            check.records.tombstones |= replica.record.tombstones;
            if replica.record.live & check.dot != 0 {
                check.of_holders.live |= replica.record.live;
                check.of_holders.tombstones |= replica.record.tombstones;
            }
        }
    }

    /// Decides the missing-value check from the responses so far.
    pub fn conclude(&mut self, rules: Rules) {
        let Some(check) = self.check.take() else {
            return;
        };
        let holds = |status: &Option<DotStatus>| {
            matches!(status, Some(DotStatus::Live | DotStatus::LiveUnsure))
        };
        match check_outcome(&check.responses, rules) {
            CheckOutcome::Deleted => {
                if count_destructive(self.past_faults) >= 2
                    && !check.responses.contains(&Some(DotStatus::Live))
                {
                    self.given_up |= check.dot;
                    self.relax_guarantees();
                }
                let records = if rules.has(Defect::RemovalComesAlone) {
                    DotRecord::default()
                } else {
                    check.records
                };
                let tombstones = records.tombstones | check.dot;
                let removal = DotRecord::new(records.live & !tombstones, tombstones);
                let by = usize::from(check.by);
                for at in (0..REPLICAS).filter(|r| *r == by || holds(&check.responses[*r])) {
                    self.merge(at, removal, Source::Replica, rules);
                }
            }
            // The value can only be restored if one of the responses contained it.
            CheckOutcome::Alive if check.responses.iter().any(holds) => {
                if !check.disturbed || rules.has(Defect::PullNotVoid) {
                    self.replicas[usize::from(check.by)].restore(
                        check.dot,
                        check.of_holders,
                        rules,
                    );
                }
            }
            CheckOutcome::Alive | CheckOutcome::Inconclusive => {}
        }
    }

    /// A collector starts a round with all its indexed tombstones.
    pub fn begin_round(&mut self, collector: usize, rules: Rules) {
        let dots = self.replicas[collector].record.indexed_tombstones();
        if dots == 0 {
            return;
        }
        self.round = Some(Round {
            collector: collector as u8,
            dots,
            confirmed: 0,
        });
        if rules.has(Defect::CollectorConfirmsFirst) {
            self.request_confirmation(collector, rules);
        }
    }

    /// The replicas that the round may ask now. The collector itself comes last.
    #[must_use]
    pub fn to_ask(&self, rules: Rules) -> Vec<usize> {
        let Some(round) = self.round else {
            return Vec::new();
        };
        let collector = usize::from(round.collector);
        let open = |r: &usize| round.confirmed & 1 << r == 0;
        if rules.has(Defect::PurgeAtMajority) {
            return (0..REPLICAS).filter(open).collect();
        }
        let others: Vec<usize> = (0..REPLICAS)
            .filter(|r| *r != collector)
            .filter(open)
            .collect();
        if others.is_empty() {
            Some(collector).filter(open).into_iter().collect()
        } else {
            others
        }
    }

    /// The round asks a replica, which syncs and reports the removals that it has applied. If some
    /// removals are new to the replica, it confirms nothing and receives the collector's record.
    pub fn request_confirmation(&mut self, at: usize, rules: Rules) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        let collector = usize::from(round.collector);
        if !self.replicas[at].intact() && !rules.has(Defect::RecoveringConfirms) {
            return;
        }
        if !rules.has(Defect::ConfirmsUnapplied) && !self.remove(at, collector, round.dots, rules) {
            return;
        }
        let confirmed = self.replicas[at].confirms(round.dots, rules);
        if !rules.has(Defect::ConfirmBeforeSync) {
            self.sync(at);
        }
        round.dots &= confirmed;
        round.confirmed |= 1 << at;
        self.round = Some(round).filter(|r| r.dots != 0);
        let needed = if rules.has(Defect::PurgeAtMajority) {
            MAJORITY
        } else {
            REPLICAS
        };
        if round.dots != 0 && round.confirmed.count_ones() as usize >= needed {
            self.purging = (round.dots, 0b111);
            self.round = None;
        }
    }

    /// A replica purges the confirmed tombstones.
    pub fn purge(&mut self, at: usize) {
        self.purging.1 &= !(1 << at);
        self.replicas[at].purge(self.purging.0);
        if self.purging.1 == 0 {
            self.purging.0 = 0;
        }
    }

    /// A replica restarts and loses the state of its running operations.
    fn restarted(&mut self, at: usize, rules: Rules) {
        for write in &mut self.writes {
            write.open &= usize::from(write.coordinator) != at;
        }
        if !rules.has(Defect::RoundOutlivesCollector) {
            self.round = self.round.filter(|r| usize::from(r.collector) != at);
        }
        self.begun = self.begun.filter(|b| ![b.by, b.with].contains(&(at as u8)));
        self.check = self.check.filter(|h| usize::from(h.by) != at);
    }

    /// A replica crashes, and is opened with its last synced state.
    pub fn crash(&mut self, at: usize, rules: Rules) {
        self.past_faults |= Fault::Crash.bit();
        if let Some((of, replica)) = self.synced.take()
            && usize::from(of) == at
        {
            self.replicas[at] = replica;
        }
        self.restarted(at, rules);
        self.relax_guarantees();
    }

    /// The replica is opened with an older state, or with an empty one.
    pub fn set_back(&mut self, at: usize, to: Replica, fault: Fault, rules: Rules) {
        self.past_faults |= fault.bit();
        self.restarted(at, rules);
        self.sync(at);
        self.replicas[at] = to;
        if !rules.has(Defect::ConfirmationOutlivesLoss) {
            self.round = self.round.filter(|r| r.confirmed & 1 << at == 0);
        }
        if !rules.has(Defect::RollbackUnnoticed) {
            self.replicas[at].recovering = Some(0);
        }
        self.relax_guarantees();
    }

    /// A layout change moves a replica to another node. The new replica bootstraps from all three
    /// old ones, including the one that leaves, and counts from then on.
    ///
    /// Returns whether the move is possible now. It is not while a replica recovers lost state, or
    /// while a missing value has to be checked first.
    #[must_use]
    pub fn move_replica(&mut self, at: usize, rules: Rules) -> bool {
        if self.replicas.iter().any(|r| !r.intact()) {
            return false;
        }
        self.moves += 1;
        self.restarted(at, rules);
        self.sync(at);
        self.copy = self.copy.filter(|(of, _)| usize::from(*of) != at);
        // A garbage collection round belongs to one layout.
        self.round = None;
        self.purging = (0, 0);
        let old = std::mem::take(&mut self.replicas[at]);
        let live = self
            .replicas
            .iter()
            .fold(old.record.live, |all, r| all | r.record.live);
        self.replicas[at].recovering = Some(0);
        for with in (0..REPLICAS).filter(|r| *r != at) {
            let begun = self.begin(at, with);
            self.finish(begun, rules);
        }
        self.merge(at, old.record, Source::Replica, rules);
        self.replicas[at].adopt(old.seen(), at, rules);
        self.replicas[at].intact() && self.replicas[at].unexplained(live) == 0
    }

    /// A replica loses its record without noticing.
    pub fn lose_record(&mut self, at: usize) {
        self.past_faults |= Fault::RecordLoss.bit();
        self.replicas[at].lose_record();
        if let Some((of, replica)) = &mut self.synced
            && usize::from(*of) == at
        {
            replica.lose_record();
        }
        self.relax_guarantees();
    }

    /// Relaxes the guarantees after faults. One fault must not destroy acknowledged data. After
    /// two, a value is only guaranteed while an intact replica has it on disk. Strict reads
    /// guarantee nothing then, because both replicas that acknowledged a write may have lost it.
    fn relax_guarantees(&mut self) {
        if count_destructive(self.past_faults) < 2 {
            return;
        }
        let mut held = 0;
        let mut removed = 0;
        for (at, replica) in self.replicas.iter().enumerate().filter(|(_, r)| r.intact()) {
            let on_disk = match &self.synced {
                Some((of, synced)) if usize::from(*of) == at => synced,
                _ => replica,
            };
            held |= replica.record.live & on_disk.record.live;
            removed |= replica.recorded_removals & on_disk.recorded_removals;
        }
        self.guaranteed.live &= held & !self.given_up;
        self.guaranteed.gone &= removed;
        (self.guaranteed.strict_live, self.guaranteed.strict_gone) = (0, 0);
    }

    /// Removes state that makes no difference any more, so that equivalent worlds are equal.
    pub fn normalize(&mut self) {
        for write in &mut self.writes {
            write.open &= write.pending != 0;
            if !write.open {
                write.coordinator = 0;
            }
        }
        if self.past_faults & Fault::Crash.bit() != 0 {
            self.synced = None;
        }
        if self.past_faults & Fault::RecordLoss.bit() != 0
            || count_destructive(self.past_faults) >= 2
        {
            // Strict reads are not checked any more.
            (self.guaranteed.strict_live, self.guaranteed.strict_gone) = (0, 0);
        }
    }

    /// Forgets the messages that have reached all replicas. Only a late hint would need them.
    pub fn clear_delivered_messages(&mut self) {
        for write in self.writes.iter_mut().filter(|w| w.pending == 0) {
            write.change = DotRecord::new(write.change.live, 0);
        }
    }

    /// Removes state that only matters after two faults.
    pub fn clear_recorded_removals(&mut self) {
        let others = [&mut self.copy, &mut self.synced].into_iter().flatten();
        for replica in self
            .replicas
            .iter_mut()
            .chain(others.map(|(_, replica)| replica))
        {
            replica.recorded_removals = 0;
        }
    }
}
