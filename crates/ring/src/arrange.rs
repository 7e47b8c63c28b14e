//! Orders the preference list of each partition of one region.
//!
//! A bucket with fewer replicas than the lists hold uses a prefix of each list. So the order of a
//! list decides placement too. The order has two goals:
//!
//! * *Zones take turns*: a zone's second node comes after the first node of every other zone. A
//!   prefix then covers as many zones as it has nodes, while there are zones left.
//! * *Balance*: for each m, every node has the same fraction of its replicas among the first m
//!   places of the lists, as nearly as possible.
//!
//! A node that keeps a replica also keeps its place in the list, because a move up or down would
//! move data of buckets with fewer replicas. Two things remain free: the places of newly assigned
//! nodes, and the partitions in which a node gives up replicas. The second is used first to spread
//! the changes, so that no partition changes two of its replicas while another changes none, and
//! then for balance.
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

/// A replica's place in a partition's list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replica {
    member: usize,
    /// The member already had this replica and keeps its place.
    kept: bool,
    /// The member that had this replica before, if `member` took it over.
    from: Option<usize>,
}

impl Replica {
    /// A replica that its node had before and keeps.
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

/// Maximum number of trials per partition. It bounds the time of a layout change: with the default
/// 256 partitions it allows a million trials, which take some ten milliseconds. Without a bound,
/// the time would grow with the square of the number of partitions.
const TRIALS_PER_PARTITION: usize = 4096;

/// Orders the lists and returns their members.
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
        // Every order within the lists is allowed, so reordering alone suffices.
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
    copies: usize,
    /// Number of replicas of each member, over all lists.
    total: Vec<i64>,
    /// Number of replicas of each member within each prefix of the lists. The index is the member
    /// times `copies`, plus the prefix length less one. The last prefix is the whole list.
    within: Vec<i64>,
    /// Number of replicas in each list that are not kept.
    changed: Vec<i64>,
}

impl<'a> ReplicaOrdering<'a> {
    fn new(members: &'a [Member], bounds: &'a ZoneBounds, lists: Vec<Vec<Replica>>) -> Self {
        let copies = lists.first().map_or(0, Vec::len);
        let mut arrangement = ReplicaOrdering {
            members,
            bounds,
            copies,
            total: vec![0; members.len()],
            within: vec![0; members.len() * copies],
            changed: Vec::with_capacity(lists.len()),
            lists: Vec::with_capacity(lists.len()),
        };
        for list in &lists {
            assert_eq!(
                list.len(),
                copies,
                "replica count differs between partitions"
            );
            for replica in list {
                arrangement.total[replica.member] += 1;
            }
        }
        for list in lists {
            let list = arrangement.in_turn(list);
            for (place, replica) in list.iter().enumerate() {
                arrangement.count(replica.member, place, copies, 1);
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

    /// Reorders the list so that its zones take turns, and otherwise keeps its order. A list
    /// without kept replicas has no order yet. Each of its places then gets the member that has the
    /// fewest replicas up to that place, relative to its total.
    fn in_turn(&self, mut list: Vec<Replica>) -> Vec<Replica> {
        let fresh = list.iter().all(|replica| !replica.kept);
        let mut ordered: Vec<Replica> = Vec::with_capacity(list.len());
        while !list.is_empty() {
            let place = ordered.len();
            let turn = |replica: &Replica| {
                let zone = self.zone(*replica);
                ordered.iter().filter(|s| self.zone(**s) == zone).count()
            };
            let next = (0..list.len())
                .min_by(|&a, &b| {
                    let by_turn = turn(&list[a]).cmp(&turn(&list[b]));
                    by_turn.then_with(|| {
                        if !fresh {
                            return a.cmp(&b);
                        }
                        // Replicas already within this prefix, relative to all replicas of the
                        // member.
                        let (a, b) = (list[a].member, list[b].member);
                        let (x, y) = (self.prefix(a, place), self.prefix(b, place));
                        (x * self.total[b]).cmp(&(y * self.total[a]))
                    })
                })
                .expect("the list is not empty");
            ordered.push(list.remove(next));
        }
        ordered
    }

    fn prefix(&self, member: usize, place: usize) -> i64 {
        self.within[member * self.copies + place]
    }

    /// Adds `by` to the member's counts in every prefix that ends at places `from..to`.
    fn count(&mut self, member: usize, from: usize, to: usize, by: i64) {
        for place in from..to {
            self.within[member * self.copies + place] += by;
        }
    }

    /// Returns the change of the sum of squared deviations if the member's counts change by `by`,
    /// which is 1 or -1. Deviations are multiplied by the number of replicas, so that they stay
    /// whole numbers.
    fn cost_change(&self, member: usize, from: usize, to: usize, by: i64) -> i64 {
        let copies = self.copies as i64;
        (from..to)
            .map(|place| {
                let due = self.total[member] * (place as i64 + 1);
                let deviation = copies * self.prefix(member, place) - due;
                2 * by * copies * deviation + copies * copies
            })
            .sum()
    }

    /// Returns the change of the sum of squared deviations if the member at place `i` of a list and
    /// the member at place `j` of the same or another list trade places.
    fn swap_cost_change(&self, a: usize, i: usize, b: usize, j: usize) -> i64 {
        if i < j {
            self.cost_change(b, i, j, 1) + self.cost_change(a, i, j, -1)
        } else {
            self.cost_change(a, j, i, 1) + self.cost_change(b, j, i, -1)
        }
    }

    fn swap_counts(&mut self, a: usize, i: usize, b: usize, j: usize) {
        if i < j {
            self.count(b, i, j, 1);
            self.count(a, i, j, -1);
        } else {
            self.count(a, j, i, 1);
            self.count(b, j, i, -1);
        }
    }

    /// Whether the list follows the zone rule and its zones take turns.
    fn is_valid(&self, list: &[Replica]) -> bool {
        let turn = |place: usize| {
            let zone = self.zone(list[place]);
            list[..place]
                .iter()
                .filter(|s| self.zone(**s) == zone)
                .count()
        };
        let in_turn = (1..list.len()).all(|place| turn(place - 1) <= turn(place));
        let spread = (0..self.bounds.most.len()).all(|zone| {
            let held = list.iter().filter(|s| self.zone(**s) == zone).count();
            (self.bounds.least[zone]..=self.bounds.most[zone]).contains(&held)
        });
        in_turn && spread
    }

    /// Like [`ReplicaOrdering::is_valid`], for list `p` with another member at `place`.
    fn is_valid_with(&mut self, p: usize, place: usize, member: usize) -> bool {
        let replica = self.lists[p][place];
        if self.members[member].zone == self.zone(replica) {
            return true;
        }
        let mut list = std::mem::take(&mut self.lists[p]);
        list[place].member = member;
        let is_valid = self.is_valid(&list);
        list[place] = replica;
        self.lists[p] = list;
        is_valid
    }

    /// Swaps replicas within a list where both are new, if that improves the balance. Returns
    /// whether any swap was made.
    fn reorder(&mut self) -> bool {
        let mut improved = false;
        for p in 0..self.lists.len() {
            for i in 0..self.copies {
                for j in i + 1..self.copies {
                    let (x, y) = (self.lists[p][i], self.lists[p][j]);
                    if x.kept || y.kept || self.swap_cost_change(x.member, i, y.member, j) >= 0 {
                        continue;
                    }
                    let mut list = self.lists[p].clone();
                    (list[i].member, list[j].member) = (y.member, x.member);
                    // `from` stays with the place and does not move with the member. It says which
                    // member may return to this place, and a member may return only to its own
                    // place.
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

    /// Trades replicas between two lists, if that spreads the changes better, or improves the
    /// balance at equal spread. Returns whether any trade was made.
    fn swap_between_lists(&mut self, trials: &mut usize) -> bool {
        let mut improved = false;
        for p in 0..self.lists.len() {
            for i in 0..self.copies {
                if self.lists[p][i].kept {
                    continue;
                }
                for q in 0..self.lists.len() {
                    for j in 0..self.copies {
                        if *trials == 0 {
                            return false;
                        }
                        *trials -= 1;
                        if q == p || self.lists[p][i].kept {
                            continue;
                        }
                        improved |= self.give_back(p, i, q, j) || self.exchange(p, i, q, j);
                    }
                }
            }
        }
        improved
    }

    /// The member that took over the replica at `(p, i)` gives it back. It takes over the same
    /// node's replica at `(q, j)` instead.
    fn give_back(&mut self, p: usize, i: usize, q: usize, j: usize) -> bool {
        let (taken, other) = (self.lists[p][i], self.lists[q][j]);
        if !other.kept || taken.from != Some(other.member) || self.holds(q, taken.member) {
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

    /// Two newly assigned members in different lists trade places.
    fn exchange(&mut self, p: usize, i: usize, q: usize, j: usize) -> bool {
        let (x, y) = (self.lists[p][i], self.lists[q][j]);
        if y.kept
            || i == j
            || x.member == y.member
            || self.swap_cost_change(x.member, i, y.member, j) >= 0
            || self.holds(p, y.member)
            || self.holds(q, x.member)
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

    fn holds(&self, p: usize, member: usize) -> bool {
        self.lists[p].iter().any(|replica| replica.member == member)
    }
}
