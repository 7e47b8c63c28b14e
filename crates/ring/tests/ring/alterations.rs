//! Alterations of keyspaces. `docs/design/membership.md` has the rules A1 to A12.

use crate::alignment::{drain, join, machines};
use crate::clusters::{clusters, first, node, nodes};
use crate::oracle::PlacementOracle;
use crate::placement::band;
use proptest::prelude::*;
use quorate_ring::{
    ALTERED_KEYSPACES_MAX, Keyspace, Layout, LayoutError, NodeId, NodeSpec, Partition, Replication,
    ReplicationChange, diff,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn default_set() -> Keyspace {
    Keyspace::new(3, None).unwrap()
}

fn named(name: &str) -> Keyspace {
    default_set().named(Some(name)).unwrap()
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn copies(n: u8) -> Replication {
    Replication {
        n,
        regions: None,
        home: None,
    }
}

fn only_in(regions: &[&str]) -> Replication {
    Replication {
        regions: Some(owned(regions)),
        ..copies(3)
    }
}

fn with_home(home: &str, replication: Replication) -> Replication {
    Replication {
        home: Some(home.to_owned()),
        ..replication
    }
}

/// The next layout, with the same nodes.
fn alter(layout: &Layout, set: &Keyspace, to: Replication) -> Result<Layout, LayoutError> {
    let set = set.clone();
    layout.next_altered(
        layout.nodes().to_vec(),
        &[ReplicationChange { keyspace: set, to }],
    )
}

/// Five nodes in each of these regions. Their ids descend in the alphabet: `us`, `eu`, `ap`.
fn in_regions(regions: &[&str]) -> Vec<NodeSpec> {
    let wanted = [("us", 10_u64), ("eu", 20), ("ap", 30)]
        .into_iter()
        .filter(|(region, _)| regions.contains(region));
    let nodes =
        wanted.flat_map(|(region, id)| (id..id + 5).map(move |id| node(id, 1, region, "a")));
    nodes.collect()
}

fn home(layout: &Layout, set: &Keyspace) -> Option<String> {
    layout.replication(set).home
}

/// The regions of a set's primaries, in the order of the preference list.
fn region_order(layout: &Layout, set: &Keyspace) -> Vec<String> {
    let mut regions: Vec<_> = layout
        .primaries(Partition(0), set)
        .into_iter()
        .map(|id| layout.node(id).unwrap().region.clone())
        .collect();
    regions.dedup();
    regions
}

fn all_primaries(layout: &Layout, set: &Keyspace) -> Vec<Vec<NodeId>> {
    let partitions = (0..layout.partitions()).map(Partition);
    partitions.map(|p| layout.primaries(p, set)).collect()
}

// ---- The table ----

#[test]
fn a1_an_alteration_changes_one_set_and_outlives_later_layouts() {
    let before = first(16, 3, in_regions(&["us", "eu"]));
    assert!(before.altered_keyspaces().is_empty());
    let to = Replication {
        n: 5,
        ..only_in(&["eu", "eu"])
    };
    let altered = alter(&before, &named("shop"), to).unwrap();
    let joined = altered.next(in_regions(&["us", "eu", "ap"])).unwrap();
    let raised = joined.next_at_feature_level(2).unwrap();
    let expected = Replication {
        n: 5,
        ..with_home("eu", only_in(&["eu"]))
    };
    for layout in [&altered, &joined, &raised] {
        assert_eq!(layout.replication(&named("shop")), expected);
        assert!(layout.altered_keyspaces().keys().eq([&named("shop").id()]));
        let preference = layout.preference(Partition(0), &named("shop"));
        assert_eq!(preference.primaries.len(), 5);
        assert_eq!(preference.fallbacks.len(), layout.nodes().len() - 5);
        assert_eq!(region_order(layout, &named("shop")), ["eu"]);
        let other = layout.replication(&default_set());
        assert_eq!(other, with_home("us", copies(3)));
    }
}

#[test]
fn a1_the_name_and_the_salt_are_part_of_the_id() {
    let salted = |mut set: Keyspace| {
        set.salt = 1;
        set
    };
    let sets = [
        default_set(),
        salted(default_set()),
        named("shop"),
        salted(named("shop")),
        named("shops"),
        Keyspace::system_keyspace(3).unwrap(),
    ];
    let ids: BTreeSet<_> = sets.iter().map(Keyspace::id).collect();
    assert_eq!(ids.len(), sets.len());
    for set in &sets {
        let json = serde_json::to_string(set).unwrap();
        assert_eq!(serde_json::from_str::<Keyspace>(&json).unwrap(), *set);
        let bytes = rmp_serde::to_vec(set).unwrap();
        assert_eq!(rmp_serde::from_slice::<Keyspace>(&bytes).unwrap(), *set);
    }
    let names = sets.map(|set| set.display_name(3));
    assert_eq!([&names[0], &names[2]], ["default", "shop"]);
    assert!(names[1].starts_with("auto-"), "{}", names[1]);
    for wrong in ["", "-a", "a b", "a/b", "é"] {
        assert!(default_set().named(Some(wrong)).is_err(), "{wrong:?}");
    }
}

#[test]
fn a2_losses_follow_the_present_replication() {
    let three = first(16, 3, in_regions(&["eu"]));
    let five = alter(&three, &default_set(), copies(5)).unwrap();
    let dead: BTreeSet<_> = three.replicas_of(Partition(0), "eu").take(2).collect();
    assert!(!three.losses(&default_set(), &dead).is_none());
    assert!(five.losses(&default_set(), &dead).is_none());
}

#[test]
fn impossible_alterations_are_rejected_with_the_reason() {
    use LayoutError::*;
    let layout = first(16, 3, in_regions(&["us", "eu"]));
    let rejected = |to| alter(&layout, &default_set(), to).unwrap_err();
    assert_eq!(rejected(copies(0)), ReplicationFactor(0));
    assert_eq!(rejected(copies(33)), ReplicationFactor(33));
    assert_eq!(rejected(only_in(&[])), NoRegions);
    let misspelt = rejected(only_in(&["e u"]));
    assert!(matches!(misspelt, Text { what: "region", .. }));
    let unknown = UnknownRegion {
        region: "ap".to_owned(),
        known: owned(&["eu", "us"]),
    };
    assert_eq!(rejected(only_in(&["eu", "ap"])), unknown);
    assert_eq!(rejected(with_home("ap", copies(3))), unknown);
    let away = with_home("us", only_in(&["eu"]));
    assert_eq!(rejected(away), HomeWithoutReplicas("us".to_owned()));
    let too_few = TooFewMachines {
        n: 6,
        region: "eu".to_owned(),
        machines: 5,
    };
    assert_eq!(rejected(copies(6)), too_few);

    let own = Keyspace::system_keyspace(3).unwrap();
    assert_eq!(alter(&layout, &own, copies(3)), Err(ClusterKeyspaceAltered));
    let mut linearizable = Keyspace::new(3, Some(owned(&["eu"]))).unwrap();
    linearizable.is_linearizable = true;
    let everywhere = alter(&layout, &linearizable, copies(3));
    assert_eq!(everywhere, Err(LinearizableInAllRegions));
}

#[test]
fn the_number_of_altered_sets_is_limited() {
    let layout = first(16, 3, in_regions(&["eu"]));
    let alterations: Vec<_> = (0..ALTERED_KEYSPACES_MAX)
        .map(|i| ReplicationChange {
            keyspace: named(&format!("set-{i}")),
            to: copies(2),
        })
        .collect();
    let full = layout
        .next_altered(layout.nodes().to_vec(), &alterations)
        .unwrap();
    assert!(alter(&full, &named("set-0"), copies(1)).is_ok());
    let rejected = alter(&full, &named("another"), copies(1));
    assert_eq!(rejected, Err(LayoutError::TooManyAlteredKeyspaces));
}

#[test]
fn an_alteration_may_repeat_what_the_remaining_nodes_cannot_meet() {
    let set = Keyspace::new(7, Some(owned(&["ap", "eu"]))).unwrap();
    let layout = first(16, 3, in_regions(&["us", "eu"]));
    let to = Replication {
        n: 7,
        ..only_in(&["ap", "eu", "us"])
    };
    let altered = alter(&layout, &set, to).unwrap();
    assert_eq!(altered.primaries(Partition(0), &set).len(), 10);
}

#[test]
fn an_alteration_may_name_a_region_that_joins_in_the_same_layout() {
    let layout = first(16, 3, in_regions(&["eu"]));
    let alterations = [ReplicationChange {
        keyspace: named("shop"),
        to: only_in(&["us"]),
    }];
    let next = layout.next_altered(in_regions(&["us", "eu"]), &alterations);
    assert_eq!(region_order(&next.unwrap(), &named("shop")), ["us"]);
}

// ---- The length of the lists ----

/// This holds for equal weights. With others, the balance of five copies may need some moves.
#[test]
fn a5_equal_nodes_keep_their_three_copies_while_lists_grow_and_shrink() {
    let in_zones =
        |count: u8, zones: u8| nodes(&(0..count).map(|i| (1, i % zones)).collect::<Vec<_>>());
    let two_on_each_machine = (0..16_u64).map(|id| NodeSpec {
        machine: Some(format!("host-{}", id / 2)),
        ..node(id, 1, "eu", "a")
    });
    for members in [
        in_zones(5, 5),
        in_zones(8, 1),
        in_zones(6, 3),
        in_zones(9, 3),
        two_on_each_machine.collect(),
    ] {
        let three = first(64, 3, members);
        let five = alter(&three, &named("shop"), copies(5)).unwrap();
        let again = alter(&five, &named("shop"), copies(3)).unwrap();
        for (layout, length) in [(&five, 5), (&again, 3)] {
            assert_eq!(layout.replicas_of(Partition(0), "eu").count(), length);
            let unaltered = all_primaries(layout, &default_set());
            assert_eq!(unaltered, all_primaries(&three, &default_set()));
        }
    }
}

/// A change of nodes balances the whole lists, so their first three positions may be less even.
#[test]
fn a5_nothing_moves_within_a_machine_when_lists_shrink_after_a_change_of_nodes() {
    let three = first(256, 3, machines(&[4; 5]));
    let five = alter(&three, &named("shop"), copies(5)).unwrap();
    let grown = five.next(machines(&[5; 5])).unwrap();
    for changed in [join(&five, 0), drain(&five, 1, 2), grown] {
        let again = alter(&changed, &named("shop"), copies(3)).unwrap();
        let before = all_primaries(&changed, &default_set());
        for (old, new) in before.iter().zip(all_primaries(&again, &default_set())) {
            let machine = |id| again.node(id).unwrap().machine_name();
            for gained in new.into_iter().filter(|id| !old.contains(id)) {
                assert!(
                    old.iter().all(|&id| machine(id) != machine(gained)),
                    "{gained:?}"
                );
            }
        }
    }
}

#[test]
fn a5_nodes_that_join_while_lists_grow_get_their_share_of_the_default_set() {
    let members = |count: usize| nodes(&vec![(1, 0); count]);
    let raise = [ReplicationChange {
        keyspace: named("shop"),
        to: copies(5),
    }];
    for (before, after) in [(1, 5), (3, 5), (4, 5), (3, 6), (5, 8), (6, 12)] {
        let small = first(64, 3, members(before));
        let grown = small.next_altered(members(after), &raise).unwrap();
        let held = all_primaries(&grown, &default_set()).concat();
        let share = held.len() / after;
        // The new nodes copy their shares, or else each list gains only its two new replicas.
        let moves_max = (64 * 5 * (after - before) / after).max(64 * 2);
        assert!(diff(&small, &grown).unwrap().replicas_moved() <= moves_max);
        for node in grown.nodes() {
            let count = held.iter().filter(|id| **id == node.id).count();
            assert!(
                count.abs_diff(share) <= share / 4,
                "{before} to {after}: {count}"
            );
        }
    }
}

#[test]
fn a5_lists_are_as_long_as_the_greatest_n_in_their_region() {
    let lengths =
        |layout: &Layout| ["eu", "us"].map(|r| layout.replicas_of(Partition(0), r).count());
    let five_in_eu = Replication {
        n: 5,
        ..only_in(&["eu"])
    };
    let mut layout = first(16, 3, in_regions(&["us", "eu"]));
    for (name, to, expected) in [
        ("a", five_in_eu, [5, 3]),
        ("b", copies(4), [5, 4]),
        ("a", copies(1), [4, 4]),
        ("b", copies(1), [3, 3]),
    ] {
        layout = alter(&layout, &named(name), to).unwrap();
        assert_eq!(lengths(&layout), expected);
    }
}

/// Asserts that lists of this length are spread over the zones, and have the lowest possible peak.
fn assert_balanced(layout: &Layout, length: u8) {
    let oracle = PlacementOracle::new(layout.nodes(), layout.partitions(), length);
    oracle.assert_lists(layout);
    let peak = oracle.peak(layout);
    let bound = oracle.peak_bound();
    assert_eq!(peak.replicas * bound.weight, bound.replicas * peak.weight);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a5_five_copies_are_balanced_and_spread_with_the_fewest_moves((_, list) in clusters()) {
        prop_assume!(list.len() >= 5);
        let three = first(32, 3, nodes(&list));
        let five = alter(&three, &default_set(), copies(5)).unwrap();
        assert_balanced(&five, 5);
        for p in (0..32).map(Partition) {
            prop_assert!(five.replicas_of(p, "eu").eq(five.primaries(p, &default_set())));
        }
        let oracle = PlacementOracle::new(five.nodes(), 32, 5);
        let band = band(&first(32, 5, nodes(&list)));
        let needed = oracle.least_moves(&three, oracle.peak(&five), &band);
        prop_assert_eq!(diff(&three, &five).unwrap().replicas_moved() as u64, needed);

        assert_balanced(&alter(&five, &default_set(), copies(3)).unwrap(), 3);
    }
}

// ---- Home regions ----

#[test]
fn a8_regions_are_in_the_order_of_their_joins() {
    let mut layout = first(16, 3, in_regions(&["eu"]));
    for expected in [
        // Regions that join together are in the order of their lowest node ids.
        &["eu", "us", "ap"][..],
        &["us", "ap"],
        // A region that returns is the youngest.
        &["us", "ap", "eu"],
        &["ap", "eu"],
    ] {
        layout = layout.next(in_regions(expected)).unwrap();
        assert_eq!(layout.regions_by_age(), expected);
        assert_eq!(region_order(&layout, &default_set()), expected);
        assert_eq!(home(&layout, &default_set()).as_deref(), Some(expected[0]));
    }
}

#[test]
fn a8_an_alteration_keeps_the_home_unless_it_moves_or_removes_it() {
    let set = Keyspace::new(3, Some(owned(&["ap"]))).unwrap();
    let mut layout = first(16, 3, in_regions(&["us", "eu", "ap"]));
    for (to, expected) in [
        (copies(3), &["ap", "us", "eu"][..]),
        (with_home("eu", copies(3)), &["eu", "us", "ap"]),
        (copies(5), &["eu", "us", "ap"]),
        (only_in(&["ap", "us"]), &["us", "ap"]),
        (copies(3), &["us", "eu", "ap"]),
    ] {
        layout = alter(&layout, &set, to).unwrap();
        assert_eq!(region_order(&layout, &set), expected);
        assert_eq!(home(&layout, &set).as_deref(), Some(expected[0]));
    }
}

#[test]
fn a8_a_home_that_leaves_the_cluster_does_not_return() {
    let layout = first(16, 3, in_regions(&["us", "eu", "ap"]));
    let to = with_home("ap", only_in(&["ap", "eu"]));
    let mut layout = alter(&layout, &default_set(), to).unwrap();
    for (regions, expected) in [
        (&["us", "eu"][..], Some("eu")),
        (&["us", "eu", "ap"], Some("eu")),
        (&["us"], None),
    ] {
        layout = layout.next(in_regions(regions)).unwrap();
        assert_eq!(home(&layout, &default_set()).as_deref(), expected);
    }
}

// ---- Stored forms ----

/// The order of its regions follows neither from their names nor from their node ids.
fn altered_layout() -> Layout {
    let layout = first(16, 3, in_regions(&["eu"]))
        .next(in_regions(&["us", "eu", "ap"]))
        .unwrap();
    let to = Replication {
        n: 5,
        ..with_home("us", only_in(&["eu", "us"]))
    };
    alter(&layout, &default_set(), to).unwrap()
}

#[test]
fn the_table_survives_json_and_messagepack() {
    let layout = altered_layout();
    let json = serde_json::to_string(&layout).unwrap();
    let bytes = rmp_serde::to_vec(&layout).unwrap();
    let copies: [Layout; 2] = [
        serde_json::from_str(&json).unwrap(),
        rmp_serde::from_slice(&bytes).unwrap(),
    ];
    for back in copies {
        assert_eq!(back.digest(), layout.digest());
        assert_eq!(back.regions_by_age(), ["eu", "us", "ap"]);
        assert_eq!(back.altered_keyspaces(), layout.altered_keyspaces());
        assert_eq!(back, layout);
    }
}

fn row_of(form: &mut Value) -> &mut Value {
    &mut form["altered_keyspaces"][default_set().id().to_string()]
}

#[test]
fn every_field_of_the_table_is_in_the_digest() {
    let form = serde_json::to_value(altered_layout()).unwrap();
    let read = |change: fn(&mut Value)| {
        let mut form = form.clone();
        change(&mut form);
        serde_json::from_value::<Layout>(form)
    };
    let changes: [fn(&mut Value); 8] = [
        |_| {},
        |f| f["regions_by_age"] = json!(["eu", "ap", "us"]),
        |f| f["altered_keyspaces"] = json!({}),
        |f| f["altered_keyspaces"] = json!({ "0000000000000001": row_of(f).clone() }),
        |f| row_of(f)["n"] = json!(4),
        |f| row_of(f)["regions"] = json!(null),
        |f| row_of(f)["regions"] = json!(["ap", "us"]),
        |f| row_of(f)["home"] = json!("eu"),
    ];
    let digests: BTreeSet<_> = changes
        .into_iter()
        .map(|change| read(change).unwrap().digest())
        .collect();
    assert_eq!(digests.len(), changes.len());
    assert!(read(|f| row_of(f)["n"] = json!(0)).is_err());
}
