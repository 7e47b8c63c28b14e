//! Decides when a cached collection gets a [`CollectionIndex`].

use quorate_causal::{Record, RecordDiff};
use quorate_redis::{KeyCommand, Reply};

use crate::base::index::CollectionIndex;
use crate::base::rules::ValueSemantics;
use crate::base::write::{Change, NextDot, Write, WriteContext};

/// The number of operations on a record that triggers indexing. Building an index costs as much as
/// several unindexed operations, so it would not pay off for a record that is evicted from the
/// cache after one or two operations.
const OPERATIONS_UNTIL_INDEXED: u8 = 4;

/// The index of one record, built once the record is used repeatedly. Pass each change of the
/// record to [`LazyIndex::update`].
///
/// Operations return the same result as [`ValueSemantics`], which debug builds verify. If one
/// returns `None`, no dot was created, and the caller must fall back to [`ValueSemantics`].
#[derive(Debug, Default)]
pub struct LazyIndex {
    /// The index, with the name of the value kind for which it was built.
    built: Option<(&'static str, Box<dyn CollectionIndex>)>,
    /// The number of unindexed operations since the last attempt to build an index.
    operations: u8,
}

impl LazyIndex {
    /// Updates the index after a merge that resulted in `record`.
    pub fn update(&mut self, record: &Record, diff: &RecordDiff) {
        self.built
            .take_if(|(_, index)| index.update(record, diff).is_none());
    }

    /// Like [`ValueSemantics::change`]. `inputs.own` must be the indexed record.
    pub fn change(
        &mut self,
        rules: &dyn ValueSemantics,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Option<Change> {
        if inputs.must_carry_read {
            return None;
        }
        let mut created = Vec::new();
        let change = self
            .get_or_build(rules, inputs.own)?
            .change(write, inputs, &mut || {
                let range = next_dot();
                created.push(range);
                range
            });
        debug_assert!(change.is_some() || created.is_empty());
        let mut created = created.into_iter();
        let mut replay = || created.next().expect("the index has created as many dots");
        change.inspect(|change| {
            debug_assert_eq!(
                Ok(change),
                rules.change(write, inputs, &mut replay).as_ref()
            );
        })
    }

    /// Like [`ValueSemantics::run_reads`], on the indexed record.
    pub fn run_reads(
        &mut self,
        rules: &dyn ValueSemantics,
        record: &Record,
        commands: &[KeyCommand],
        now_ms: u64,
        bytes_max: usize,
    ) -> Option<Vec<Reply>> {
        let index = self.get_or_build(rules, record)?;
        let replies = index.run_reads(record, commands, now_ms, bytes_max)?;
        debug_assert_eq!(
            Ok(&replies),
            rules
                .run_reads(record, commands, now_ms, bytes_max)
                .as_ref()
        );
        Some(replies)
    }

    /// The approximate heap memory of the index, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.built
            .as_ref()
            .map_or(0, |(_, index)| index.memory_bytes())
    }

    fn get_or_build(
        &mut self,
        rules: &dyn ValueSemantics,
        record: &Record,
    ) -> Option<&mut dyn CollectionIndex> {
        let kind = rules.properties().name;
        self.built.take_if(|(built_for, _)| *built_for != kind);
        if self.built.is_none() {
            self.operations = (self.operations + 1) % OPERATIONS_UNTIL_INDEXED;
            if self.operations == 0 {
                self.built = Some((kind, rules.index(record)?));
            }
        }
        Some(&mut *self.built.as_mut()?.1)
    }
}
