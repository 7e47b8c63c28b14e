//! The simulator's driver: starts nodes, delivers their inputs, and executes their outputs.

use quorate_causal::DotCache;

use super::*;

/// The maximum number of bytes that a node may read from its disk for one input. An input costs no
/// time here, so without this limit, no check would notice records that grow with their age.
const READ_BYTES_MAX: u64 = 64 * 1024;
/// During an overload with faults, thousands of requests can continue in one input, for example
/// after a timeout. Each may then read its record, which has about this size.
const FLOOD_RECORD_BYTES: u64 = 256;

impl Host {
    pub(super) fn monitors(&self, peer: usize) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| node.monitored().contains(&NodeId(peer as u64)))
    }
}

impl World {
    /// The epoch of a node, if the node is running.
    pub(super) fn running_epoch(&self, node: usize) -> Option<u64> {
        let host = &self.hosts[node];
        host.node.as_ref().map(|_| host.epoch)
    }

    /// The nodes that faults may hit. In `lifecycle`, most hosts have no node.
    pub(super) fn installed(&self) -> Vec<usize> {
        let all = 0..self.hosts.len();
        all.filter(|i| !self.profile.lifecycle || !self.gone.contains(i))
            .collect()
    }

    /// The nodes among which clients choose. A node that has just started with another disk gets
    /// half of the requests.
    pub(super) fn client_nodes(&self) -> Vec<usize> {
        let mut nodes = self.installed();
        if let Some(replaced) = self.replaced.filter(|one| one.is_starting(self.now)) {
            nodes.extend(vec![replaced.node; nodes.len()]);
        }
        nodes
    }

    /// Whether a node has the directory that `quorate init` created.
    fn is_founder(&self, i: usize) -> bool {
        let is_original =
            !self.hosts[i].is_replaced || self.profile.mutant == Some(Mutant::FoundAgain);
        is_original && self.first_layout.node(NodeId(i as u64)).is_some()
    }

    /// The layout in the configuration files of a node.
    pub(super) fn configured_layout(&self) -> Layout {
        if self.profile.lifecycle {
            self.first_layout.clone()
        } else {
            self.settled_layout.clone()
        }
    }

    pub(super) fn start(&mut self, i: usize) {
        if self.gone.contains(&i) {
            return;
        }
        self.choose_version(i);
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        if self.profile.mutant == Some(Mutant::ReuseCounter) {
            seed = self.hosts[i].seed;
        }
        self.mutate_disk(i);
        let config = self.config(i);
        let storage = self.hosts[i].disk.open();
        let reads_fail = self.begin_failing_reads(i);
        let node = Node::new(config, self.configured_layout(), Box::new(storage), seed);
        let mut node = match node {
            Err(_) if self.end_failing_reads(i, reads_fail) => {
                // The node's process ends, and is started again later.
                self.hosts[i].disk.kill();
                let delay = self.rng.random_range(10_000..1_000_000);
                self.schedule(delay, Event::Start(i));
                return;
            }
            node => node.expect("a valid node"),
        };
        node.set_request_log(RequestLogConfig {
            overwrites: true,
            ..RequestLogConfig::default()
        });
        self.end_failing_reads(i, reads_fail);
        self.check_stored_sums(i, &node);
        let host = &mut self.hosts[i];
        host.node = Some(node);
        host.loss = None;
        host.epoch += 1;
        host.backlogs = notify::new_backlogs(i, host.epoch);
        host.syncing = false;
        host.disk_failed = false;
        host.wakes.clear();
        host.full = false;
        self.network.forget(i);
        self.note(b"start", i, 0);
        self.send_host_stats(i);
    }

    /// The configuration for the next start of a node.
    pub(super) fn config(&self, i: usize) -> Config {
        let timeout_max = Duration::from_millis(TIMEOUT_MS_MAX.into());
        // In a long seed, frequent maintenance would take most of the time.
        let is_long = self.ttl_skew_us > SKEW_US;
        let variant = usize::from(self.hosts[i].seed[0]);
        let mut config = Config {
            me: NodeId(i as u64),
            levels: self.hosts[i].levels,
            secret: ContextKey::new(&SECRET),
            defaults: BucketDefaults {
                n: self.profile.copies,
                ..BucketDefaults::default()
            },
            // These limits are small, so that work is divided into several slices, with other
            // events in between.
            limits: Limits {
                slice_units: 10,
                range_delete_rows_min: 1 + i % 2,
                clock_page_bytes: 4,
                // On half of the nodes, the active keys do not fit into the cache.
                dot_cache_bytes: DotCache::ENTRY_BYTES * [2, 8, 1_000, 1_000][variant % 4],
                carried_tombstone_bytes_max: self.carried_tombstone_bytes_max(variant),
                // The values are short. Some nodes write no headers.
                header_value_bytes_min: [1, 1, 256][variant % 3],
                slice_pause: Duration::from_micros(500),
                ttl_skew_max: Duration::from_micros(self.ttl_skew_us),
                hint_bytes_max: self.hint_bytes_max,
                hedge_percent: self.hedge_percent,
                repairs_max: self.repairs_max,
                disk_backlog_bytes_max: self.disk_backlog_bytes_max,
                background_bytes_per_second: self.background_bytes_per_second,
                anti_entropy_interval: Duration::from_secs(match self.profile.focus {
                    _ if is_long => 300,
                    Some(focus) if focus.delays_anti_entropy() => 30,
                    _ => 5,
                }),
                // If disks lose data in every seed, nodes must find the loss while clients still
                // write.
                timeout: timeout_max,
                timeout_max,
                tombstone_gc_interval: match self.profile.mutant {
                    Some(Mutant::PurgeEarly) => Duration::from_millis(10),
                    // Garbage collection would spread the tombstones before the late values arrive.
                    _ if self.profile.focus == Some(Focus::LateMerges) => Duration::from_secs(25),
                    _ => timeout_max,
                },
                scrub_interval: Duration::from_secs(if is_long {
                    300
                } else if !self.profile.losses {
                    10
                } else if self
                    .cold_reads
                    .as_ref()
                    .is_some_and(|cold| cold.slows_down_scrubs())
                {
                    // With a shorter interval, the node would never be idle.
                    5
                } else {
                    2
                }),
                deferral_max: match self.profile.mutant {
                    Some(Mutant::DeferNothing) => Duration::ZERO,
                    _ => Limits::default().deferral_max,
                },
                copy_bytes_per_second: self.bootstrap_bytes_per_second,
                bootstrap_bytes_per_second: self.bootstrap_bytes_per_second,
                ..Limits::default()
            },
            maintenance: true,
            is_founder: self.is_founder(i),
            loss: self.hosts[i].loss,
        };
        if self.profile.default_limits {
            config.limits = Limits::default();
        }
        config
    }

    /// The limit for the tombstones that the overwrites of a node carry. With 0, garbage collection
    /// purges the tombstones of all replaced values. In some seeds, all nodes have this limit.
    fn carried_tombstone_bytes_max(&self, variant: usize) -> usize {
        // Late merges are dangerous mostly for tombstones that do not travel with their values.
        let has_late_merges = self.profile.focus == Some(Focus::LateMerges);
        let seeds_in_eight = if has_late_merges { 6 } else { 1 };
        if self.hosts[0].seed[2] % 8 < seeds_in_eight {
            return 0;
        }
        // The tombstones of one actor take about 20 bytes.
        [0, 48, 128, 128][variant / 4 % 4]
    }

    pub(super) fn input(&mut self, i: usize, input: Input) {
        if self.hosts[i].node.is_none() {
            return;
        }
        let notifies = self.may_notify(&input);
        let reads_fail = self.begin_failing_reads(i);
        let (cold_before, tickets) = (
            self.begin_cold_reads(i, &input),
            self.hosts[i].disk.pending_tickets(),
        );
        let host = &mut self.hosts[i];
        let Some(node) = host.node.as_mut() else {
            return;
        };
        let before = host.disk.read_bytes();
        let mut out = Vec::new();
        let (cost, is_wake) = (capacity::cost_of(&input), matches!(input, Input::Wake));
        let is_flooded = self.profile.overload && self.profile.faults;
        let allowance = u64::from(is_flooded) * node.in_flight() as u64 * FLOOD_RECORD_BYTES;
        node.handle(Time(self.now), input, &mut out);
        if let Some(capacity) = self.capacities.get_mut(i) {
            capacity.charge(cost);
            if is_wake {
                node.wake_took(cost);
            }
        } else {
            // During the faults, a quarter of the nodes give background work only its floors.
            let is_congested = host.seed[1] < 64 && !self.healing && !self.faults.is_none();
            node.note_queueing_delay(Duration::from_secs(is_congested.into()));
        }
        let read_bytes = (host.disk.read_bytes() - before).saturating_sub(allowance);
        self.most_read = self.most_read.max((read_bytes, i, self.now));
        self.end_failing_reads(i, reads_fail);
        self.end_cold_reads(i, cold_before, &tickets);
        out.retain(|output| notifies || !matches!(output, Output::Changed(..)));
        for output in out {
            self.output(i, output);
        }
        self.answer_notify_requests(i);
        self.after_input(i);
    }

    pub(super) fn after_input(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        let Some(node) = &host.node else {
            return;
        };
        if let Some(Time(at)) = node.wake_at()
            && host.wakes.first().is_none_or(|planned| at < *planned)
        {
            host.wakes.insert(at);
            let epoch = host.epoch;
            let delay = at.saturating_sub(self.now);
            self.schedule(delay, Event::Wake { node: i, epoch });
        }
        self.plan_sync(i);
        self.note_dead(i);
    }

    pub(super) fn output(&mut self, i: usize, output: Output) {
        match output {
            Output::Send(to, mut message) => {
                self.mutate_sent(i, &mut message);
                self.send(i, to.0 as usize, message);
            }
            Output::Answer(Caller(caller), answer) => {
                if let Some(capacity) = self.capacities.get_mut(i) {
                    capacity.finish(self.now, Caller(caller), Some(&answer));
                }
                let written_at = self.check_answer(i, caller, &answer);
                let answered = NodeAnswer {
                    node: i,
                    caller,
                    answer,
                    written_at,
                };
                if caller >= OWN_CALLERS {
                    self.check_client_expiries(&answered);
                    self.own_answers.insert(caller, answered.answer);
                } else {
                    self.with_workload(caller, |of, world| of.on_answer(world, answered));
                }
            }
            Output::Event(event) => *self.events.entry(event).or_default() += 1,
            Output::Overwrite(overwrite) => self.on_overwrite(&overwrite),
            Output::Changed(bucket, key) => {
                let now = self.elapsed();
                self.hosts[i].backlogs.changed(now, &bucket, key);
            }
            Output::LimitReached(..) => {}
            // The simulator does not ask for these.
            Output::OwnReplica(_) | Output::SlowRequest(_) => {}
        }
    }
    /// Whether some input has made a node read too much from its disk.
    pub(super) fn has_read_too_much(&self) -> bool {
        self.most_read.0 > READ_BYTES_MAX
    }

    /// Checks how much nodes have read from their disks for one input.
    pub(super) fn check_work(&mut self) {
        self.check_cold_reads();
        let (bytes, node, at) = self.most_read;
        if self.has_read_too_much() {
            self.violations.push(format!(
                "node {node} read {bytes} bytes from its disk for one input at {at}"
            ));
        }
    }
}
