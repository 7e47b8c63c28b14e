//! Runs jobs: scripts, and transactions with a condition.
//!
//! The jobs of one credential that wait for the same hash tag run in *batches*. A batch reads each
//! key once, after all of its jobs have arrived. They run one after the other on one read set. Then
//! one write stores what all of them have changed, on condition that the keys are unchanged. Only
//! then do they get their replies. If a key has changed, the next batch runs them again, and takes
//! a reservation at the first replica, so that other clients wait.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_redis::Error;
use quorate_script::Owner;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Frontend;
use super::job::{Job, JobError, Replies, SLICE_MAX, too_late};
use super::read_set::{AHEAD_MAX, Commit, ReadSet};
use super::store::REPEAT_PAUSE;

/// A batch takes at most so many jobs.
const JOBS_MAX: usize = 1_000;

/// What has become of a job.
pub(super) type Ended = Result<Replies, Error>;

struct WaitingJob {
    job: Job,
    reply_to: oneshot::Sender<Ended>,
}

/// The jobs that wait for the next batch of each hash tag. A hash tag is here as long as its task
/// runs.
#[derive(Default)]
pub(super) struct Queues(Mutex<HashMap<(Owner, Bytes), VecDeque<WaitingJob>>>);

impl Queues {
    fn lock(&self) -> MutexGuard<'_, HashMap<(Owner, Bytes), VecDeque<WaitingJob>>> {
        // Nothing panics under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the jobs that have arrived for a hash tag behind the jobs that are left from the last
    /// batch. Returns false and forgets the hash tag if there are none at all.
    fn refill(&self, id: &(Owner, Bytes), jobs: &mut VecDeque<WaitingJob>) -> bool {
        let mut queues = self.lock();
        if let Some(queue) = queues.get_mut(id) {
            jobs.extend(queue.drain(..queue.len().min(JOBS_MAX - jobs.len())));
        }
        if jobs.is_empty() {
            queues.remove(id);
        }
        !jobs.is_empty()
    }
}

/// Runs the jobs of one caller on one hash tag in order. Without a hash tag, there is one job, and
/// its first key decides the hash tag.
pub(super) async fn run(hash_tag: Option<Bytes>, jobs: Vec<Job>) -> Vec<Ended> {
    let caller = Arc::clone(&jobs[0].caller);
    let waiting = jobs.into_iter().map(|job| {
        let (reply_to, ended) = oneshot::channel();
        (WaitingJob { job, reply_to }, ended)
    });
    let (mut jobs, answers): (VecDeque<_>, Vec<_>) = waiting.unzip();
    if let Some(hash_tag) = hash_tag {
        let mut queues = caller.frontend.scripts.queues.lock();
        match queues.entry((caller.owner(), hash_tag)) {
            Entry::Occupied(mut queue) => queue.get_mut().append(&mut jobs),
            Entry::Vacant(place) => {
                tokio::spawn(serve_hash_tag(
                    Arc::clone(&caller.frontend),
                    place.key().clone(),
                ));
                place.insert(jobs);
            }
        }
    } else {
        let mut batcher = Batcher::new(None, jobs);
        while !batcher.jobs.is_empty() {
            batcher.next().await;
        }
    }
    let mut all = Vec::with_capacity(answers.len());
    for ended in answers {
        let why = "the outcome is unknown: the frontend stops";
        all.push(ended.await.unwrap_or(Err(Error::Unconfirmed(why.into()))));
    }
    all
}

/// Runs batches on a hash tag until no job waits for it.
async fn serve_hash_tag(frontend: Arc<Frontend>, id: (Owner, Bytes)) {
    let mut batcher = Batcher::new(Some(id.1.clone()), VecDeque::new());
    while frontend.scripts.queues.refill(&id, &mut batcher.jobs) {
        batcher.next().await;
    }
}

/// Runs the batches of one hash tag.
struct Batcher {
    hash_tag: Option<Bytes>,
    jobs: VecDeque<WaitingJob>,
    takes_reservation: bool,
    /// The next batch runs at most so many jobs.
    jobs_max: usize,
}

impl Batcher {
    fn new(hash_tag: Option<Bytes>, jobs: VecDeque<WaitingJob>) -> Batcher {
        Batcher {
            hash_tag,
            jobs,
            takes_reservation: false,
            jobs_max: JOBS_MAX,
        }
    }

    /// Runs one batch, and answers the jobs that have ended.
    async fn next(&mut self) {
        let (now, jobs) = (Instant::now(), self.jobs.iter());
        let late = jobs.take_while(|one| one.job.deadline <= now).count();
        self.answer(vec![Err(too_late()); late]);
        let Some(WaitingJob { job: first, .. }) = self.jobs.front() else {
            return;
        };
        let caller = Arc::clone(&first.caller);
        let mut read_set = ReadSet::new(
            &caller,
            &first.memory,
            self.hash_tag.clone(),
            self.takes_reservation,
        );
        let ended = self.run_jobs(&mut read_set).await;
        let (count, reads, has_writes) = (ended.len(), read_set.reads(), read_set.has_writes());
        let commit = read_set.commit().await;
        if !matches!(commit, Ok(Commit::Done)) {
            for (one, ended) in self.jobs.iter().zip(&ended) {
                let replies = ended.as_ref().ok().and_then(Option::as_ref);
                one.job.release(replies.map_or(&[], Vec::as_slice));
                // The next batch would not see in its read set that a value came and went.
                if let Some(watch) = &one.job.watch
                    && replies.is_some()
                    && matches!(commit, Ok(Commit::KeyChanged))
                {
                    watch.check_versions(&caller, &one.job.memory).await;
                }
            }
        }
        match commit {
            Ok(Commit::Done) => {
                self.takes_reservation &= has_writes;
                self.jobs_max = JOBS_MAX.min(2 * self.jobs_max);
                self.answer(ended);
            }
            Ok(Commit::KeyChanged) if self.takes_reservation => {
                tokio::time::sleep(REPEAT_PAUSE).await
            }
            Ok(Commit::KeyChanged) => self.takes_reservation = true,
            Ok(Commit::TooLarge(_)) if count > 1 => self.jobs_max = count / 2,
            Ok(Commit::TooLarge(error)) | Err(error) => self.answer(vec![Err(error); count]),
        }
        // Each key counts for the rate of the credential. Each job has paid for one.
        for _ in count..reads {
            caller.wait_for_quota().await;
        }
    }

    /// Runs the first jobs, at least one.
    async fn run_jobs(&self, read_set: &mut ReadSet<'_>) -> Vec<Ended> {
        let jobs = self.jobs.iter().take(self.jobs_max).map(|one| &one.job);
        let (mut ended, mut runner) = (Vec::new(), None);
        let until = Instant::now() + SLICE_MAX;
        for (at, job) in jobs.clone().enumerate() {
            let mut named = job.keys().take(AHEAD_MAX);
            if self.hash_tag.is_some() && named.any(|key| !read_set.has_read(key)) {
                let next = jobs.clone().skip(at).flat_map(Job::keys).take(JOBS_MAX);
                read_set.read_ahead(&Vec::from_iter(next)).await;
            }
            let writes_before = read_set.writes();
            let error = match job.run(read_set, &mut runner).await {
                Ok(replies) => {
                    ended.push(Ok(replies));
                    match Instant::now() > until {
                        true => break,
                        false => continue,
                    }
                }
                // The jobs before it may have left no room. It runs again, first.
                Err(JobError::Stopped(_)) if !ended.is_empty() => None,
                Err(JobError::Stopped(error) | JobError::Failed(error)) => Some(error),
            };
            // The job fails alone. But the read set has its changes, so the batch ends here.
            ended.extend(error.map(Err));
            read_set.discard_writes_after(writes_before);
            break;
        }
        ended
    }

    /// Answers the first jobs.
    fn answer(&mut self, ended: Vec<Ended>) {
        for (one, ended) in self.jobs.drain(..ended.len()).zip(ended) {
            // The pipeline waits for it, unless the process ends.
            let _ = one.reply_to.send(ended);
        }
    }
}
