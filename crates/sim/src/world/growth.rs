//! Measures the steady costs of a large cluster, and how long it takes to connect, to add nodes,
//! and to converge.

use quorate_protocol::{Action, KeyWrite, Value};

use super::workloads::write_one;
use super::*;

/// Maximum duration of each stage, in microseconds.
const STAGE_US: u64 = 600_000_000;

/// One stage of a cluster's growth.
#[derive(Clone, Debug)]
pub struct Stage {
    /// The state that the cluster reached in this stage.
    pub what: &'static str,
    /// The virtual time that the stage took.
    pub took: Duration,
    /// The number of messages that nodes sent during the stage, including those to themselves.
    pub messages: u64,
    /// The number of bytes that nodes received during the stage.
    pub bytes: u64,
}

/// What the average node does in a second.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// The messages that it sends.
    pub messages: f64,
    /// The syncs of its disk.
    pub syncs: f64,
}

impl World {
    /// See [`steady_costs`](crate::steady_costs).
    pub(crate) fn steady_costs(mut self) -> [Costs; 2] {
        use Event::{Ask, AskStatus, Begin, Return};
        self.queue
            .retain(|_, next| !matches!(**next, Ask { .. } | AskStatus | Begin(..) | Return(..)));
        // The nodes connect, and the first put creates the bucket.
        self.run_for(SETTLE_US);
        self.put_new_key(0, 0);
        self.run_for(SETTLE_US);
        let costs = [0, 2].map(|puts_per_second| {
            let (messages, syncs, seconds) = (self.messages, self.syncs, 10);
            let node_seconds = self.hosts.len() * seconds;
            let duration_us = seconds as u64 * 1_000_000;
            for put in 0..puts_per_second * node_seconds {
                let delay = self.rng.random_range(0..duration_us);
                self.put_new_key(delay, put % self.hosts.len());
            }
            self.run_for(duration_us);
            Costs {
                messages: (self.messages - messages) as f64 / node_seconds as f64,
                syncs: (self.syncs - syncs) as f64 / node_seconds as f64,
            }
        });
        let mut answers = self.own_answers.values();
        assert_eq!(
            answers.find(|answer| !matches!(answer, Answer::Keys(_))),
            None
        );
        costs
    }

    fn put_new_key(&mut self, delay: u64, node: usize) {
        let put = KeyWrite::new(
            "costs",
            self.sequence.to_string(),
            Action::put(Value::new("v")),
        );
        self.send_own_request(delay, node, write_one(put, Options::default()));
    }

    /// Runs every stage without faults. Returns the stages and all violations.
    pub(crate) fn grow(mut self) -> (Vec<Stage>, Vec<String>) {
        self.queue
            .retain(|_, event| !matches!(**event, Event::Change));
        let connected = self.stage("all nodes are connected", |world| world.network.is_whole());
        // Write some data, so that the new nodes have something to fetch.
        self.run_faults();
        self.run_for(SETTLE_US);
        self.healing = true;
        // The client of expiring values stops some time after this moment.
        self.clocks_right_from = self.now;
        self.set_throttle(0, Some(Limits::default().bootstrap_bytes_per_second));
        self.run_for(SETTLE_US);
        let version = self.settled_layout.version() + 1;
        let regions = self.profile.regions;
        let nodes = (0..self.hosts.len())
            .map(|i| Self::spec(i, 1, regions, self.machines))
            .collect();
        let apply = ApplyLayout {
            version,
            nodes,
            dead: BTreeSet::new(),
            accept_loss: false,
            override_buckets: false,
            level: None,
            alterations: Vec::new(),
        };
        self.send_own_request(0, 0, Request::Apply(Box::new(apply)));
        let changed = self.stage("all nodes use the new layout", |world| {
            world.layouts().last().map(Layout::version) == Some(version)
                && world.no_change_is_left()
        });
        self.finish_change(false);
        let converged = self.stage("the replicas have converged", |world| world.has_converged());
        let differences = self.all_differences();
        self.violations.extend(differences);
        let nodes = self.hosts.iter_mut().filter_map(|host| host.node.as_mut());
        self.violations.extend(
            nodes
                .map(|node| node.inspect().maintenance_left())
                .filter(|left| !left.is_empty()),
        );
        (vec![connected, changed, converged], self.violations)
    }

    /// Runs until the cluster has reached a state.
    fn stage(&mut self, what: &'static str, is_done: impl Fn(&mut World) -> bool) -> Stage {
        let (start, messages, bytes) = (self.now, self.messages, self.bytes);
        while !is_done(self) {
            if self.now > start + STAGE_US {
                self.violations
                    .push(format!("not finished in time: {what}"));
                break;
            }
            self.run_for(CONNECTION_CHECK_US);
        }
        Stage {
            what,
            took: Duration::from_micros(self.now - start),
            messages: self.messages - messages,
            bytes: self.bytes - bytes,
        }
    }
}
