//! The state machine of one node, which dispatches each input to the components that handle it.
//!
//! [`Node`] owns the shared context and the state of each component. Components such as `gc` and
//! `anti_entropy` do not depend on each other; the node passes results from one to another.
//!
//! Only code that needs several components belongs here, such as the switch to a new layout. Logic
//! specific to one mechanism belongs in that mechanism's module, and shared state in `context`.
//!
//! - `requests` starts requests, and handles timers.
//! - `messages` handles the messages of other nodes, and the loss of a node.
//! - `layouts` handles messages about layouts, and switches to new ones.
//! - `lifecycle` handles the handshakes of nodes that have started empty or have lost state.
//! - `background` runs the next step of background work, and `maintenance` handles its messages.
//! - `slices` runs the next time slice of a long job.
//! - `prefetch` suspends work until its rows are in memory.
//! - `progress` estimates how long the background work will take.
//! - `keyspace_sizes` estimates the bytes of each keyspace.
//! - `status` exposes the node's state to the driver, and `inspector` exposes more to tests.

mod background;
mod erasure;
mod inspector;
mod keyspace_sizes;
mod layouts;
mod lifecycle;
mod maintenance;
mod messages;
mod prefetch;
mod progress;
mod requests;
mod slices;
mod status;

use quorate_protocol::{Hello, LIST_KEYS_DEFAULT, Rejection, ReplicaReply, Request};
use quorate_ring::{Layout, NodeId};
use quorate_storage::{CommitEvent, DiskSpace, Storage};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

use crate::anti_entropy::AntiEntropy;
use crate::api::{Input, Output, StartCommand};
use crate::cluster::buckets::BucketCatalog;
use crate::config::Config;
use crate::context::lifecycle::Lifecycle;
use crate::context::scheduler::Worker as _;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::Coordinator;
use crate::coordinator::read::hedging::HedgeBudget;
use crate::feature_levels;
use crate::gc::expired_data::ExpiredDataGc;
use crate::gc::prune::Pruner;
use crate::gc::sweep::Sweeper;
use crate::gc::tombstone_gc::TombstoneGc;
use crate::handoff::Handoff;
use crate::membership::Membership;
use crate::node::erasure::Erasure;
use crate::node::keyspace_sizes::KeyspaceSizeEstimator;
use crate::node::progress::ProgressTracker;
use crate::repair::corrupt_records::RecordRepairer;
use crate::repair::missing::MissingValueChecker;
use crate::repair::scrub::Scrubber;
use crate::replica::loader::ReplicaLoader;
use crate::schema::SchemaSync;
use crate::time::Time;

pub use inspector::Inspector;

/// One node: a replica for its vnodes, and a coordinator for the requests that reach it.
///
/// It uses no network, clock or thread, and takes random numbers only from its seed. All inputs
/// come through [`Node::handle`], which returns everything that the driver has to do.
pub struct Node {
    pub(crate) cx: NodeContext,
    pub(crate) coordinator: Coordinator,
    pub(crate) schema: SchemaSync,
    pub(crate) membership: Membership,
    pub(crate) handoff: Handoff,
    pub(crate) sweeper: Sweeper,
    pub(crate) anti_entropy: AntiEntropy,
    pub(crate) checks: MissingValueChecker,
    pub(crate) record_repairs: RecordRepairer,
    pub(crate) gc: TombstoneGc,
    pub(crate) expired_data: ExpiredDataGc,
    pub(crate) pruner: Pruner,
    pub(crate) erasure: Erasure,
    /// When to report this node's commit number to the other nodes again.
    pub(crate) commit_report_at: Time,
    pub(crate) scrub: Scrubber,
    pub(crate) progress: ProgressTracker,
    pub(crate) keyspace_sizes: KeyspaceSizeEstimator,
    /// The reason why the driver is not yet ready to serve requests, if any.
    pub(crate) awaited: Option<String>,
    /// See [`Node::set_same_host_peers`].
    pub(crate) same_host_peers: Option<Vec<u64>>,
    /// See [`Node::unsupported_feature_level`].
    pub(crate) unsupported_feature_level: Option<u32>,
}

impl Node {
    /// Creates a node on top of `storage`. All other nodes are considered down until the driver
    /// reports them up. `seed` must be a fresh random number at every start, because actor ids are
    /// derived from it (rule R1).
    ///
    /// # Errors
    /// Returns a message if the bucket defaults do not form a valid keyspace, if this node must not
    /// start with the given layout, or if its stored data is unreadable or belongs to another
    /// cluster.
    pub fn new(
        config: Config,
        layout: Layout,
        storage: Box<dyn Storage>,
        seed: [u8; 32],
    ) -> Result<Self, String> {
        let mut loader = ReplicaLoader::new(storage);
        let layouts = crate::cluster::layouts::load(loader.layouts()?, layout, config.me)?;
        let level = feature_levels::find(config.feature_levels, layouts.newest().feature_level())?;
        loader
            .mark_feature_level(level)
            .map_err(|e| e.to_string())?;
        let buckets = BucketCatalog::load(&config, &layouts, loader.buckets()?)?;
        let promised = loader.layout_promise()?;
        let mut rng = ChaCha12Rng::from_seed(seed);
        // Request ids start at a random number, so that a late response to a request from before a
        // restart matches no current request.
        let next_id = rng.next_u64() >> 1;
        let lifecycle = Lifecycle::new(loader.lifecycle().map_err(|e| e.to_string())?, next_id);
        let mut replica_seed = [0; 32];
        rng.fill_bytes(&mut replica_seed);
        let replica = loader
            .load(ChaCha12Rng::from_seed(replica_seed), &config.limits)
            .map_err(|e| e.to_string())?;
        let hedging = HedgeBudget::new(&config.limits);
        let cx = NodeContext::new(config, layouts, buckets, lifecycle, replica, next_id, rng);
        let mut node = Node {
            cx,
            coordinator: Coordinator::new(hedging),
            schema: SchemaSync::default(),
            handoff: Handoff::default(),
            sweeper: Sweeper::default(),
            membership: Membership::new(promised),
            anti_entropy: AntiEntropy::default(),
            checks: MissingValueChecker::default(),
            record_repairs: RecordRepairer::default(),
            gc: TombstoneGc::default(),
            expired_data: ExpiredDataGc::default(),
            pruner: Pruner::default(),
            erasure: Erasure::default(),
            commit_report_at: Time::default(),
            scrub: Scrubber::default(),
            progress: ProgressTracker::default(),
            keyspace_sizes: KeyspaceSizeEstimator::default(),
            awaited: None,
            same_host_peers: None,
            unsupported_feature_level: None,
        };
        node.cx.update_peers();
        node.cx.load_clocks().map_err(|e| e.to_string())?;
        let own = node.cx.own_vnodes();
        node.cx.replica.load_stored_hashes(&own);
        node.cx.replica.load_hints().map_err(|e| e.to_string())?;
        node.cx.resume_bucket_purges().map_err(|e| e.to_string())?;
        for vnode in &own {
            // Preload the dot clocks: one with many gaps spans many rows, and loading it on first
            // use would delay requests. If this fails, the clock is loaded on first use after all.
            let _ = node.cx.replica.load_vnode(*vnode);
        }
        node.cx.unseal_actors();
        node.cx
            .replica
            .load_vnodes_with_tombstones(own)
            .map_err(|e| e.to_string())?;
        let has_votes = node
            .cx
            .replica
            .load_acceptors()
            .map_err(|e| e.to_string())?;
        if node.cx.begin_lifecycle() || !has_votes {
            node.cx.record_loss(0);
        }
        if !has_votes {
            node.cx.replica.delete_acceptor_rows();
        }
        // A single-node cluster has no peers to wait for.
        node.cx.advance_lifecycle();
        node.membership.begin_bootstrap(&mut node.cx);
        node.anti_entropy.begin_final_syncs(&node.cx);
        node.cx.init_region_tracking();
        node.membership
            .load_keyspace_purges(&node.cx)
            .map_err(|e| e.to_string())?;
        node.membership.start_cleanups(&mut node.cx);
        node.handoff.reroute_hints(&mut node.cx);
        Ok(node)
    }

    /// Returns the cluster's feature level if this node does not support it. The driver must then
    /// stop the node, because it cannot take part in the cluster.
    pub fn unsupported_feature_level(&self) -> Option<u32> {
        self.unsupported_feature_level
    }

    /// Returns the greeting for a new connection with a peer. See [`Input::Hello`].
    #[must_use]
    pub fn hello_for(&self, peer: NodeId) -> Hello {
        self.cx.hello_for(peer)
    }

    /// Whether a peer's [`Input::Hello`] has shown that this process went back in time. The driver
    /// must then close all connections to peers, send them nothing more, and restart the node,
    /// which recovers as from a restored disk.
    #[must_use]
    pub fn has_reverted(&self) -> bool {
        self.cx.has_reverted()
    }

    /// Handles one input and appends the resulting outputs. `now` must never decrease.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        if self.cx.begin_input(now, out) {
            self.coordinator.ownerships.on_stall(&self.cx);
        }
        self.dispatch(input);
        self.cx.end_input(out);
        self.coordinator.debug_assert_totals();
    }

    fn dispatch(&mut self, input: Input) {
        let now = self.cx.now;
        self.cx.update_wall_clock();
        let is_wake = matches!(input, Input::Wake);
        match input {
            Input::Request(caller, mut header, request) => {
                // Clear this flag on client requests. Only a forwarding node may force a request on
                // an owner that is deferring to another owner.
                header.is_last_resort = false;
                // Bulk listings do not count as load, or an export or backup would throttle itself.
                let is_bulk_listing = match &request {
                    Request::List(list) => {
                        list.limit > LIST_KEYS_DEFAULT || list.partition.is_some()
                    }
                    _ => false,
                };
                if !is_bulk_listing {
                    self.cx.scheduler.note_request(now);
                }
                self.begin_request(ReplyTo::Client(caller), header, request);
            }
            Input::ClientsGone(gone) => {
                self.coordinator
                    .abandon_requests(&mut self.cx, |reply_to| match reply_to {
                        ReplyTo::Client(caller) => gone.contains(&caller),
                        ReplyTo::Node(..) | ReplyTo::Internal => false,
                    });
            }
            Input::Message(from, message) => self.on_message(from, message),
            Input::MergeDropped(merge) => self.cx.record_shed_merge(&merge),
            Input::Durable(durable_up_to) => {
                self.cx.on_durable(durable_up_to);
                if let Some(layouts) = self.membership.take_durable_layouts(&mut self.cx) {
                    self.switch_layouts(layouts);
                }
            }
            Input::DiskFailed(reason) => {
                for waiter in self.cx.replica.disk.on_disk_failure(reason.clone()) {
                    let rejected = ReplicaReply::Rejected(Rejection::DiskFailed(reason.clone()));
                    self.cx.reply(waiter, rejected);
                }
            }
            Input::Prefetched => {
                self.resume_prefetched();
                self.anti_entropy.on_prefetched(&mut self.cx);
            }
            Input::Hello(node, hello) => self.cx.on_hello(node, &hello),
            Input::Up(node) => {
                // Exchange layouts with a node that is in no layout known here, because one of the
                // two may not know the latest layout. After the first layout change, exchange them
                // with every node, because this node may have missed a later change.
                let is_unknown = !self.cx.peers.contains_key(&node);
                let has_layout_changed = self.cx.layouts.version() > 1;
                if self.cx.reachable.insert(node) && (is_unknown || has_layout_changed) {
                    self.cx.announce_layouts(node);
                }
                self.coordinator
                    .ownerships
                    .on_connection_changed(&self.cx, node);
                self.coordinator
                    .proposers
                    .on_connection_changed(&self.cx, node);
                self.cx.duels.on_reconnect(node);
                self.coordinator.shutdown.announce(&mut self.cx, node);
                if let Some(peer) = self.cx.peers.get_mut(&node) {
                    peer.up = true;
                    peer.up_since = now;
                    // Keep the state from an idle peer's commit report. The report may have arrived
                    // before this input, and the peer will not repeat it soon.
                    if !self.cx.monitoring.is_idle(node) {
                        peer.full = None;
                    }
                    peer.is_known = true;
                    peer.stopping_until = Time::default();
                    peer.stats.on_reconnect();
                    self.cx.count_health_votes();
                    self.cx.compare_clocks();
                    self.handoff.restart_for_target(&mut self.cx, node);
                    self.cx.request_bucket_table(node);
                    self.cx.send_handshakes();
                    self.coordinator.on_reconnect(&mut self.cx, node);
                    self.coordinator.request_awaited_tables(&mut self.cx, node);
                    self.on_maintenance_peer_up(node);
                }
            }
            Input::Down(node) => {
                self.cx.reachable.remove(&node);
                self.on_down(node);
            }
            Input::NewerLayout(node) => {
                if self.cx.reachable.contains(&node) {
                    self.cx.announce_layouts(node);
                }
            }
            Input::HostStats(host_stats) => {
                let full = host_stats.low_disk_space();
                let have_reads_changed = host_stats.reads_hang != self.cx.host_stats.reads_hang;
                if full.is_some() != self.cx.replica.disk.is_full() || have_reads_changed {
                    // Report the change immediately, because other nodes route and reject requests
                    // based on it.
                    self.commit_report_at = now;
                }
                self.cx.replica.disk.set_full(full);
                // Count a peer's full disk as low space too, because that peer can free space only
                // if this node confirms its tombstones.
                let is_low_on_space = host_stats.is_low_on_space()
                    || self
                        .cx
                        .peers
                        .values()
                        .any(|peer| peer.up && peer.full.is_some());
                self.cx.scheduler.set_low_on_space(is_low_on_space);
                self.cx.replica.disk.reclaim_space(DiskSpace {
                    free_bytes: host_stats.disk_free_bytes.unwrap_or(u64::MAX),
                    is_nearly_full: full.is_some(),
                });
                self.cx.host_stats = *host_stats;
                self.cx.sample_region_queues();
                self.on_wall_clock(self.cx.host_stats.clock_ms);
                self.cx.count_health_votes();
                if self.cx.health.avoids(self.cx.config.me) && self.cx.host_stats.reads_hang {
                    self.coordinator.reroute_parked_writes(&mut self.cx);
                    self.process_local_messages();
                    self.resume_prefetched();
                }
                self.sweeper.step(&mut self.cx);
            }
            Input::ClockStep(clock_ms) => self.on_wall_clock(clock_ms),
            Input::Wake => {}
            Input::FoundCluster => {
                self.update_lifecycle(|node| node.cx.on_start_command(StartCommand::FoundCluster))
            }
            Input::ForceStart => {
                self.update_lifecycle(|node| node.cx.on_start_command(StartCommand::ForceStart))
            }
            Input::Drain => self.coordinator.drain(&mut self.cx),
        }
        self.process_local_messages();
        self.resume_clock_waiters();
        self.on_timers();
        // Background work runs only on `Input::Wake`. Otherwise a stream of inputs, or the disk
        // progress caused by one time slice, would start the next slice immediately.
        if is_wake {
            self.on_maintenance();
            self.run_background_step();
            self.process_local_messages();
        }
        self.advance_owners_and_proposers();
        self.coordinator.confirm_shutdowns(&mut self.cx);
        self.cx.replica.disk.request_group_commit(now);
        self.report_expired();
        self.report_corruption();
    }

    /// Sets the buckets whose changes are reported as [`Output::Changed`], replacing the previous
    /// set.
    pub fn listen_to<'a>(&mut self, buckets: impl Iterator<Item = &'a str>) {
        self.cx.replica.records.listen_to(buckets);
    }

    /// Submits all batches committed since the last call to the disk thread. The driver calls this
    /// after it has delivered all pending inputs. It passes the returned input to [`Node::handle`],
    /// and repeats both steps until this returns `None`.
    #[must_use = "the result must be passed back as an input"]
    pub fn submit(&mut self) -> Option<Input> {
        self.cx.replica.disk.submit().map(|event| match event {
            CommitEvent::Durable(durable_up_to) => Input::Durable(durable_up_to),
            CommitEvent::DiskFailed(reason) => Input::DiskFailed(reason),
        })
    }

    /// Returns when to call [`Node::handle`] with [`Input::Wake`], unless another input arrives
    /// first.
    #[must_use]
    pub fn wake_at(&self) -> Option<Time> {
        let timer = self.coordinator.wake_at();
        let deadlines = self
            .next_steps()
            .map(|(_, at)| at)
            .chain(timer)
            .chain(self.cx.parked.expires_at())
            .chain(self.maintenance_due_at())
            .chain(self.cx.replica.disk.group_commit_at())
            .chain(self.schema.parked_due_at());
        Some(deadlines.fold(self.schema.next_comparison_at(), Time::min))
    }
}
