//! Decides at which address each node must run. This module does no I/O.
//!
//! A copy of a node has the node's certificate and data, so only the address tells them apart.
//! From feature level 2, a node is the process that responds at the node's layout address.

use quorate_node::SmallMap;
use quorate_protocol::{AddressChange, AddressClaim, LiveLayouts};
use quorate_ring::{NodeId, NodeSpec};
use quorate_storage::FeatureLevel;

/// The addresses of the cluster's members, as this node knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct AddressBook {
    /// The version of the latest layout.
    layout_version: u64,
    /// The latest version whose addresses are known. A move may have supplied them.
    addresses_version: u64,
    is_enforced: bool,
    /// Whether this node is a member with intact data. Otherwise its layouts may be very old.
    is_established: bool,
    own: String,
    /// The nodes of the live layouts, including this one.
    members: SmallMap<NodeId, String>,
    /// The members on other machines.
    remote_members: Vec<NodeId>,
}

/// The inputs of an [`AddressBook`].
pub(crate) struct AddressSources<'a> {
    pub(crate) layouts: &'a LiveLayouts,
    /// This node's description. Its address applies only while no live layout contains the node.
    pub(crate) own: &'a NodeSpec,
    /// The latest move that an operator has sent to this node.
    pub(crate) change: Option<&'a AddressChange>,
    /// Whether the node started from an empty or restored directory, and still waits for a peer.
    pub(crate) is_waiting: bool,
}

/// What an inbound connection from a node requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Requirement {
    /// Nothing, because the cluster is at feature level 1.
    None,
    /// The process at this address must confirm the token.
    Confirmation { address: String, token: u64 },
    /// A newer version, because the peer's version cannot confirm a connection.
    NewerVersion,
}

impl AddressBook {
    pub(crate) fn new(sources: &AddressSources<'_>) -> AddressBook {
        let AddressSources { layouts, own, .. } = *sources;
        let moved_address = |node: NodeId, layout_version: u64| {
            let change = sources.change?;
            if layout_version > change.layout_version {
                return None;
            }
            change.addresses.get(&node)
        };
        let mut members = SmallMap::new();
        // Later layouts override the addresses of earlier ones.
        for layout in layouts.all() {
            for spec in layout.nodes() {
                let address = moved_address(spec.id, layout.version()).unwrap_or(&spec.quic);
                members.insert(spec.id, address.clone());
            }
        }
        let newest = layouts.newest();
        let own_address = members
            .get(&own.id)
            .or_else(|| moved_address(own.id, newest.version()))
            .unwrap_or(&own.quic);
        let remote_members = members.keys().copied().filter(|node| {
            let spec = layouts.node(*node);
            *node != own.id && spec.is_some_and(|spec| spec.machine_name() != own.machine_name())
        });
        let moved_version = sources.change.map_or(0, |change| change.layout_version);
        AddressBook {
            layout_version: newest.version(),
            addresses_version: newest.version().max(moved_version),
            is_enforced: newest.feature_level() >= FeatureLevel::SECOND.number,
            is_established: members.contains_key(&own.id) && !sources.is_waiting,
            own: own_address.clone(),
            remote_members: remote_members.collect(),
            members,
        }
    }

    /// Whether the cluster's feature level requires nodes to run at their addresses.
    pub(crate) fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Whether this node must ignore the addresses that others report for members, as in gossip.
    pub(crate) fn is_authoritative(&self) -> bool {
        self.is_enforced && self.is_established
    }

    pub(crate) fn own_address(&self) -> &str {
        &self.own
    }

    /// The address of a member.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<&str> {
        self.members.get(&node).map(String::as_str)
    }

    /// The members on other machines.
    pub(crate) fn remote_members(&self) -> &[NodeId] {
        &self.remote_members
    }

    /// Returns this node's claim for the connection with this token.
    pub(crate) fn claim(&self, token: u64) -> AddressClaim {
        AddressClaim {
            token,
            address: self.own.clone(),
            layout_version: self.layout_version,
            is_enforced: self.is_enforced,
        }
    }

    /// Decides what a connection from `node` requires. Peers of level 1 versions send no claim.
    ///
    /// A copy claims the address of its original, so a claimed address is as safe as a known one.
    /// The exception is a copied cluster that was moved, whose layouts have higher versions. An
    /// established node therefore never prefers a claim to its own layouts.
    pub(crate) fn requirement(&self, node: NodeId, claim: Option<&AddressClaim>) -> Requirement {
        let claim = match claim {
            Some(claim) if self.is_enforced || claim.is_enforced => claim,
            None if self.is_enforced => return Requirement::NewerVersion,
            _ => return Requirement::None,
        };
        let is_outdated = !self.is_established && claim.layout_version > self.addresses_version;
        let address = match self.members.get(&node) {
            Some(address) if !is_outdated => address,
            _ => &claim.address,
        };
        Requirement::Confirmation {
            address: address.clone(),
            token: claim.token,
        }
    }

    /// Whether a layout from a peer belongs to a copy of this cluster: it moves all known nodes,
    /// but no operator has sent that move to this node. A new node that was configured for both
    /// clusters could otherwise pass the copy's layout to the original.
    pub(crate) fn is_layout_of_copy(&self, version: u64, nodes: &[NodeSpec]) -> bool {
        if !self.is_authoritative() || version <= self.addresses_version {
            return false;
        }
        let mut moves = nodes
            .iter()
            .filter_map(|spec| Some(self.address_of(spec.id)? != spec.quic))
            .peekable();
        moves.peek().is_some() && moves.all(|is_moved| is_moved)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{BootstrapThrottle, LayoutChange, ProposedLayout};
    use quorate_ring::{ClusterId, Layout, LayoutSpec};

    use super::*;

    fn node(id: u64, site: &str) -> NodeSpec {
        NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "eu".to_owned(),
            zone: format!("zone-{id}"),
            weight: 1,
            quic: format!("{site}:{id}"),
            http: format!("{site}:{id}"),
            machine: None,
        }
    }

    fn nodes(site: &str) -> Vec<NodeSpec> {
        (1..=3).map(|id| node(id, site)).collect()
    }

    /// Layout 1, with three nodes at the site `old`.
    fn layouts(level: u32) -> LiveLayouts {
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(level, nodes("old"))
        };
        LiveLayouts {
            current: Layout::first(ClusterId(1), spec).unwrap(),
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        }
    }

    fn book(layouts: &LiveLayouts, own: u64, change: Option<&AddressChange>) -> AddressBook {
        AddressBook::new(&AddressSources {
            layouts,
            own: &node(own, "file"),
            change,
            is_waiting: false,
        })
    }

    fn waiting_book(layouts: &LiveLayouts) -> AddressBook {
        AddressBook::new(&AddressSources {
            layouts,
            own: &node(1, "file"),
            change: None,
            is_waiting: true,
        })
    }

    fn move_all(layout_version: u64) -> AddressChange {
        let addresses = nodes("new").into_iter().map(|spec| (spec.id, spec.quic));
        AddressChange {
            layout_version,
            addresses: addresses.collect(),
        }
    }

    /// The requirement for a peer that claims `claimed:1` with a layout of this version and level.
    fn requirement(book: &AddressBook, node: u64, version: u64, level: u32) -> Requirement {
        let claim = AddressClaim {
            token: 7,
            address: "claimed:1".to_owned(),
            layout_version: version,
            is_enforced: level >= 2,
        };
        book.requirement(NodeId(node), Some(&claim))
    }

    fn confirmation_at(address: &str) -> Requirement {
        Requirement::Confirmation {
            address: address.to_owned(),
            token: 7,
        }
    }

    #[test]
    fn addresses_are_verified_once_either_side_knows_level_2() {
        let first = book(&layouts(1), 1, None);
        assert_eq!(requirement(&first, 2, 1, 1), Requirement::None);
        assert_eq!(first.requirement(NodeId(2), None), Requirement::None);
        assert_eq!(requirement(&first, 2, 2, 2), confirmation_at("old:2"));
        let second = book(&layouts(2), 1, None);
        assert_eq!(requirement(&second, 2, 1, 1), confirmation_at("old:2"));
        assert_eq!(
            second.requirement(NodeId(2), None),
            Requirement::NewerVersion
        );
    }

    #[test]
    fn an_established_node_believes_only_claims_of_non_members() {
        let book = book(&layouts(2), 1, None);
        assert_eq!(requirement(&book, 2, 9, 2), confirmation_at("old:2"));
        assert_eq!(requirement(&book, 4, 1, 2), confirmation_at("claimed:1"));
        assert_eq!(book.own_address(), "old:1");
    }

    #[test]
    fn a_joining_or_emptied_node_believes_claims_from_newer_layouts() {
        let joining = book(&layouts(2), 4, None);
        assert_eq!(joining.own_address(), "file:4");
        for book in [joining, waiting_book(&layouts(2))] {
            assert!(!book.is_authoritative());
            assert_eq!(requirement(&book, 2, 1, 2), confirmation_at("old:2"));
            assert_eq!(requirement(&book, 2, 2, 2), confirmation_at("claimed:1"));
        }
    }

    #[test]
    fn a_move_applies_until_a_later_layout_contains_the_node() {
        let mut layouts = layouts(2);
        let change = move_all(1);
        let moved = book(&layouts, 1, Some(&change));
        assert_eq!(moved.own_address(), "new:1");
        assert_eq!(requirement(&moved, 2, 1, 2), confirmation_at("new:2"));

        let without_third = vec![node(1, "later"), node(2, "later")];
        layouts.changes.push(LayoutChange::new(ProposedLayout {
            layout: layouts.current.next(without_third).unwrap(),
            dead: Default::default(),
        }));
        let later = book(&layouts, 1, Some(&change));
        assert_eq!(later.address_of(NodeId(2)), Some("later:2"));
        assert_eq!(later.address_of(NodeId(3)), Some("new:3"));
    }

    #[test]
    fn a_layout_that_moves_all_nodes_needs_the_operators_move() {
        let layouts = layouts(2);
        let original = book(&layouts, 1, None);
        assert!(original.is_layout_of_copy(2, &nodes("new")));
        assert!(original.is_layout_of_copy(2, &[node(2, "new"), node(4, "new")]));
        assert!(!original.is_layout_of_copy(2, &[node(1, "old"), node(2, "new")]));
        assert!(!original.is_layout_of_copy(2, &[node(4, "new")]));
        assert!(!waiting_book(&layouts).is_layout_of_copy(2, &nodes("new")));

        // This node has missed layout 2, which the move follows.
        let moved = book(&layouts, 1, Some(&move_all(2)));
        assert!(!moved.is_layout_of_copy(2, &nodes("old")));
        assert!(!moved.is_layout_of_copy(3, &nodes("new")));
    }
}
