//! This node's steps of an erasure. [`ErasureRequest`] describes how a client combines them.
//!
//! The client's polls drive the first and the last step, which only wait for other components.
//! `gc::erasure_scan` runs the prune step.

use quorate_protocol::{
    ErasureProgress, ErasureRequest, ErasureState, ErasureStep, KeyspaceCoverage, LogEntry,
    VnodeId, shell_word,
};
use quorate_storage::CommitSeq;

use crate::context::NodeContext;
use crate::gc::erasure_scan::ErasureScan;
use crate::node::Node;
use crate::time::Time;

/// The progress of the latest run of each step.
#[derive(Debug, Default)]
pub(crate) struct Erasure {
    drain: Option<Drain>,
    pub(super) scan: ErasureScan,
    /// The commit up to which the storage engine purges its files.
    compaction: Option<CommitSeq>,
}

/// Waits for the writes that were on their way to replicas when the step began.
#[derive(Debug)]
struct Drain {
    began: Time,
    /// The entries that were in the Paxos logs then, and still are.
    log_entries: Vec<(VnodeId, LogEntry)>,
}

impl Drain {
    fn new(cx: &NodeContext) -> Self {
        let mut log_entries = Vec::new();
        for (vnode, row) in cx.replica.acceptors.rows() {
            log_entries.extend(row.accepted.log.iter().map(|entry| (vnode, entry.clone())));
        }
        Drain {
            began: cx.now,
            log_entries,
        }
    }

    fn poll(&mut self, cx: &mut NodeContext) -> ErasureState {
        self.log_entries.retain(|(vnode, entry)| {
            let row = cx.replica.acceptors.row(*vnode);
            row.is_some_and(|row| row.accepted.log.contains(entry))
        });
        if !self.log_entries.is_empty() {
            return ErasureState::Working("completing linearizable writes".to_owned());
        }
        let elapsed_ms = cx.now.since(self.began).as_millis() as u64;
        let links = cx.region_links();
        if let Some(link) = links.iter().find(|link| link.lag_ms > elapsed_ms) {
            return ErasureState::Working(format!("replicating to region {}", link.to));
        }
        wait_for_hints(cx).unwrap_or(ErasureState::Done)
    }
}

fn wait_for_hints(cx: &NodeContext) -> Option<ErasureState> {
    let count: u64 = cx
        .replica
        .hints
        .usage()
        .values()
        .map(|held| held.count)
        .sum();
    (count > 0).then(|| ErasureState::Working(format!("{count} hints to deliver")))
}

impl Node {
    /// Starts or continues a step, and returns its progress.
    pub(super) fn poll_erasure(&mut self, request: ErasureRequest) -> ErasureProgress {
        if request.restart {
            match request.step {
                ErasureStep::Drain => self.erasure.drain = None,
                ErasureStep::Prune => self.erasure.scan = ErasureScan::default(),
                ErasureStep::Compact => self.erasure.compaction = None,
            }
        }
        let state = match (self.erasure_obstacle(), request.step) {
            (Some(obstacle), _) => ErasureState::Failed(obstacle),
            (None, ErasureStep::Drain) => {
                let drain = self
                    .erasure
                    .drain
                    .get_or_insert_with(|| Drain::new(&self.cx));
                drain.poll(&mut self.cx)
            }
            (None, ErasureStep::Prune) => self.erasure.scan.poll(&self.cx),
            (None, ErasureStep::Compact) => self.poll_compaction(),
        };
        ErasureProgress {
            state,
            layout_version: self.cx.layouts.version(),
            bucket_table: self.cx.buckets.digest() as u64,
        }
    }

    /// Returns why this node may keep a deleted value, or receive one again, whatever it does now.
    fn erasure_obstacle(&self) -> Option<String> {
        let cx = &self.cx;
        if let Some((node, _)) = cx.peers.iter().find(|(_, peer)| !peer.up) {
            return Some(format!("node {} is unreachable", cx.name_of(*node)));
        }
        let uncovered = cx
            .buckets
            .bucket_names_with_coverage(KeyspaceCoverage::NoReplicas);
        if let Some(bucket) = uncovered.first() {
            return Some(format!("bucket {} has no replicas", shell_word(bucket)));
        }
        let obstacle = if cx.layouts.change().is_some() {
            "a layout change is in progress"
        } else if cx.replica.disk.disk_failure().is_some() {
            "its disk has failed"
        } else if cx.replica.disk.is_full() {
            "its disk is full"
        } else if cx.replica.damage.corrupt_key_count() > 0 {
            "it has corrupt records"
        } else if self.recovering_vnodes() > 0 {
            "it is recovering lost data"
        } else {
            return None;
        };
        Some(obstacle.to_owned())
    }

    fn poll_compaction(&mut self) -> ErasureState {
        let working = |task: &str| ErasureState::Working(task.to_owned());
        let seq = match self.erasure.compaction {
            Some(seq) => seq,
            None if !self.membership.has_finished_deleting(&self.cx) => {
                return working("deleting dropped buckets and moved partitions");
            }
            None => {
                // A hint that was stored during the erasure may have a copy of a whole record.
                if let Some(waiting) = wait_for_hints(&self.cx) {
                    return waiting;
                }
                match self.cx.replica.disk.force_sync() {
                    Ok(seq) => *self.erasure.compaction.insert(seq),
                    Err(rejection) => return ErasureState::Failed(rejection.to_string()),
                }
            }
        };
        let disk = &self.cx.host_stats;
        if self.cx.replica.disk.purge_deleted_data(seq) {
            ErasureState::Done
        } else if disk
            .disk_free_bytes
            .is_some_and(|free| free / 2 < disk.disk_bytes)
        {
            working("rewriting the files, or waiting for more free disk space")
        } else {
            working("rewriting the files")
        }
    }
}
