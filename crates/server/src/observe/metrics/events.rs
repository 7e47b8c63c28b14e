//! The counters of the node's events.

use prometheus_client::metrics::counter::Counter;
use quorate_node::Event;

use super::registry::Registry;
use super::table::by_variant;

by_variant! {
    /// The name and the help text of each event's counter.
    METRICS: [(&str, &str)], row(Event);
    Forwarded => "requests_forwarded",
        "Requests forwarded to a replica";
    ForwardRetried => "forward_retries",
        "Retries of forwarded requests on another node";
    OwnershipAcquired => "write_ownerships_acquired",
        "Number of times this node became a partition's owner to serialize conditional writes \
         or Redis commands";
    BallotPrepared => "ballots_prepared",
        "Paxos ballots prepared for linearizable partitions";
    BallotRejected => "ballots_rejected",
        "Paxos ballots preempted by a higher ballot";
    ProposerBackedOff => "proposer_backoffs",
        "Paxos proposer backoffs due to contention";
    StalledLogResumed => "stalled_logs_resumed",
        "Recovery requests sent for stalled Paxos logs";
    DigestMismatch => "digest_mismatches",
        "Reads with a digest mismatch between replicas";
    ReadRepair => "read_repairs",
        "Read repairs sent to stale replicas";
    RepairDropped => "read_repairs_dropped",
        "Read repairs skipped because of in-flight limits";
    HedgeSent => "hedges_sent",
        "Hedged reads (speculative retries) sent because a replica was slow";
    HedgeWon => "hedges_won",
        "Hedged reads that completed before the slow replica responded";
    HedgeRejected => "hedges_rejected",
        "Hedged reads skipped because the hedging budget was exhausted";
    Probed => "latency_probes",
        "Latency probes sent by the dynamic snitch";
    ReadEscalated => "reads_escalated",
        "Reads escalated to all replicas because of slow responses";
    SessionReadEscalated => "session_read_escalations",
        "Reads that escalated to all replicas to meet session guarantees";
    ReadResumedAfterReconnect => "reads_resumed",
        "Reads resumed after a replica reconnected";
    Siblings => "sibling_puts",
        "Writes that resulted in siblings (concurrent versions)";
    QuorumTimeout => "quorum_timeouts",
        "Requests that failed to reach quorum after dispatch (outcome unknown)";
    Unavailable => "unavailable",
        "Requests rejected because too few replicas were reachable";
    DiskFull => "disk_full_rejections",
        "Writes rejected because of low disk space";
    DiskBacklogExceeded => "disk_backlog_rejections",
        "Writes rejected because the disk write queue was full";
    ParkedRejected => "disk_read_rejections",
        "Requests shed because of slow disk reads or a full prefetch queue";
    BucketChangeRetried => "bucket_change_retries",
        "Bucket metadata updates retried after a conflict";
    BucketLearned => "bucket_changes_synced",
        "Bucket metadata updates received through schema synchronization";
    BucketChanged => "bucket_generation_mismatches",
        "Requests that used stale bucket metadata (generation mismatch)";
    ConditionMet => "conditions_passed",
        "Conditional writes whose precondition passed";
    ConditionFailed => "conditions_failed",
        "Conditional writes rejected because the precondition failed";
    ExpiredHidden => "expired_values_filtered",
        "Reads that filtered out an expired value";
    ExpiredDropped => "expired_values_purged",
        "Expired values purged";
    ExpiredDataDeleted => "expired_data_deleted",
        "Expired Redis values purged while a replica was unavailable";
    Explained => "query_traces",
        "Responses that included a query trace (explain)";
    ListMismatch => "list_mismatches",
        "Keys read during listings to resolve replica mismatches";
    ListReplicaLost => "list_replicas_lost",
        "Replicas that became unreachable during a listing";
    BucketPurged => "dropped_buckets_purged",
        "Dropped buckets fully purged from this node";
    HintRequested => "hints_requested",
        "Hints sent to fallback nodes for unreachable primaries";
    DependenciesMissing => "counter_catch_ups",
        "Counter updates that this replica requested again because it had missed earlier ones";
    HintSkipped => "hints_skipped",
        "Hints skipped because too many hint requests were pending";
    HintStored => "hints_stored",
        "Hints stored on behalf of other coordinators";
    HintRejected => "hints_rejected",
        "Hints rejected by a fallback node (per-target limit exceeded)";
    HandedOff => "hints_handed_off",
        "Hints durably delivered and deleted locally";
    HandoffRetried => "hints_changed_in_handoff",
        "Hints resent after a concurrent update during handoff";
    HandoffRejected => "hint_handoffs_rejected",
        "Hints temporarily rejected by the target node";
    HintDropped => "hints_dropped",
        "Hints discarded for dropped buckets";
    FallbackCoordinated => "fallback_coordinated",
        "Requests coordinated as a fallback because no primary was reachable";
    FallbackRead => "fallback_reads",
        "Reads sent to fallback nodes";
    ListEscalated => "lists_escalated",
        "Listings escalated to additional replicas because of slow responses";
    LayoutChangeStarted => "layout_changes",
        "Ring layout changes observed, including rebalances";
    LayoutComplete => "layout_changes_bootstrapped",
        "Rebalances that completed the bootstrap phase";
    LayoutRetired => "layout_changes_completed",
        "Rebalances completed (previous layout retired)";
    LayoutSuperseded => "layout_changes_superseded",
        "Ring layouts that superseded an unfinished rebalance";
    LayoutConflictDetected => "layouts_invalid",
        "Conflicting layouts received from peers; indicates a bug or a peer from another cluster";
    UnsupportedFeatureLevel => "feature_level_unsupported",
        "Messages received with an unsupported feature level";
    LayoutMismatch => "layout_mismatches",
        "Requests rejected by a peer because of a layout mismatch";
    ReadRerouted => "layout_read_restarts",
        "Reads restarted after a ring layout change";
    VnodeDropped => "partitions_dropped",
        "Partitions deleted by cleanup after a rebalance";
    HintRerouted => "hints_rerouted",
        "Hints redirected because the target is no longer a replica";
    Relayed => "writes_relayed",
        "Cross-region writes relayed to replicas in the local region";
    RelayFailed => "relays_failed",
        "Cross-region writes sent directly to replicas after a relay failure";
    ExchangeCompleted => "exchanges",
        "Successful anti-entropy exchanges initiated by this node";
    ExchangeInterrupted => "exchanges_aborted",
        "Anti-entropy exchanges aborted and rescheduled";
    KeyReconciled => "exchange_differing_keys",
        "Out-of-sync keys found by anti-entropy";
    PageStreamed => "stream_pages",
        "Record batches received through partition streaming";
    IncrementalStreamStarted => "incremental_streams",
        "Streams of missed writes started by this node";
    LossDetected => "data_loss_detected",
        "Data loss events detected on this node";
    Recovered => "partitions_recovered",
        "Partitions recovered from other replicas after data loss";
    MissingValueChecked => "missing_value_checks",
        "Consistency checks started for values missing from the local replica";
    MissingValueDeleted => "missing_value_checks_deleted",
        "Missing values confirmed as deleted by a consistency check";
    MissingValueInconclusive => "missing_value_checks_inconclusive",
        "Inconclusive consistency checks";
    ValueRestored => "values_restored",
        "Lost values restored by a consistency check";
    CorruptionDetected => "corrupt_records_found",
        "Corrupt or missing records found on this node's disk";
    CorruptionRepaired => "corrupt_records_repaired",
        "Corrupt records repaired from other replicas";
    VnodeScrubbed => "partitions_scrubbed",
        "Completed partition scrubs";
    ValuePruned => "crdt_values_pruned",
        "CRDTs whose obsolete metadata was garbage-collected";
    TombstonesConfirmed => "tombstone_gc_rounds",
        "Tombstone garbage collection rounds confirmed by all replicas";
    TombstoneGcFailed => "tombstone_gc_rounds_failed",
        "Failed tombstone garbage collection rounds (rejected or replica unreachable)";
    TombstonesPurged => "tombstones_purged",
        "Tombstones purged after confirmation by all replicas";
    StaleHintChecked => "read_retries",
        "Replica reads retried after a mismatch with a fallback node";
}

/// One counter for each row of [`METRICS`].
pub(crate) struct EventCounters(Vec<Counter>);

impl EventCounters {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let counters = METRICS.iter().map(|(name, help)| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        });
        EventCounters(counters.collect())
    }

    pub(crate) fn count(&self, event: Event) {
        self.0[row(&event)].inc();
    }
}
