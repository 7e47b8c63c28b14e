//! Group commit. The *committer* is the one thread that writes and syncs. It takes all waiting
//! batches, writes them at once, syncs once, and reports once.
//!
//! A sync costs the same for one batch as for a hundred, and more batches arrive while it runs.
//! Each database therefore has one thread that syncs, and the thread that serves requests never
//! does.
//!
//! Under load, the committer also *gathers* batches, like `commit_delay` in PostgreSQL: after a
//! synced write of six or more batches, it waits briefly before taking the next ones. Otherwise the
//! next puts of the clients that were just acknowledged would arrive while a small write is already
//! in flight, and wait for two syncs. A single client is never delayed, because its writes have one
//! batch each.
//!
//! The first failure ends the thread, so nothing is written, synced or reported after that. A
//! failed engine therefore never retries.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use quorate_storage::disk::Durability;
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DiskSpace, DurabilityLevel, DurableWatermark,
};

/// The maximum size of one group write, although a single batch may be larger. With a much higher
/// limit, the first batch in a group would wait too long for the last one, and a write would exceed
/// the write buffer memory. With a much lower limit, concurrent large values would not share a
/// sync.
const WRITE_BYTES_MAX: usize = 8 << 20;

/// The commit delay applies only after a synced write of at least this many batches. With fewer
/// batches, the delay would add latency without saving syncs.
const GATHER_BATCHES_MIN: usize = 6;

/// The commit delay as a multiple of the last write's duration, because a slow disk gains more from
/// fewer syncs.
const GATHER_FACTOR: u32 = 4;

/// The upper bound on the commit delay.
const GATHER_MAX: Duration = Duration::from_millis(3);

/// A batch that was committed and not yet written.
#[derive(Debug)]
pub(crate) struct QueuedBatch {
    pub(crate) seq: CommitSeq,
    pub(crate) batch: Arc<Batch>,
    pub(crate) level: DurabilityLevel,
}

/// The log that the committer writes to: the database, or a scripted log in tests.
pub(crate) trait Log: Send + 'static {
    /// Writes all of these batches in order, or none of them. With `sync`, waits until they and all
    /// earlier batches are on the disk.
    fn write(&mut self, batches: &[QueuedBatch], sync: bool) -> Result<(), String>;

    /// Waits until everything written so far is on the disk.
    fn sync(&mut self) -> Result<(), String>;

    /// Checks that the database files are intact, so that the written data survives a restart.
    fn check_files(&mut self) -> Result<(), String>;

    /// Starts reclaiming the space of deleted and overwritten entries.
    fn free_space(&mut self, disk: DiskSpace) -> Result<(), String>;

    /// Flushes the database after its last write was synced.
    fn close(&mut self);
}

/// The callback for commit events. It runs on the committer's thread, which commits nothing until
/// the callback returns.
pub(crate) type OnEvent = Box<dyn Fn(CommitEvent) + Send>;

#[derive(Debug, Default)]
struct Inbox {
    waiting: Vec<QueuedBatch>,
    /// A pending request to reclaim space, with the latest free space measurement.
    disk: Option<DiskSpace>,
    /// Whether the committer sleeps. `push` wakes it only in this case, because each wake-up costs
    /// a system call.
    idle: bool,
    closing: bool,
    /// Whether a write of another thread has failed. Closing then neither syncs nor flushes.
    aborted: bool,
    /// Whether the committer has ended. Later batches are discarded.
    ended: bool,
}

#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    arrived: Condvar,
}

impl Shared {
    /// Takes the lock. Callers hold it only to push batches or to take all of them, never during a
    /// callback or a disk operation.
    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().expect("nothing panics under this lock")
    }
}

/// The event loop's handle to the committer thread.
#[derive(Debug)]
pub(crate) struct Committer {
    shared: Arc<Shared>,
    /// `None` once the thread was joined. The thread returns the reason if it failed.
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Committer {
    /// Starts the committer thread.
    pub(crate) fn start(
        log: impl Log,
        durability: Durability,
        on_event: OnEvent,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut run = CommitterThread {
            shared: Arc::clone(&shared),
            log,
            durability,
            on_event,
            durable_up_to: DurableWatermark::default(),
            gather_for: Duration::ZERO,
        };
        let thread = Builder::new()
            .name("committer".to_owned())
            .spawn(move || run.run())?;
        Ok(Committer {
            shared,
            thread: Some(thread),
        })
    }

    /// Queues batches for the committer.
    pub(crate) fn push(&self, batches: &mut Vec<QueuedBatch>) {
        let mut inbox = self.shared.inbox();
        if inbox.ended {
            batches.clear();
            return;
        }
        inbox.waiting.append(batches);
        if mem::take(&mut inbox.idle) {
            self.shared.arrived.notify_one();
        }
    }

    /// Signals the committer to reclaim the space of deleted and overwritten entries.
    pub(crate) fn free_space(&self, disk: DiskSpace) {
        let mut inbox = self.shared.inbox();
        inbox.disk = Some(disk);
        if mem::take(&mut inbox.idle) {
            self.shared.arrived.notify_one();
        }
    }

    /// Whether the committer was closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.thread.is_none()
    }

    /// Ends the thread after a write of another thread has failed.
    pub(crate) fn abort(&mut self) {
        let mut inbox = self.shared.inbox();
        inbox.aborted = true;
        inbox.disk = None;
        drop(inbox);
        let _ = self.close();
    }

    /// Waits until all queued batches are written and synced, and ends the thread. Fails if a write
    /// failed, now or earlier. A second call does nothing.
    pub(crate) fn close(&mut self) -> Result<(), String> {
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        self.shared.inbox().closing = true;
        self.shared.arrived.notify_one();
        match thread.join() {
            Ok(result) => result,
            Err(_) => Err("commit thread panicked".to_owned()),
        }
    }
}

/// The state of the committer's thread.
struct CommitterThread<L> {
    shared: Arc<Shared>,
    log: L,
    durability: Durability,
    on_event: OnEvent,
    durable_up_to: DurableWatermark,
    /// The current commit delay: how long to wait before taking the next batches.
    gather_for: Duration,
}

impl<L: Log> CommitterThread<L> {
    fn run(&mut self) -> Result<(), String> {
        let result = self.commit_until_closed();
        let mut inbox = self.shared.inbox();
        inbox.ended = true;
        inbox.waiting = Vec::new();
        drop(inbox);
        if let Err(reason) = &result {
            (self.on_event)(CommitEvent::DiskFailed(reason.clone()));
        }
        result
    }

    fn commit_until_closed(&mut self) -> Result<(), String> {
        let mut work = Vec::new();
        while self.wait_for_work(&mut work) {
            let disk = self.shared.inbox().disk.take();
            if let Some(disk) = disk {
                self.log.check_files()?;
                self.log.free_space(disk)?;
            }
            let mut rest = work.as_slice();
            while !rest.is_empty() {
                let (now, later) = rest.split_at(group_len(rest));
                self.commit(now)?;
                rest = later;
            }
            work.clear();
            self.wait_for_commit_delay();
        }
        if self.shared.inbox().aborted {
            return Ok(());
        }
        if self.durable_up_to.synced < self.durable_up_to.written {
            self.log.sync()?;
            self.durable_up_to.synced = self.durable_up_to.written;
            (self.on_event)(CommitEvent::Durable(self.durable_up_to));
        }
        self.log.check_files()?;
        self.log.close();
        Ok(())
    }

    /// Sleeps for the commit delay that the last write set, so that batches accumulate. Closing
    /// interrupts the sleep.
    fn wait_for_commit_delay(&mut self) {
        let pause = mem::take(&mut self.gather_for);
        if !pause.is_zero() {
            // New batches do not interrupt this wait, because `push` notifies only if `idle` is
            // set.
            let inbox = self.shared.inbox();
            let wait = self
                .shared
                .arrived
                .wait_timeout_while(inbox, pause, |inbox| !inbox.closing);
            drop(wait.expect("nothing panics under this lock"));
        }
    }

    /// Waits for batches or a request to reclaim space, and moves all queued batches to `work`.
    /// Returns false if the committer is closing and has nothing left to do.
    fn wait_for_work(&mut self, work: &mut Vec<QueuedBatch>) -> bool {
        let mut inbox = self.shared.inbox();
        while inbox.waiting.is_empty() && inbox.disk.is_none() {
            if inbox.closing {
                return false;
            }
            inbox.idle = true;
            inbox = self
                .shared
                .arrived
                .wait(inbox)
                .expect("nothing panics under this lock");
        }
        inbox.idle = false;
        mem::swap(&mut inbox.waiting, work);
        true
    }

    /// Writes the batches as one group, and reports the new durable watermark.
    fn commit(&mut self, batches: &[QueuedBatch]) -> Result<(), String> {
        let first = batches.first().expect("there is work").seq;
        let last = batches.last().expect("there is work").seq;
        assert!(last > self.durable_up_to.written, "sequence numbers rise");
        let sync = self.durability == Durability::Fsync
            || batches
                .iter()
                .any(|queued| queued.level == DurabilityLevel::Synced);
        if batches.iter().any(|queued| !queued.batch.is_empty()) {
            let started = Instant::now();
            self.log.write(batches, sync)?;
            if sync {
                self.gather_for = commit_delay(batches.len(), started.elapsed());
            }
        } else if sync && self.durable_up_to.synced.0 + 1 < first.0 {
            // There is nothing to write, but sync anyway to cover earlier batches, including those
            // written by another thread.
            self.log.sync()?;
        }
        self.durable_up_to.written = last;
        if sync {
            self.durable_up_to.synced = last;
        }
        (self.on_event)(CommitEvent::Durable(self.durable_up_to));
        Ok(())
    }
}

/// Returns the commit delay after a synced write of `batches` batches that lasted `took`.
fn commit_delay(batches: usize, took: Duration) -> Duration {
    match batches {
        GATHER_BATCHES_MIN.. => (took * GATHER_FACTOR).min(GATHER_MAX),
        _ => Duration::ZERO,
    }
}

/// Returns how many leading batches fit into one write. The result is at least 1, because a single
/// batch may exceed `WRITE_BYTES_MAX`.
fn group_len(batches: &[QueuedBatch]) -> usize {
    let mut bytes = 0;
    for (index, queued) in batches.iter().enumerate() {
        bytes += queued.batch.size_bytes();
        if bytes > WRITE_BYTES_MAX {
            return index.max(1);
        }
    }
    batches.len().max(1)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use quorate_storage::Family;

    /// A call that reached the log: a write with its sequence numbers and whether it syncs, or a
    /// sync alone.
    #[derive(PartialEq, Eq, Debug)]
    enum Call {
        Write(Vec<CommitSeq>, bool),
        Sync,
    }

    /// A log whose calls block until the test supplies their result.
    struct ScriptedLog {
        calls: Sender<Call>,
        responses: Receiver<Result<(), String>>,
    }

    impl ScriptedLog {
        fn call(&mut self, call: Call) -> Result<(), String> {
            self.calls.send(call).expect("the test listens");
            self.responses.recv().expect("the test answers")
        }
    }

    impl Log for ScriptedLog {
        fn write(&mut self, batches: &[QueuedBatch], sync: bool) -> Result<(), String> {
            let seqs = batches.iter().map(|queued| queued.seq).collect();
            self.call(Call::Write(seqs, sync))
        }

        fn sync(&mut self) -> Result<(), String> {
            self.call(Call::Sync)
        }

        fn check_files(&mut self) -> Result<(), String> {
            Ok(())
        }

        fn free_space(&mut self, _: DiskSpace) -> Result<(), String> {
            Ok(())
        }

        fn close(&mut self) {}
    }

    struct Fixture {
        committer: Committer,
        last: CommitSeq,
        calls: Receiver<Call>,
        responses: Sender<Result<(), String>>,
        events: Receiver<CommitEvent>,
    }

    impl Fixture {
        fn new(durability: Durability) -> Self {
            let (calls_in, calls) = channel();
            let (responses, responses_out) = channel();
            let (events_in, events) = channel();
            let log = ScriptedLog {
                calls: calls_in,
                responses: responses_out,
            };
            let on_event = Box::new(move |event| drop(events_in.send(event)));
            Fixture {
                committer: Committer::start(log, durability, on_event).unwrap(),
                last: CommitSeq(0),
                calls,
                responses,
                events,
            }
        }

        fn push(&mut self, value_bytes: usize, level: DurabilityLevel) {
            self.last = self.last.next();
            let mut batch = Batch::new();
            batch.put(Family::Records, "key", vec![0; value_bytes]);
            self.push_batch(batch, level);
        }

        fn push_empty(&mut self, level: DurabilityLevel) {
            self.last = self.last.next();
            self.push_batch(Batch::new(), level);
        }

        fn push_batch(&self, batch: Batch, level: DurabilityLevel) {
            let seq = self.last;
            let batch = Arc::new(batch);
            self.committer
                .push(&mut vec![QueuedBatch { seq, batch, level }]);
        }

        fn expect_write(&self, from: u64, to: u64, sync: bool) {
            let seqs = (from..=to).map(CommitSeq).collect();
            assert_eq!(self.calls.recv().unwrap(), Call::Write(seqs, sync));
        }

        fn expect_durable_up_to(&self, written: u64, synced: u64) {
            let durable_up_to = DurableWatermark {
                written: CommitSeq(written),
                synced: CommitSeq(synced),
            };
            assert_eq!(
                self.events.recv().unwrap(),
                CommitEvent::Durable(durable_up_to)
            );
        }
    }

    #[test]
    fn commits_during_a_sync_share_the_next_one() {
        let mut fixture = Fixture::new(Durability::Fsync);
        fixture.push(10, DurabilityLevel::Written);
        fixture.expect_write(1, 1, true);
        for _ in 0..50 {
            fixture.push(10, DurabilityLevel::Synced);
        }
        fixture.responses.send(Ok(())).unwrap();
        fixture.expect_durable_up_to(1, 1);
        fixture.expect_write(2, 51, true);
        fixture.responses.send(Ok(())).unwrap();
        fixture.expect_durable_up_to(51, 51);
        assert_eq!(fixture.committer.close(), Ok(()));
    }

    #[test]
    fn commit_delay_applies_only_after_large_groups() {
        let ms = Duration::from_millis;
        assert_eq!(commit_delay(5, ms(1)), ms(0));
        assert_eq!(commit_delay(6, ms(1) / 2), ms(2));
        assert_eq!(commit_delay(64, ms(100)), ms(3));
    }

    #[test]
    fn closing_interrupts_the_commit_delay() {
        let mut fixture = Fixture::new(Durability::Fsync);
        fixture.push(10, DurabilityLevel::Synced);
        fixture.expect_write(1, 1, true);
        for _ in 0..6 {
            fixture.push(10, DurabilityLevel::Synced);
        }
        fixture.responses.send(Ok(())).unwrap();
        fixture.expect_write(2, 7, true);
        fixture.responses.send(Ok(())).unwrap();
        fixture.push(10, DurabilityLevel::Synced); // arrives during the pause, or before it
        fixture.responses.send(Ok(())).unwrap();
        assert_eq!(fixture.committer.close(), Ok(()));
        fixture.expect_durable_up_to(1, 1);
        fixture.expect_durable_up_to(7, 7);
        fixture.expect_durable_up_to(8, 8);
    }

    #[test]
    fn the_size_of_one_write_is_limited() {
        let mut fixture = Fixture::new(Durability::Os);
        fixture.push(10, DurabilityLevel::Written);
        fixture.expect_write(1, 1, false);
        fixture.push(WRITE_BYTES_MAX / 2, DurabilityLevel::Written);
        fixture.push(WRITE_BYTES_MAX / 3, DurabilityLevel::Synced);
        fixture.push(WRITE_BYTES_MAX / 2, DurabilityLevel::Written);
        fixture.push(WRITE_BYTES_MAX * 2, DurabilityLevel::Written);
        for _ in 0..4 {
            fixture.responses.send(Ok(())).unwrap();
        }
        fixture.expect_write(2, 3, true); // the third batch requested the sync
        fixture.expect_write(4, 4, false);
        fixture.expect_write(5, 5, false); // too large, so it is written alone
        fixture.expect_durable_up_to(1, 0);
        fixture.expect_durable_up_to(3, 3);
        fixture.expect_durable_up_to(4, 3);
        fixture.expect_durable_up_to(5, 3);

        fixture.responses.send(Ok(())).unwrap();
        assert_eq!(fixture.committer.close(), Ok(()));
        assert_eq!(fixture.calls.recv().unwrap(), Call::Sync); // closing syncs the rest
        fixture.expect_durable_up_to(5, 5);
    }

    #[test]
    fn an_empty_batch_can_request_a_sync_of_earlier_batches() {
        let mut fixture = Fixture::new(Durability::Os);
        fixture.push_empty(DurabilityLevel::Synced);
        fixture.expect_durable_up_to(1, 1); // there was nothing to sync
        fixture.push(10, DurabilityLevel::Written);
        fixture.expect_write(2, 2, false);
        fixture.responses.send(Ok(())).unwrap();
        fixture.expect_durable_up_to(2, 1);
        fixture.push_empty(DurabilityLevel::Synced);
        assert_eq!(fixture.calls.recv().unwrap(), Call::Sync);
        fixture.responses.send(Ok(())).unwrap();
        fixture.expect_durable_up_to(3, 3);
        assert_eq!(fixture.committer.close(), Ok(()));
    }

    #[test]
    fn nothing_is_reported_after_the_first_failure() {
        for durability in [Durability::Fsync, Durability::Os] {
            let mut fixture = Fixture::new(durability);
            let sync = durability == Durability::Fsync;
            fixture.push(10, DurabilityLevel::Written);
            fixture.expect_write(1, 1, sync);
            fixture.responses.send(Ok(())).unwrap();
            fixture.expect_durable_up_to(1, u64::from(sync));

            fixture.push(10, DurabilityLevel::Synced);
            fixture.expect_write(2, 2, true);
            fixture.push(10, DurabilityLevel::Synced); // arrives while the sync fails
            fixture
                .responses
                .send(Err("input/output error".into()))
                .unwrap();
            let failed = CommitEvent::DiskFailed("input/output error".into());
            assert_eq!(fixture.events.recv(), Ok(failed));

            // A retry would succeed, and must not happen.
            let _ = fixture.responses.send(Ok(()));
            fixture.push(10, DurabilityLevel::Synced);
            fixture.push_empty(DurabilityLevel::Synced);
            assert!(fixture.committer.shared.inbox().waiting.is_empty());
            assert_eq!(fixture.committer.close(), Err("input/output error".into()));
            assert!(
                fixture.calls.recv().is_err(),
                "the log was used after the failure"
            );
            assert!(
                fixture.events.recv().is_err(),
                "an event came after the failure"
            );
        }
    }

    #[test]
    fn aborting_does_not_use_the_log() {
        let mut fixture = Fixture::new(Durability::Os);
        fixture.push(10, DurabilityLevel::Written);
        fixture.expect_write(1, 1, false);
        fixture.responses.send(Ok(())).unwrap();
        fixture.responses.send(Ok(())).unwrap(); // a sync would succeed
        fixture.committer.abort();
        assert!(fixture.calls.recv().is_err());
    }

    #[test]
    fn a_failing_sync_at_the_end_is_reported() {
        let mut fixture = Fixture::new(Durability::Os);
        fixture.push(10, DurabilityLevel::Written);
        fixture.responses.send(Ok(())).unwrap();
        fixture.responses.send(Err("gone".into())).unwrap();
        assert_eq!(fixture.committer.close(), Err("gone".into()));
        fixture.expect_durable_up_to(1, 0);
        assert_eq!(
            fixture.events.recv(),
            Ok(CommitEvent::DiskFailed("gone".into()))
        );
    }
}
