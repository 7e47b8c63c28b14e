//! Orders the preference list of each partition of one region.
//!
//! A bucket whose replication factor is below the list length uses a prefix of each list, so the
//! order of a list affects placement too. The order has two goals:
//!
//! * *Zone interleaving*: a zone's second node comes after the first node of every other zone, so
//!   every prefix covers as many zones as possible.
//! * *Balance*: for each m, every node has the same fraction of its replicas among the first m
//!   positions of the lists, as nearly as possible.
//!
//! A node that keeps a replica also keeps its position in the list, because shifting it would move
//! the data of buckets with fewer replicas. That leaves two degrees of freedom: the positions of
//! newly assigned nodes, and the partitions in which a node gives up replicas. The latter is used
//! first to spread the changes, so that no partition changes two of its replicas while another
//! changes none, and then for balance.
//!
//! In a first layout, the number of lists that a node leads is within a few of its fair share.
//! After random changes of the cluster, the node with the largest excess leads more lists than its
//! share: 3 to 4 % more in the median case, and about 70 % more in the worst case. Correcting that
//! would move data. The excess affects only buckets with fewer replicas than the lists.
//!
//! The method is a plain local search by swaps. A swap changes neither the number of replicas of a
//! node nor the number of moves. The search ends at a local optimum, or when its budget of trials
//! is spent.

use crate::balance::{Member, ZoneBounds};

/// One entry of a partition's preference list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replica {
    member: usize,
    /// Whether the node already had this replica, and so keeps its position in the list.
    kept: bool,
    /// The previous owner of this replica, if `member` took it over.
    from: Option<usize>,
}

impl Replica {
    /// A replica that stays on its previous node.
    pub(crate) fn kept(member: usize) -> Replica {
        Replica {
            member,
            kept: true,
            from: None,
        }
    }

    /// A replica taken over from another member, or from a node that has left (`None`).
    pub(crate) fn taken(member: usize, from: Option<usize>) -> Replica {
        Replica {
            member,
            kept: false,
            from,
        }
    }

    /// A replica that no node had before.
    pub(crate) fn free(member: usize) -> Replica {
        Replica::taken(member, None)
    }
}

/// Maximum number of trial swaps per partition in the local search. It bounds the time of a layout
/// change: with the default 256 partitions it allows a million trials, which take about ten
/// milliseconds. Without a bound, the time would grow with the square of the number of partitions.
const TRIALS_PER_PARTITION: usize = 4096;

/// Orders each partition's preference list, and returns the lists as indexes into the region's
/// members.
pub(crate) fn arrange(
    members: &[Member],
    bounds: &ZoneBounds,
    lists: Vec<Vec<Replica>>,
) -> Vec<Vec<usize>> {
    let mut arrangement = ReplicaOrdering::new(members, bounds, lists);
    let mut trials = TRIALS_PER_PARTITION * arrangement.lists.len();
    if arrangement
        .lists
        .iter()
        .flatten()
        .any(|replica| replica.kept)
    {
        while arrangement.reorder() | arrangement.swap_between_lists(&mut trials) {}
    } else {
        // No replica is fixed in place, so reordering within each preference list suffices to
        // balance them.
        while arrangement.reorder() {}
    }
    arrangement
        .lists
        .into_iter()
        .map(|list| list.into_iter().map(|replica| replica.member).collect())
        .collect()
}

struct ReplicaOrdering<'a> {
    members: &'a [Member],
    bounds: &'a ZoneBounds,
    lists: Vec<Vec<Replica>>,
    replica_count: usize,
    /// Number of replicas of each node, over all preference lists.
    total: Vec<i64>,
    /// Number of replicas of each member within each prefix of the lists, at index
    /// `member * replica_count + prefix_length - 1`. The last prefix is the whole list.
    within: Vec<i64>,
    /// Number of newly assigned replicas in each partition's preference list.
    changed: Vec<i64>,
}

impl<'a> ReplicaOrdering<'a> {
    fn new(members: &'a [Member], bounds: &'a ZoneBounds, lists: Vec<Vec<Replica>>) -> Self {
        let replica_count = lists.first().map_or(0, Vec::len);
        let mut arrangement = ReplicaOrdering {
            members,
            bounds,
            replica_count,
            total: vec![0; members.len()],
            within: vec![0; members.len() * replica_count],
            changed: Vec::with_capacity(lists.len()),
            lists: Vec::with_capacity(lists.len()),
        };
        for list in &lists {
            assert_eq!(
                list.len(),
                replica_count,
                "replica count differs between partitions"
            );
            for replica in list {
                arrangement.total[replica.member] += 1;
            }
        }
        for list in lists {
            let list = arrangement.interleave_zones(list);
            for (position, replica) in list.iter().enumerate() {
                arrangement.add_to_counts(replica.member, position, replica_count, 1);
            }
            let changed = list.iter().filter(|replica| !replica.kept).count();
            arrangement.changed.push(changed as i64);
            arrangement.lists.push(list);
        }
        arrangement
    }

    fn zone(&self, replica: Replica) -> usize {
        self.members[replica.member].zone
    }

    /// Reorders a preference list so that its zones are interleaved, and otherwise preserves its
    /// order. If no replica was kept from the previous layout, there is no order to preserve. Each
    /// position then gets the member with the smallest fraction of its replicas up to that
    /// position.
    fn interleave_zones(&self, mut list: Vec<Replica>) -> Vec<Replica> {
        let is_unordered = list.iter().all(|replica| !replica.kept);
        let mut ordered: Vec<Replica> = Vec::with_capacity(list.len());
        while !list.is_empty() {
            let position = ordered.len();
            let rank_in_zone = |replica: &Replica| {
                let zone = self.zone(*replica);
                ordered.iter().filter(|s| self.zone(**s) == zone).count()
            };
            let next = (0..list.len())
                .min_by(|&a, &b| {
                    let by_rank = rank_in_zone(&list[a]).cmp(&rank_in_zone(&list[b]));
                    by_rank.then_with(|| {
                        if !is_unordered {
                            return a.cmp(&b);
                        }
                        // Prefer the member with the smaller fraction of its replicas in this
                        // preference list prefix.
                        let a = list[a].member;
                        let b = list[b].member;
                        let x = self.prefix_count(a, position);
                        let y = self.prefix_count(b, position);
                        (x * self.total[b]).cmp(&(y * self.total[a]))
                    })
                })
                .expect("the list is not empty");
            ordered.push(list.remove(next));
        }
        ordered
    }

    fn prefix_count(&self, member: usize, position: usize) -> i64 {
        self.within[member * self.replica_count + position]
    }

    /// Adds `delta` to the member's count for every prefix that ends at a position in `from..to`.
    fn add_to_counts(&mut self, member: usize, from: usize, to: usize, delta: i64) {
        for position in from..to {
            self.within[member * self.replica_count + position] += delta;
        }
    }

    /// Returns the change in the sum of squared deviations if the member's counts change by
    /// `delta`, which is 1 or -1. Deviations are scaled by the replica count to keep them integral.
    fn cost_change(&self, member: usize, from: usize, to: usize, delta: i64) -> i64 {
        let replica_count = self.replica_count as i64;
        (from..to)
            .map(|position| {
                let due = self.total[member] * (position as i64 + 1);
                let deviation = replica_count * self.prefix_count(member, position) - due;
                2 * delta * replica_count * deviation + replica_count * replica_count
            })
            .sum()
    }

    /// Returns the change in the sum of squared deviations if member `a` at position `i` swaps with
    /// member `b` at position `j` of the same or another list.
    fn swap_cost_change(&self, a: usize, i: usize, b: usize, j: usize) -> i64 {
        if i < j {
            self.cost_change(b, i, j, 1) + self.cost_change(a, i, j, -1)
        } else {
            self.cost_change(a, j, i, 1) + self.cost_change(b, j, i, -1)
        }
    }

    fn swap_counts(&mut self, a: usize, i: usize, b: usize, j: usize) {
        if i < j {
            self.add_to_counts(b, i, j, 1);
            self.add_to_counts(a, i, j, -1);
        } else {
            self.add_to_counts(a, j, i, 1);
            self.add_to_counts(b, j, i, -1);
        }
    }

    /// Whether the list obeys the zone rule and its zones are interleaved.
    fn is_valid(&self, list: &[Replica]) -> bool {
        let rank_in_zone = |position: usize| {
            let zone = self.zone(list[position]);
            list[..position]
                .iter()
                .filter(|s| self.zone(**s) == zone)
                .count()
        };
        let is_interleaved =
            (1..list.len()).all(|position| rank_in_zone(position - 1) <= rank_in_zone(position));
        let obeys_zone_rule = (0..self.bounds.most.len()).all(|zone| {
            let held = list.iter().filter(|s| self.zone(**s) == zone).count();
            (self.bounds.least[zone]..=self.bounds.most[zone]).contains(&held)
        });
        is_interleaved && obeys_zone_rule
    }

    /// Like [`ReplicaOrdering::is_valid`], for list `p` with another member at `position`.
    fn is_valid_with(&mut self, p: usize, position: usize, member: usize) -> bool {
        let replica = self.lists[p][position];
        if self.members[member].zone == self.zone(replica) {
            return true;
        }
        let mut list = std::mem::take(&mut self.lists[p]);
        list[position].member = member;
        let is_valid = self.is_valid(&list);
        list[position] = replica;
        self.lists[p] = list;
        is_valid
    }

    /// Swaps pairs of newly assigned replicas within each list if that improves the balance.
    /// Returns whether any swap was made.
    fn reorder(&mut self) -> bool {
        let mut improved = false;
        for p in 0..self.lists.len() {
            for i in 0..self.replica_count {
                for j in i + 1..self.replica_count {
                    let x = self.lists[p][i];
                    let y = self.lists[p][j];
                    if x.kept || y.kept || self.swap_cost_change(x.member, i, y.member, j) >= 0 {
                        continue;
                    }
                    let mut list = self.lists[p].clone();
                    list[i].member = y.member;
                    list[j].member = x.member;
                    // Swap only the members, not `from`. That field records a position's previous
                    // owner, which may return only to that position.
                    if self.is_valid(&list) {
                        self.swap_counts(x.member, i, y.member, j);
                        self.lists[p] = list;
                        improved = true;
                    }
                }
            }
        }
        improved
    }

    /// Swaps replicas between pairs of preference lists. A swap must spread the replica moves more
    /// evenly over the partitions, or improve the balance without worsening that spread. Returns
    /// whether any swap was made.
    fn swap_between_lists(&mut self, trials: &mut usize) -> bool {
        let mut improved = false;
        for p in 0..self.lists.len() {
            for i in 0..self.replica_count {
                if self.lists[p][i].kept {
                    continue;
                }
                for q in 0..self.lists.len() {
                    for j in 0..self.replica_count {
                        if *trials == 0 {
                            return false;
                        }
                        *trials -= 1;
                        if q == p || self.lists[p][i].kept {
                            continue;
                        }
                        improved |= self.try_return_to_previous_owner(p, i, q, j)
                            || self.try_exchange(p, i, q, j);
                    }
                }
            }
        }
        improved
    }

    /// Tries to return the replica at position `i` of preference list `p` to its previous owner. In
    /// exchange, the new owner takes the previous owner's replica at position `j` of list `q`.
    /// Returns whether the swap was made.
    fn try_return_to_previous_owner(&mut self, p: usize, i: usize, q: usize, j: usize) -> bool {
        let taken = self.lists[p][i];
        let other = self.lists[q][j];
        if !other.kept || taken.from != Some(other.member) || self.list_contains(q, taken.member) {
            return false;
        }
        let owner = other.member;
        let spread = self.changed[q] + 1 - self.changed[p];
        let cost_change = self.swap_cost_change(taken.member, i, owner, j);
        if (spread, cost_change) >= (0, 0)
            || !self.is_valid_with(p, i, owner)
            || !self.is_valid_with(q, j, taken.member)
        {
            return false;
        }
        self.swap_counts(taken.member, i, owner, j);
        self.lists[p][i] = Replica::kept(owner);
        self.lists[q][j] = Replica::taken(taken.member, Some(owner));
        self.changed[p] -= 1;
        self.changed[q] += 1;
        true
    }

    /// Tries to swap two newly assigned members of different lists. Returns whether it did.
    fn try_exchange(&mut self, p: usize, i: usize, q: usize, j: usize) -> bool {
        let x = self.lists[p][i];
        let y = self.lists[q][j];
        if y.kept
            || i == j
            || x.member == y.member
            || self.swap_cost_change(x.member, i, y.member, j) >= 0
            || self.list_contains(p, y.member)
            || self.list_contains(q, x.member)
            || !self.is_valid_with(p, i, y.member)
            || !self.is_valid_with(q, j, x.member)
        {
            return false;
        }
        self.swap_counts(x.member, i, y.member, j);
        self.lists[p][i].member = y.member;
        self.lists[q][j].member = x.member;
        true
    }

    fn list_contains(&self, p: usize, member: usize) -> bool {
        self.lists[p].iter().any(|replica| replica.member == member)
    }
}
