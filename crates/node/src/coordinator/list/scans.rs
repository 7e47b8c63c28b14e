//! Runs listings: the coordinator's side, and the scans on each replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_crdt::KeyGrouping;
use quorate_protocol::{
    BucketRequest, Header, KeyResponse, LIST_KEYS_DEFAULT, LIST_VALUE_BYTES_MAX, ListRequest,
    Listing, MergeRequest, Message, Options, Rejection, ReplicaReply, ReplicaRequest, RequestId,
    Response, ScanRequest, SupersededGenerations, VnodeId,
};
use quorate_ring::Partition;

use crate::api::Event;
use crate::cluster::latency::RpcKind;
use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::context::jobs::Job;
use crate::context::{LocalMessage, NodeContext, Waiter};
use crate::coordinator::list::query::ListQuery;
use crate::coordinator::list::state::{ListPageEntry, ListState, NodeScan, Page, PageRepair};
use crate::coordinator::requirements::QuorumRequirements;
use crate::coordinator::{Coordinator, RequestContext, RequestKind, Timer, validation};
use crate::permissions::Permission;
use crate::replica::decode;
use crate::replica::read::scan;
use crate::replica::read::scan::{KeyRange, ScanJob};
use crate::replica::rows::prefix_end;
use crate::replica::units::rejected;
use crate::time::Time;

/// The limit on the value bytes of a large page while the node is serving other requests. A page is
/// merged and encoded in one event loop iteration, which delays those requests.
const BUSY_PAGE_BYTES_MAX: usize = 512 << 10;

/// A listing restarts with a higher scan limit only if its remaining time is more than this
/// multiple of its elapsed time.
const WIDENING_TIME_FACTOR: u32 = 8;

impl Coordinator {
    // ---- The coordinator ----

    /// Starts a listing. Listings are never forwarded, because no node has all keys of a bucket.
    /// `change` is the pending bucket change if this listing is its emptiness check, and `None` for
    /// a client's listing.
    pub(crate) fn begin_list(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        list: ListRequest,
        change: Option<(BucketRequest, u32)>,
    ) -> Result<(), Rejection> {
        validation::check_list(&list)?;
        cx.buckets.check_superseded_exists(&list.bucket)?;
        let now = request_cx.began;
        let (bucket, policy) = cx.buckets.resolve(&list.bucket);
        policy.placement.check_readable(&list.bucket)?;
        let range = listing_key_range(&list);
        if range.is_empty() {
            cx.buckets.check_empty_read(&list.bucket, &list.options)?;
            self.send_response(cx, request_cx, Response::Listed(Listing::default()));
            return Ok(());
        }
        let partition_count = cx.layouts.partitions();
        let group = first_key_in_one_group(&range, &policy.grouping)
            .map(|key| cx.target(&list.bucket, key).vnode.partition);
        let partitions = match list.partition.or(group) {
            None => 0..partition_count,
            Some(Partition(index)) if index < partition_count => index..index + 1,
            Some(Partition(index)) => {
                return Err(Rejection::InvalidArgument(format!(
                    "invalid partition {index}: must be from 0 to {}",
                    partition_count - 1
                )));
            }
        };
        let mut parts = Vec::new();
        let mut is_strict = change.is_some() || policy.is_linearizable();
        for partitions in group_by_replicas(&policy.placement, partitions.map(Partition)) {
            let partition = partitions[0];
            let replicas = policy.placement.readers(partition);
            let requirements = QuorumRequirements {
                placement: &policy.placement,
                partition,
                defaults: &policy.defaults,
                options: &list.options,
                session: None,
                origin: None,
                permissions: None,
            };
            let read = requirements.read()?;
            is_strict |= read.is_strict();
            // Only primaries serve scans.
            let needed = read.r.and(read.pr);
            if needed.quorum_state(|n| cx.is_up(n) || n == cx.config.me, |_| false)
                != QuorumState::Reached
            {
                cx.check_reachable(&needed)?;
            }
            let mut candidates = vec![cx.config.me];
            candidates.extend(cx.rank_replicas(replicas, RpcKind::Read));
            parts.push((partitions, needed, candidates));
        }
        let is_large = list.limit > LIST_KEYS_DEFAULT && list.partition.is_none();
        let page_bytes_max = if is_large && cx.scheduler.is_busy(now) {
            BUSY_PAGE_BYTES_MAX
        } else {
            LIST_VALUE_BYTES_MAX
        };
        let query = ListQuery {
            id: bucket,
            kind: policy.kind,
            keyspace: policy.placement.keyspace_id(),
            grouping: policy.grouping.clone(),
            bytes_max: match list.bytes_max {
                0 => page_bytes_max,
                bytes => (bytes as usize).min(page_bytes_max),
            },
            range,
            list,
            is_strict,
        };
        let mut state = ListState::new(query, parts);
        state.change = change;
        let deadline = request_cx.deadline;
        let id = self.start(cx, request_cx, RequestKind::List(Box::new(state)));
        let escalates_at = now.after(cx.config.limits.list_escalation_timeout);
        if escalates_at < deadline {
            self.timers.insert((escalates_at, id, Timer::Escalation));
        }
        self.advance_list(cx, id);
        Ok(())
    }

    /// Sends the scans that a listing needs now. Builds the page once enough replicas have
    /// responded.
    pub(crate) fn advance_list(&mut self, cx: &mut NodeContext, id: RequestId) {
        loop {
            let Some(list) = self.list_state_mut(id) else {
                return;
            };
            let scans = list.next_scans();
            if scans.is_empty() {
                break;
            }
            self.send_scans(cx, id, scans);
        }
        let Some(list) = self.list_state(id) else {
            return;
        };
        match list.quorum_state() {
            QuorumState::Pending => {}
            QuorumState::Unreachable => {
                let response = list.quorum_failure(QuorumFailure::Unreachable);
                self.finish(cx, id, response);
            }
            QuorumState::Reached => self.build_page(cx, id),
        }
    }

    /// Completes a listing that has its quorum: repairs stale replicas and responds. If replicas
    /// disagree, rescans the affected partitions instead.
    fn build_page(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now_ms = cx.replica.wall_clock().now_ms;
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let trace = state.request_cx.trace;
        let elapsed = cx.now.since(state.request_cx.began);
        let has_time = cx.now.after(elapsed * WIDENING_TIME_FACTOR) < state.request_cx.deadline;
        let RequestKind::List(list) = &mut state.kind else {
            return;
        };
        let scans = list.take_scans();
        let merged = list.merge_pages(now_ms);
        let bucket = list.query.list.bucket.clone();
        let grouping = list.query.grouping.clone();
        let page = list.assemble_page(|key| {
            let (name, group) =
                grouping.partition_key(SupersededGenerations::bucket_of(&bucket), key);
            cx.layouts.partition_of(name, &group)
        });
        let bucket_id = list.query.id;
        let keyspace = list.query.keyspace;
        let values = list.query.list.values;
        let options = list.query.list.options;
        let may_widen = has_time && list.can_raise_scan_limit();
        self.cancel_scans(cx, scans);
        let repairs = match merged {
            Ok(repairs) => repairs,
            Err(rejection) => return self.finish(cx, id, Response::Rejected(rejection)),
        };
        // Reject the listing if the bucket was dropped meanwhile. Otherwise, the response would
        // pair values of the old generation with contexts for the new one.
        let stale = match SupersededGenerations::parse_name(&bucket) {
            Some(_) => cx.buckets.dropped_bucket_rejection(bucket_id, keyspace),
            None => cx.buckets.stale_bucket_rejection(bucket_id, keyspace),
        };
        if let Some(rejection) = stale {
            return self.finish(cx, id, Response::Rejected(rejection));
        }
        let is_grouped = grouping != KeyGrouping::None;
        for PageRepair {
            partition,
            node,
            changes,
        } in repairs
        {
            let vnode = VnodeId {
                partition,
                keyspace,
            };
            let merge = MergeRequest {
                changes,
                ..MergeRequest::new(vnode, bucket_id, Bytes::new(), Bytes::new())
            };
            self.send_read_repair(cx, node, merge, is_grouped, trace);
        }
        match page {
            Page::Complete(keys, Some(next)) if keys.is_empty() && may_widen => {
                if let Some(list) = self.list_state_mut(id) {
                    list.restart_with_higher_limit(next);
                }
                self.advance_list(cx, id);
            }
            Page::Complete(keys, next) => {
                let response = self.build_listing(cx, &bucket, keys, next, values, &options);
                self.finish(cx, id, response);
            }
            Page::Disputed(mismatches) => {
                for _ in 0..mismatches {
                    cx.emit(Event::ListMismatch);
                }
                self.advance_list(cx, id);
            }
        }
    }

    /// Abandons scans that are no longer needed. Their replies are ignored.
    pub(crate) fn cancel_scans(
        &mut self,
        cx: &mut NodeContext,
        scans: BTreeMap<RequestId, NodeScan>,
    ) {
        for (id, scan) in scans {
            self.scans.remove(&id);
            if scan.node == cx.config.me {
                cx.cancel_local_job(id);
            }
        }
    }

    /// Escalates a slow listing to all remaining replicas of the partitions that lack a quorum.
    pub(crate) fn escalate_list(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(list) = self.list_state_mut(id) else {
            return;
        };
        let scans = list.escalate();
        if !scans.is_empty() {
            cx.emit(Event::ListEscalated);
        }
        self.send_scans(cx, id, scans);
        self.advance_list(cx, id);
    }

    /// Sends scans to nodes.
    fn send_scans(&mut self, cx: &mut NodeContext, id: RequestId, scans: Vec<NodeScan>) {
        let me = cx.config.me;
        let partition_count = cx.layouts.partitions();
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let deadline = state.request_cx.deadline;
        let trace = state.request_cx.trace;
        let RequestKind::List(list) = &mut state.kind else {
            return;
        };
        for node_scan in scans {
            let node = node_scan.node;
            let range = list.scan_key_range(&node_scan);
            let request = ReplicaRequest::Scan(ScanRequest {
                keyspace: list.query.keyspace,
                bucket: list.query.id,
                kind: list.query.kind,
                partitions: scan::partition_bitmap(
                    list.partitions(&node_scan.parts),
                    partition_count,
                ),
                from: range.from,
                to: range.to,
                reverse: range.reverse,
                limit: list.scan_limit(),
                bytes_max: if list.query.list.values {
                    list.query.bytes_max as u32
                } else {
                    ScanRequest::KEYS_ONLY
                },
                records: node_scan.records,
                listed: node_scan.listed.clone(),
                superseded: SupersededGenerations::parse_name(&list.query.list.bucket).is_some(),
                strict: list.query.is_strict,
            });
            let scan_id = cx.fresh_id();
            list.register_scan(scan_id, node_scan);
            if node != me && !cx.is_up(node) {
                list.try_record_scan_result(scan_id, None);
                continue;
            }
            self.scans.insert(scan_id, id);
            if node == me {
                cx.enqueue(LocalMessage::Request(scan_id, request));
            } else {
                let header = Header {
                    layout_version: cx.layouts.read_layout().version(),
                    trace,
                    ..cx.header(deadline)
                };
                let message = Message::Replica(scan_id, header, request);
                cx.send(node, message);
            }
        }
    }

    /// Continues a listing after a scan. `reply` is `None` if the node disconnected.
    pub(crate) fn on_scan_reply(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        scan: RequestId,
        reply: Option<ReplicaReply>,
    ) {
        self.scans.remove(&scan);
        let is_lost = !matches!(reply, Some(ReplicaReply::Scanned(_)));
        let list = self.list_state_mut(id);
        if list.is_some_and(|list| list.try_record_scan_result(scan, reply)) {
            if is_lost {
                cx.emit(Event::ListReplicaLost);
            }
            self.advance_list(cx, id);
        }
    }

    /// Builds a listing response. With `values`, it includes the contents of each record.
    fn build_listing(
        &self,
        cx: &NodeContext,
        bucket: &str,
        found: Vec<ListPageEntry>,
        next: Option<String>,
        values: bool,
        options: &Options,
    ) -> Response {
        if found.is_empty()
            && next.is_none()
            && let Err(rejection) = cx.buckets.check_empty_read(bucket, options)
        {
            return Response::Rejected(rejection);
        }
        let now_ms = cx.replica.wall_clock().now_ms;
        let mut listing = Listing {
            next,
            ..Listing::default()
        };
        for listed in found {
            if values {
                let record = match decode(&listed.record) {
                    Ok(record) => record,
                    Err(rejection) => return Response::Rejected(rejection),
                };
                let target = cx.target(bucket, &listed.key);
                match self.visible_state(cx, &target, options, &record, now_ms) {
                    Ok(KeyResponse::Found(content)) => listing.contents.push(content),
                    // Skip the key, because its values have expired since they were read.
                    Ok(_) => continue,
                    Err(rejection) => return Response::Rejected(rejection),
                }
            }
            listing.keys.push(listed.key);
            listing.versions.push(listed.version);
        }
        Response::Listed(listing)
    }

    // ---- The replica ----

    /// Handles a request to scan this node's records. The reply is sent when the scan is done.
    pub(crate) fn on_scan(
        &mut self,
        cx: &mut NodeContext,
        waiter: Waiter,
        deadline: Time,
        scan: &ScanRequest,
    ) {
        let result = self.create_scan_job(cx, scan).and_then(|mut job| {
            // Scanning a single key group is cheap, so it runs immediately unless its rows must be
            // prefetched. Other scans are queued.
            let units = cx.config.limits.slice_units;
            if job.may_begin_immediately()
                && !cx.replica.disk.has_slow_reads()
                && let Some(reply) = job.run_next_slice(&mut cx.replica, units)
            {
                cx.reply_when_written(waiter, reply);
                return Ok(());
            }
            cx.add_job(Some(waiter), deadline, Job::Scan(Box::new(job)))
        });
        if let Err(rejection) = result {
            if let (Waiter::Peer(from, _), Rejection::Malformed(_)) = (waiter, &rejection) {
                // Fetch the sender's bucket table, because the scan may refer to a bucket that this
                // node has not learned of.
                cx.request_bucket_table(from);
            }
            cx.reply(waiter, rejected(rejection));
        }
    }

    /// Validates a scan request and creates its job.
    fn create_scan_job(
        &mut self,
        cx: &mut NodeContext,
        scan: &ScanRequest,
    ) -> Result<ScanJob, Rejection> {
        let stale = if scan.superseded {
            cx.buckets
                .dropped_bucket_rejection(scan.bucket, scan.keyspace)
        } else {
            cx.buckets
                .stale_bucket_rejection(scan.bucket, scan.keyspace)
        };
        if let Some(rejection) = stale {
            return Err(rejection);
        }
        if scan.partitions.len() != usize::from(cx.layouts.partitions()).div_ceil(8) {
            return Err(Rejection::Malformed(
                "invalid scan: partition count does not match the layout".to_owned(),
            ));
        }
        for partition in scan::partitions(&scan.partitions) {
            let vnode = VnodeId {
                partition,
                keyspace: scan.keyspace,
            };
            if !cx.is_replica(vnode) {
                return Err(Rejection::Malformed(format!(
                    "node is not a replica of partition {} in this keyspace",
                    partition.0
                )));
            }
            // Only a rescan checks for keys marked as corrupt. With `r` above 1, a corrupt key
            // makes the replicas disagree, which triggers that rescan. With `r=1`, a listing may
            // miss keys anyway.
            cx.replica
                .vnodes
                .check(Permission::for_read(scan.strict), vnode)?;
            if !scan.listed.is_empty() {
                cx.replica.check_range(vnode, scan)?;
            }
        }
        let grouping = cx.buckets.grouping(scan.bucket);
        ScanJob::new(
            scan,
            cx.layouts.partitions(),
            grouping.cloned().unwrap_or_default(),
            cx.layouts.is_at_level_2(),
        )
    }
}

/// Groups the partitions that have the same replicas, and therefore the same read quorum. The
/// groups are in the order of their first partitions.
fn group_by_replicas(
    placement: &Placement,
    partitions: impl Iterator<Item = Partition>,
) -> Vec<Vec<Partition>> {
    let mut groups: BTreeMap<_, Vec<Partition>> = BTreeMap::new();
    for partition in partitions {
        let replicas = (
            placement.readers(partition),
            placement.readers_with_dead(partition),
        );
        groups.entry(replicas).or_default().push(partition);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_unstable_by_key(|group| group[0]);
    groups
}

/// The keys that a listing may contain.
fn listing_key_range(list: &ListRequest) -> KeyRange {
    let prefix = list.prefix.as_bytes();
    let start = list.start.as_deref().unwrap_or_default().as_bytes();
    let end = list.end.as_ref().map(|end| end.as_bytes().to_vec());
    let range = KeyRange {
        from: Bytes::copy_from_slice(prefix.max(start)),
        to: [prefix_end(prefix), end]
            .into_iter()
            .flatten()
            .min()
            .map(Bytes::from),
        reverse: list.reverse,
    };
    match &list.after {
        Some(after) => range.after(after.as_bytes()),
        None => range,
    }
}

/// Returns the start of `range` if all its keys belong to one key group, and `None` otherwise.
fn first_key_in_one_group<'a>(range: &'a KeyRange, grouping: &KeyGrouping) -> Option<&'a str> {
    let from = str::from_utf8(&range.from).ok()?;
    let end = prefix_end(grouping.group_prefix(from)?.as_bytes())?;
    let is_within = range.to.as_ref().is_some_and(|to| **to <= *end);
    is_within.then_some(from)
}
