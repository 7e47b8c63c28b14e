//! Links between nodes: which links are cut, and which connections each node's transport considers
//! open.

use quorate_protocol::RequestId;
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

/// How long a transport probes a connection that has an unanswered request.
const PROBE_US: u64 = 5_000_000;

/// One node's view of its connection to a peer.
#[derive(Clone, Copy, Debug)]
struct ConnectionState {
    up: bool,
    /// When `up` began to differ from the link's real state, if it does.
    differs_since: Option<u64>,
    /// How long the transport takes to detect that `up` is out of date.
    delay_us: u64,
    /// The peer's epoch (its number of starts) when the connection was opened.
    epoch: u64,
    /// The time until which the transport probes the connection, even if the peer is idle.
    probed_until: u64,
    /// The latest request to the peer. Its response ends the probing of the connection.
    awaited: Option<RequestId>,
}

/// A connection state change that a transport has detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionChange {
    Up,
    Down,
}

/// All links of a cluster.
#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    /// `cut[from][to]` is true if messages in that direction are lost.
    cut: Vec<Vec<bool>>,
    views: Vec<Vec<ConnectionState>>,
}

impl Network {
    pub(crate) fn new(nodes: usize) -> Self {
        let view = ConnectionState {
            up: false,
            differs_since: None,
            delay_us: 0,
            epoch: 0,
            probed_until: 0,
            awaited: None,
        };
        Network {
            nodes,
            cut: vec![vec![false; nodes]; nodes],
            views: vec![vec![view; nodes]; nodes],
        }
    }

    /// Whether messages from one node reach the other.
    pub(crate) fn is_link_up(&self, from: usize, to: usize) -> bool {
        !self.cut[from][to]
    }

    /// Cuts one direction of a link.
    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cut[from][to] = true;
    }

    /// Cuts all links between the nodes whose `side` is true and the others.
    pub(crate) fn split(&mut self, side: &[bool]) {
        for a in 0..self.nodes {
            for b in 0..self.nodes {
                if side[a] != side[b] {
                    self.cut[a][b] = true;
                }
            }
        }
    }

    /// Restores every link.
    pub(crate) fn heal(&mut self) {
        for row in &mut self.cut {
            row.fill(false);
        }
    }

    /// Whether every node has connections to all others.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.views
            .iter()
            .enumerate()
            .all(|(a, row)| row.iter().enumerate().all(|(b, view)| a == b || view.up))
    }

    /// Closes all connections of a node that is starting.
    pub(crate) fn close_connections(&mut self, node: usize) {
        for view in &mut self.views[node] {
            view.up = false;
            view.differs_since = None;
        }
    }

    /// Gives a node its connections from an earlier state. They look open, but no longer work.
    pub(crate) fn revert_connections(&mut self, node: usize, past: &Network) {
        for (view, earlier) in self.views[node].iter_mut().zip(&past.views[node]) {
            view.up = earlier.up;
            view.differs_since = None;
            // No running node has this epoch.
            view.epoch = 0;
        }
    }

    /// Breaks the connection of `a` to `b`. Returns whether there was one.
    pub(crate) fn reset(&mut self, a: usize, b: usize) -> bool {
        let view = &mut self.views[a][b];
        view.differs_since = None;
        std::mem::take(&mut view.up)
    }

    /// Records that `a` has sent a request to `b`, which starts probing.
    pub(crate) fn on_request(&mut self, now: u64, a: usize, b: usize, id: RequestId) {
        let view = &mut self.views[a][b];
        view.probed_until = now + PROBE_US;
        view.awaited = Some(id);
    }

    /// Records that `a` has received a response from `b`.
    pub(crate) fn on_response(&mut self, a: usize, b: usize, id: RequestId) {
        let view = &mut self.views[a][b];
        if view.awaited == Some(id) {
            view.probed_until = 0;
        }
    }

    /// Updates the connections of all running nodes, and returns the changes. A node detects a
    /// working connection within about 300 ms. It detects a broken one after about a second, but
    /// only if it `monitors` or probes the peer; gossip is not simulated. `epoch` returns a node's
    /// epoch, or `None` if it is stopped or paused.
    pub(crate) fn check_connections(
        &mut self,
        now: u64,
        rng: &mut ChaCha12Rng,
        epoch: impl Fn(usize) -> Option<u64>,
        monitors: impl Fn(usize, usize) -> bool,
    ) -> Vec<(usize, usize, ConnectionChange)> {
        let mut changes = Vec::new();
        for a in 0..self.nodes {
            if epoch(a).is_none() {
                continue;
            }
            for b in (0..self.nodes).filter(|b| *b != a) {
                let current = epoch(b);
                let works = current.is_some() && self.is_link_up(a, b) && self.is_link_up(b, a);
                let view = &mut self.views[a][b];
                let is_up = works && (!view.up || current == Some(view.epoch));
                if is_up == view.up {
                    view.differs_since = None;
                    continue;
                }
                let is_probed = view.differs_since.is_some() || now < view.probed_until;
                if view.up && !is_probed && !monitors(a, b) {
                    continue;
                }
                let since = *view.differs_since.get_or_insert_with(|| {
                    view.delay_us = if view.up {
                        rng.random_range(700_000..1_300_000)
                    } else {
                        rng.random_range(20_000..300_000)
                    };
                    now
                });
                if now - since >= view.delay_us {
                    view.up = is_up;
                    view.differs_since = None;
                    view.epoch = current.unwrap_or(view.epoch);
                    changes.push((
                        a,
                        b,
                        if is_up {
                            ConnectionChange::Up
                        } else {
                            ConnectionChange::Down
                        },
                    ));
                    if is_up {
                        // A node that accepts a connection probes its own connection to that peer.
                        self.views[b][a].probed_until = now + PROBE_US / 10;
                    }
                }
            }
        }
        changes
    }
}
