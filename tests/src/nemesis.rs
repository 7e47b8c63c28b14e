//! Injects faults into a cluster, one or two at a time, chosen from a seed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;

use crate::clients::REPLICAS;
use crate::cluster::Cluster;
use crate::network::{Link, Network};

/// How old a copy must be at least before it may replace a directory in [`Fault::Rollback`].
const COPY_AGE_MIN: Duration = Duration::from_secs(2);

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// Kills the node with SIGKILL. Healing starts it again.
    Kill,
    /// Kills all nodes at once. Afterwards they know only what each has on its own disk.
    KillAll,
    /// Stops the node with SIGSTOP. Its sockets stay open.
    Pause,
    /// Drops all packets between one node and all others.
    Isolate,
    /// Drops all packets between two nodes.
    Split,
    /// Drops all packets from one node to another. Packets in the other direction arrive.
    OneWay,
    /// Drops some packets between all nodes.
    Loss,
    /// Delays and reorders all packets from and to one node.
    Delay,
    /// Limits the size of the node's files to a few bytes more than its largest file. So one write
    /// is torn, and later writes fail.
    DiskFull,
    /// Kills the node with SIGKILL, and replaces its directory with an older copy.
    Rollback,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: [Fault; 10] = [
        Fault::Kill,
        Fault::KillAll,
        Fault::Pause,
        Fault::Isolate,
        Fault::Split,
        Fault::OneWay,
        Fault::Loss,
        Fault::Delay,
        Fault::DiskFull,
        Fault::Rollback,
    ];

    /// Whether the fault affects a process, not the network.
    fn of_process(self) -> bool {
        matches!(
            self,
            Fault::Kill | Fault::KillAll | Fault::Pause | Fault::DiskFull | Fault::Rollback
        )
    }
}

/// Injects and repairs the faults.
#[derive(Debug)]
pub struct Nemesis<'a> {
    cluster: &'a mut Cluster,
    network: &'a Network,
    nodes: u16,
    durability: &'static str,
    rng: ChaCha8Rng,
    /// The kinds of faults that have not happened yet in this cycle. No kind repeats before all
    /// others have happened, so short runs see all of them.
    bag: Vec<Fault>,
    /// The current faults of processes, each with its node.
    now: Vec<(Fault, u16)>,
    last_strike: Vec<(Fault, u16)>,
    counts: BTreeMap<Fault, u32>,
    /// The nodes that may lose state: all but one replica of every key. At least one replica must
    /// never lose state, because only such a replica can reject values whose tombstones were
    /// garbage-collected.
    losers: Vec<u16>,
    /// Copies of the nodes' directories, and when they were taken.
    copies: BTreeMap<u16, (PathBuf, Instant)>,
    losses: Vec<Instant>,
}

impl<'a> Nemesis<'a> {
    /// Starts the nodes 1 to `nodes` with the given `durability`, and waits until they are ready.
    #[must_use]
    pub fn new(
        cluster: &'a mut Cluster,
        network: &'a Network,
        nodes: u16,
        durability: &'static str,
        mut rng: ChaCha8Rng,
    ) -> Self {
        let mut losers: Vec<u16> = (1..=nodes).collect();
        losers.shuffle(&mut rng);
        losers.truncate(REPLICAS - 1);
        let mut nemesis = Nemesis {
            cluster,
            network,
            nodes,
            durability,
            rng,
            bag: Vec::new(),
            now: Vec::new(),
            last_strike: Vec::new(),
            counts: BTreeMap::new(),
            losers,
            copies: BTreeMap::new(),
            losses: Vec::new(),
        };
        for number in 1..=nodes {
            nemesis.start(number);
        }
        nemesis.cluster.await_all();
        nemesis
    }

    /// The cluster.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// Injects no [`Fault::Rollback`] from now on, so that no disk loses data.
    pub fn keep_disks(&mut self) {
        self.losers.clear();
        self.bag.clear();
    }

    /// Stops a node with SIGSTOP until [`Nemesis::heal`].
    pub fn pause(&mut self, number: u16) {
        self.cluster.node(number).signal(Signal::STOP);
        self.now.push((Fault::Pause, number));
    }

    /// Kills these nodes. [`Nemesis::heal`] starts them again.
    pub fn kill(&mut self, numbers: &[u16]) {
        self.cluster.kill_nodes(numbers);
        self.now
            .extend(numbers.iter().map(|number| (Fault::Kill, *number)));
    }

    /// The faults of the last [`Nemesis::strike`], each with the node that was drawn for it.
    #[must_use]
    pub fn last_strike(&self) -> &[(Fault, u16)] {
        &self.last_strike
    }

    /// How often each kind of fault has happened.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<Fault, u32> {
        &self.counts
    }

    /// When a directory was replaced with an older copy.
    #[must_use]
    pub fn losses(&self) -> &[Instant] {
        &self.losses
    }

    /// Injects one or two faults. Returns how long they shall last.
    pub fn strike(&mut self) -> Duration {
        self.last_strike.clear();
        for _ in 0..self.rng.random_range(1..=2) {
            if self.bag.is_empty() {
                self.bag = Fault::ALL.to_vec();
                self.bag
                    .retain(|fault| *fault != Fault::Rollback || !self.losers.is_empty());
                self.bag.shuffle(&mut self.rng);
            }
            let fault = self.bag.pop().expect("it was filled");
            self.inject(fault);
        }
        Duration::from_millis(self.rng.random_range(300..2_500))
    }

    /// Repairs all faults without waiting for the nodes. Returns how long the cluster shall stay
    /// without faults.
    ///
    /// # Panics
    /// If a process has ended by itself.
    pub fn heal(&mut self) -> Duration {
        self.network.heal();
        for (fault, number) in std::mem::take(&mut self.now) {
            match fault {
                Fault::Kill | Fault::KillAll | Fault::Rollback => self.start(number),
                Fault::Pause => self.cluster.node(number).signal(Signal::CONT),
                Fault::DiskFull => {
                    // A node whose disk failed has to be restarted, even if its process still runs.
                    self.cluster.kill_node(number);
                    self.start(number);
                }
                _ => {}
            }
        }
        for number in 1..=self.nodes {
            if let Some(status) = self.cluster.node(number).status() {
                panic!("node {number} has ended by itself: {status}");
            }
        }
        Duration::from_millis(self.rng.random_range(0..1_500))
    }

    fn inject(&mut self, fault: Fault) {
        let one = match fault {
            Fault::Rollback => self.losers[self.rng.random_range(0..self.losers.len())],
            _ => self.rng.random_range(1..=self.nodes),
        };
        let others: Vec<u16> = (1..=self.nodes).filter(|other| *other != one).collect();
        let other = others[self.rng.random_range(0..others.len())];
        let concerned = match fault {
            Fault::KillAll => (1..=self.nodes).collect(),
            _ => vec![one],
        };
        let occupied = |number| self.now.iter().any(|(_, other)| *other == number);
        if fault.of_process() && concerned.iter().copied().any(occupied) {
            // A process can have only one fault at a time. This fault is drawn again next time.
            self.bag.push(fault);
            return;
        }
        if fault == Fault::Rollback && !self.roll_back(one) {
            // The node cannot be rolled back now. Try again after all other kinds of faults.
            if !self.bag.is_empty() {
                self.bag.insert(0, fault);
            }
            return;
        }
        let cut = Link {
            cut: true,
            ..Link::default()
        };
        match fault {
            Fault::Kill | Fault::KillAll => self.cluster.kill_nodes(&concerned),
            Fault::Pause => self.cluster.node(one).signal(Signal::STOP),
            Fault::Rollback => {}
            Fault::DiskFull => {
                let dir = self.cluster.dir().join(format!("cluster/node-{one}"));
                let room = self.rng.random_range(1..8_192);
                self.cluster.node(one).limit_files(largest(&dir) + room);
            }
            Fault::Isolate => {
                for other in others {
                    self.network.set(one, other, cut);
                    self.network.set(other, one, cut);
                }
            }
            Fault::Split => {
                self.network.set(one, other, cut);
                self.network.set(other, one, cut);
            }
            Fault::OneWay => self.network.set(one, other, cut),
            Fault::Loss => {
                let lossy = Link {
                    loss: self.rng.random_range(0.02..0.4),
                    ..Link::default()
                };
                for one in 1..=self.nodes {
                    for other in (1..=self.nodes).filter(|other| *other != one) {
                        self.network.set(one, other, lossy);
                    }
                }
            }
            Fault::Delay => {
                let most = self.rng.random_range(5..400);
                let slow = Link {
                    delay: Duration::from_millis(most / 2),
                    jitter: Duration::from_millis(most / 2),
                    ..Link::default()
                };
                for other in others {
                    self.network.set(one, other, slow);
                    self.network.set(other, one, slow);
                }
            }
        }
        if fault.of_process() {
            let concerned = concerned.into_iter().map(|number| (fault, number));
            self.now.extend(concerned);
        }
        self.last_strike.push((fault, one));
        *self.counts.entry(fault).or_default() += 1;
    }

    /// Replaces a node's directory with an older copy, and returns true. If there is no copy yet,
    /// kills the node, takes a copy, starts the node again, and returns false. Also returns false,
    /// and does nothing, if a rollback is not possible now.
    ///
    /// A rollback only happens while all nodes are complete and know about each other. So the other
    /// nodes have learned the node's later commits since the copy was taken.
    fn roll_back(&mut self, number: u16) -> bool {
        let whole =
            self.now.is_empty() && (1..=self.nodes).all(|number| is_whole(self.cluster, number));
        let older = self.cluster.dir().join(format!("older-{number}"));
        let dir = self.cluster.data_dir(number);
        let copied = self.copies.get(&number);
        if !whole || copied.is_some_and(|(_, at)| at.elapsed() < COPY_AGE_MIN) {
            return false;
        }
        self.cluster.kill_node(number);
        let Some((older, _)) = self.copies.remove(&number) else {
            copy(&dir, &older);
            self.copies.insert(number, (older, Instant::now()));
            self.start(number);
            return false;
        };
        fs::remove_dir_all(&dir).expect("removed");
        fs::rename(older, dir).expect("put back");
        self.losses.push(Instant::now());
        true
    }

    fn start(&mut self, number: u16) {
        // A write beyond the size limit raises SIGXFSZ, which would end the process. If the signal
        // is ignored, the write fails, as on a full disk.
        let mut command = self.cluster.server_after(number, "trap '' XFSZ");
        command.env("QUORATE_DURABILITY", self.durability);
        self.cluster.start_node_as(number, &mut command);
    }
}

/// Whether a node runs, has been verified by other nodes, and is not recovering lost state.
fn is_whole(cluster: &Cluster, number: u16) -> bool {
    let metric = |name| cluster.metric(number, name);
    metric("quorate_verified") == Some(1) && metric("quorate_partitions_recovering") == Some(0)
}

/// Copies a directory recursively.
///
/// # Panics
/// If a file cannot be copied.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("its type").is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), &to).expect("copied");
        }
    }
}

/// The size of the largest file in a directory and its subdirectories.
#[must_use]
pub fn largest(dir: &Path) -> u64 {
    // Ignore errors, because the node creates and deletes files at the same time.
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => largest(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).max().unwrap_or(0)
}
