//! Compares the RocksDB engine with the reference model.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_rocks::Rocks;
use quorate_storage::disk::{DatabaseOptions, Durability};
use quorate_storage::{CommitEvent, CommitSeq, DurabilityLevel, Family, Storage};
use tempfile::TempDir;

use crate::model::{Engine, Step, conforms, empty_ranges, step};

struct RocksEngine {
    dir: TempDir,
    options: DatabaseOptions,
    open: Option<(Rocks, Receiver<CommitEvent>)>,
    written: CommitSeq,
}

impl RocksEngine {
    fn new(durability: Durability) -> Self {
        Self::with_options(DatabaseOptions {
            durability,
            ..DatabaseOptions::default()
        })
    }

    fn with_options(options: DatabaseOptions) -> Self {
        let mut engine = RocksEngine {
            dir: tempfile::tempdir().unwrap(),
            options,
            open: None,
            written: CommitSeq(0),
        };
        engine.reopen();
        engine
    }

    fn note(&mut self, events: &[CommitEvent]) {
        if let Some(CommitEvent::Durable(durable_up_to)) = events.last() {
            self.written = durable_up_to.written;
        }
    }
}

impl Engine for RocksEngine {
    type Storage = Rocks;

    fn storage(&mut self) -> &mut Rocks {
        &mut self.open.as_mut().unwrap().0
    }

    fn events(&mut self) -> Vec<CommitEvent> {
        let (rocks, reports) = self.open.as_mut().unwrap();
        let mut events: Vec<CommitEvent> = reports.try_iter().collect();
        events.extend(rocks.submit());
        self.note(&events);
        events
    }

    fn settled(&mut self, last: CommitSeq) -> Vec<CommitEvent> {
        let mut events = self.events();
        while self.written < last {
            let event = self
                .open
                .as_ref()
                .unwrap()
                .1
                .recv_timeout(Duration::from_secs(30));
            events.push(event.expect("the committer reports within its time"));
            self.note(&events);
        }
        events
    }

    fn reopen(&mut self) {
        if let Some((rocks, _)) = self.open.take() {
            rocks.close().unwrap();
        }
        let (tell, events) = channel();
        let on_event = Box::new(move |event| drop(tell.send(event)));
        let rocks = Rocks::open(
            self.dir.path(),
            crate::engine::READABLE,
            self.options.clone(),
            &crate::engine::no_loss,
            on_event,
        )
        .unwrap();
        self.open = Some((rocks, events));
        self.written = CommitSeq(0);
    }
}

/// Steps on so few rows that most reads find one in the row cache. Both cached families use the
/// same keys, and some values are too large for the cache.
fn row_cache_step() -> impl Strategy<Value = Step> {
    let family = || select(vec![Family::Records, Family::Trees]);
    let key = || (0..6_u8).prop_map(|key| vec![key]);
    let value = (any::<u8>(), select(vec![0, 10, 1_000, 4_095, 4_096]))
        .prop_map(|(byte, length)| vec![byte; length]);
    let op = (family(), key(), proptest::option::weighted(0.8, value));
    prop_oneof![
        12 => (family(), key()).prop_map(|(family, key)| Step::Get(family, key)),
        4 => vec(op, 1..4).prop_map(|ops| Step::Commit(ops, DurabilityLevel::Written)),
        1 => (family(), [key(), key(), key(), key()])
            .prop_map(|(family, keys)| Step::DeleteRange(family, keys)),
        1 => Just(Step::Advance),
        // Only rows that have left the overlay enter the cache.
        4 => Just(Step::Settle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn the_row_cache_conforms(
        steps in vec(row_cache_step(), 500),
        block_cache_bytes in select(vec![0, 16 << 10, 32 << 10, 1 << 20]),
    ) {
        let options = DatabaseOptions {
            durability: Durability::Os,
            block_cache_bytes,
            ..DatabaseOptions::default()
        };
        conforms(&mut RocksEngine::with_options(options), steps)?;
    }
}

proptest! {
    // An open takes some tens of milliseconds, so there are fewer cases.
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn rocks_conforms(steps in vec(step(), 0..60), fsync in any::<bool>()) {
        let durability = if fsync { Durability::Fsync } else { Durability::Os };
        conforms(&mut RocksEngine::new(durability), steps)?;
    }
}

#[test]
fn scans_skip_a_deleted_range_before_and_after_it_is_written() {
    let family = Family::Records;
    let puts = (0..9).map(|key| (family, vec![key], Some(vec![key])));
    let mut steps = vec![
        Step::Commit(puts.collect(), DurabilityLevel::Written),
        Step::Settle,
    ];
    steps.push(Step::DeleteRange(family, [3, 2, 5, 4].map(|key| vec![key])));
    steps.push(Step::DeleteRange(family, [0, 4, 7, 5].map(|key| vec![key])));
    for next in [Step::Settle, Step::Reopen, Step::Advance] {
        for (from, to) in (0..9).flat_map(|from| (from..10).map(move |to| (from, to))) {
            let visit = |reverse| Step::Visit(family, vec![from], Some(vec![to]), reverse, 9);
            steps.extend([visit(false), visit(true), Step::Get(family, vec![to])]);
        }
        steps.push(next);
    }
    conforms(&mut RocksEngine::new(Durability::Os), steps).unwrap();
}

#[test]
fn rocks_takes_empty_ranges() {
    empty_ranges(RocksEngine::new(Durability::Os).storage()).unwrap();
}
