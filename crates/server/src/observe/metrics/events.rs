//! The counters of the node's events.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use quorate_node::Event;

use super::table::by_variant;

by_variant! {
    /// The name and the help text of each event's counter.
    METRICS: [(&str, &str)], row(Event);
    Forwarded => "requests_forwarded",
        "Requests that were forwarded to a replica of their key";
    ForwardRetried => "forward_retries",
        "Times that a forwarded request was retried at another node";
    OwnershipAcquired => "write_ownerships_acquired",
        "Times that this node began to coordinate the conditional writes and Redis commands of a \
         partition";
    BallotPrepared => "ballots_prepared",
        "Ballots that this node prepared as the proposer of a linearizable partition";
    BallotRejected => "ballots_rejected",
        "Ballots of this node that an acceptor rejected, because it had promised a higher one";
    ProposerBackedOff => "proposer_backoffs",
        "Times that this node passed a linearizable partition on, because of duelling proposers";
    StalledLogResumed => "stalled_logs_resumed",
        "Times that this node asked the owner of a linearizable partition to finish its log";
    DigestMismatch => "digest_mismatches",
        "Reads with a digest mismatch between replicas";
    ReadRepair => "read_repairs",
        "Read repairs sent to stale replicas";
    RepairDropped => "read_repairs_dropped",
        "Read repairs that were not sent, because too many repairs or bytes were in flight";
    HedgeSent => "hedges_sent",
        "Hedged reads (speculative retries) sent because a replica was slow";
    HedgeWon => "hedges_won",
        "Hedged reads that were answered before the slow replica";
    HedgeRejected => "hedges_rejected",
        "Reads that were not hedged, because the hedging budget was used up";
    Probed => "latency_probes",
        "Latency probes that the dynamic snitch sent to replicas";
    ReadEscalated => "reads_escalated",
        "Reads that asked all replicas because the first ones were slow";
    SessionReadEscalated => "session_read_escalations",
        "Reads that escalated to all replicas to meet session guarantees";
    ReadResumedAfterReconnect => "reads_resumed",
        "Reads that lost their replicas, and continued with one that reconnected";
    Siblings => "sibling_puts",
        "Puts that left siblings";
    QuorumTimeout => "quorum_timeouts",
        "Requests that did not reach their quorum after something was sent, so that their outcome \
         is unknown";
    Unavailable => "unavailable",
        "Requests rejected because too few replicas were reachable";
    DiskFull => "disk_full_rejections",
        "Values rejected because this node's disk is nearly full";
    DiskBacklogExceeded => "disk_backlog_rejections",
        "Writes rejected by backpressure, because the write queue of this node's disk was full";
    ParkedRejected => "disk_read_rejections",
        "Requests that were shed because their disk reads took too long, or the prefetch queue was \
         full";
    BucketChangeRetried => "bucket_change_retries",
        "Bucket changes that conflicted with another change, and were proposed again on top of it";
    BucketLearned => "bucket_changes_synced",
        "Bucket changes that this node had missed, and learned by schema synchronization";
    BucketChanged => "bucket_generation_mismatches",
        "Requests that reached a replica with a newer generation of their bucket";
    ConditionMet => "conditions_passed",
        "Conditional writes whose condition was true when a quorum was read";
    ConditionFailed => "conditions_failed",
        "Conditional writes whose condition was false; nothing was written";
    ExpiredHidden => "expired_values_filtered",
        "Reads that hid an expired value";
    ExpiredDropped => "expired_values_purged",
        "Values deleted from this node because they had expired on every clock";
    ExpiredDataDeleted => "expired_data_deleted",
        "Expired Redis values whose data this node deleted while another replica was unreachable";
    Explained => "query_traces",
        "Answers that included a query trace (explain)";
    ListMismatch => "list_mismatches",
        "Keys that were read during a listing because replicas disagreed on whether they exist";
    ListReplicaLost => "list_replicas_lost",
        "Replicas that became unreachable during a listing";
    BucketPurged => "dropped_buckets_purged",
        "Dropped buckets whose data was completely removed from this node";
    HintRequested => "hints_requested",
        "Hints that this node asked fallbacks to store for unreachable primaries";
    HintSkipped => "hints_skipped",
        "Hints that were not requested, because too many such requests were pending";
    HintStored => "hints_stored",
        "Hints that this node stored as a fallback for other coordinators";
    HintRejected => "hints_rejected",
        "Hints that a fallback refused to store for this node's requests, because its limit for \
         the target node was reached";
    HandedOff => "hints_handed_off",
        "Hints that hinted handoff delivered durably, and then deleted here";
    HandoffRetried => "hints_changed_in_handoff",
        "Hints that changed during their handoff, and are sent again";
    HandoffRejected => "hint_handoffs_rejected",
        "Hints that their target nodes rejected for now";
    HintDropped => "hints_dropped",
        "Hints that were dropped because their bucket was dropped";
    FallbackCoordinated => "fallback_coordinated",
        "Requests that this node coordinated as a fallback, because no primary was reachable";
    FallbackRead => "fallback_reads",
        "Times that a read asked a fallback for its hints";
    ListEscalated => "lists_escalated",
        "Listings that asked more replicas because the first ones were slow";
    LayoutChangeStarted => "layout_changes",
        "Rebalances and other changes of the ring layout that this node learned of";
    LayoutComplete => "layout_changes_bootstrapped",
        "Rebalances in which all nodes finished their bootstrap, so that reads use the new ring \
         layout";
    LayoutRetired => "layout_changes_completed",
        "Finished rebalances, after which the previous ring layout is no longer used";
    LayoutSuperseded => "layout_changes_superseded",
        "Ring layouts that superseded an unfinished rebalance";
    LayoutConflictDetected => "layouts_invalid",
        "Layouts received from other nodes that contradict those of this node; caused by a bug or \
         by another cluster";
    UnsupportedFeatureLevel => "feature_level_unsupported",
        "Messages about a feature level that this node's version does not support";
    WrongLayout => "layout_mismatches",
        "Requests of this node that another node rejected because the two nodes knew different \
         layouts";
    ReadRerouted => "layout_read_restarts",
        "Reads that were restarted because reads moved to another layout";
    VnodeDropped => "partitions_dropped",
        "Partitions that cleanup deleted from this node after a rebalance";
    HintRerouted => "hints_rerouted",
        "Hints that were sent to another node than their target, because the target is no longer a \
         replica";
    Relayed => "writes_relayed",
        "Copies of writes from other regions that this node relayed to replicas in its region";
    RelayFailed => "relays_failed",
        "Copies of writes that this node sent to the replicas in another region itself, because \
         the relaying node there could not";
    ExchangeCompleted => "exchanges",
        "Successful anti-entropy exchanges that this node started with another replica";
    ExchangeInterrupted => "exchanges_aborted",
        "Anti-entropy exchanges that were interrupted, and are repeated later";
    KeyReconciled => "exchange_differing_keys",
        "Keys that anti-entropy found out of sync between two replicas";
    PageStreamed => "stream_pages",
        "Pages of records that were streamed to this node, because it lacked most of a partition";
    LossDetected => "data_loss_detected",
        "Times that this node learned that it had lost acknowledged data";
    Recovered => "partitions_recovered",
        "Partitions whose lost data was recovered from other replicas";
    MissingValueChecked => "missing_value_checks",
        "Missing-value checks: another replica had a value that this node once had and lacks now, \
         so the replicas were asked whether it was deleted";
    MissingValueDeleted => "missing_value_checks_deleted",
        "Missing-value checks that found that the value was deleted";
    MissingValueInconclusive => "missing_value_checks_inconclusive",
        "Missing-value checks in which too few replicas could tell whether the value was deleted";
    ValueRestored => "values_restored",
        "Missing-value checks that found that this node had lost the value, and restored it";
    CorruptionDetected => "corrupt_records_found",
        "Corrupt or missing records found on this node's disk";
    CorruptionRepaired => "corrupt_records_repaired",
        "Corrupt records that were repaired from other replicas";
    VnodeScrubbed => "partitions_scrubbed",
        "Completed scrubs, each of which checks all records of a partition for corruption";
    ValuePruned => "crdt_values_pruned",
        "CRDTs whose obsolete metadata was garbage-collected";
    TombstonesConfirmed => "tombstone_gc_rounds",
        "Rounds of tombstone garbage collection in which all replicas confirmed tombstones";
    TombstoneGcFailed => "tombstone_gc_rounds_failed",
        "Rounds of tombstone garbage collection that failed, because a replica rejected or was \
         unreachable";
    TombstonesPurged => "tombstones_purged",
        "Keys whose tombstones this node purged, because all replicas had them";
    StaleHintChecked => "read_retries",
        "Times that a read asked a replica again, because a fallback had a value that the replica \
         lacked";
}

/// One counter for each row of [`METRICS`].
pub(crate) struct EventCounters(Vec<Counter>);

impl EventCounters {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let counters = METRICS.iter().map(|(name, help)| {
            let counter = Counter::default();
            registry.register(*name, *help, counter.clone());
            counter
        });
        EventCounters(counters.collect())
    }

    pub(crate) fn count(&self, event: Event) {
        self.0[row(&event)].inc();
    }
}
