//! Which descriptions are rejected, how layouts are stored, and which values must never change.

use crate::clusters::{CLUSTER, first, node, nodes};
use quorate_ring::{Layout, LayoutError, LayoutSpec, MAX_NODES, NodeId, NodeSpec, Partition};
use serde_json::{Value, json};

fn rejected(change: impl FnOnce(&mut LayoutSpec)) -> LayoutError {
    let mut spec = LayoutSpec::new(1, nodes(&[(1, 0), (1, 0), (1, 1)]));
    change(&mut spec);
    Layout::first(CLUSTER, spec).expect_err("an invalid description")
}

#[test]
fn impossible_clusters_are_rejected_with_the_reason() {
    use LayoutError::*;
    for partitions in [0, 3, 100, 8192] {
        assert_eq!(
            rejected(|s| s.partitions = partitions),
            Partitions(partitions)
        );
    }
    assert_eq!(rejected(|s| s.replicas = 0), ReplicationFactor(0));
    assert_eq!(rejected(|s| s.replicas = 200), ReplicationFactor(200));
    assert_eq!(rejected(|s| s.nodes.clear()), NoNodes);
    let many = (0..=MAX_NODES as u64).map(|id| node(id, 1, "eu", "a"));
    assert_eq!(rejected(|s| s.nodes = many.collect()), TooManyNodes(1025));
    assert_eq!(
        rejected(|s| s.nodes[2].id = NodeId(1)),
        DuplicateId(NodeId(1))
    );
    assert_eq!(
        rejected(|s| s.nodes[2].name = "node-1".into()),
        DuplicateName("node-1".into())
    );
    assert_eq!(
        rejected(|s| s.nodes[1].weight = 0),
        ZeroWeight("node-2".into())
    );

    let text = |change: fn(&mut NodeSpec)| match rejected(|s| change(&mut s.nodes[0])) {
        Text { what, .. } => what,
        other => panic!("{other}"),
    };
    assert_eq!(text(|node| node.name.clear()), "node name");
    assert_eq!(text(|node| node.region = "e u".into()), "region");
    assert_eq!(text(|node| node.zone = "z".repeat(64)), "zone");
    assert_eq!(text(|node| node.quic.push('\n')), "QUIC address");
    assert_eq!(text(|node| node.http = "h".repeat(300)), "HTTP address");
}

#[test]
fn the_next_layout_is_checked_like_the_first() {
    let layout = first(16, 3, nodes(&[(1, 0), (1, 0), (1, 1)]));
    assert_eq!(layout.next(vec![]), Err(LayoutError::NoNodes));
    let mut form = serde_json::to_value(&layout).unwrap();
    form["version"] = json!(u64::MAX);
    let last: Layout = serde_json::from_value(form).unwrap();
    let next = last.next(nodes(&[(1, 0)]));
    assert_eq!(next, Err(LayoutError::Version(u64::MAX)));
}

#[test]
fn a_layout_survives_json_and_messagepack() {
    let mut all = nodes(&[(1, 0), (7, 0), (2, 1), (2, 2)]);
    all.push(node(40, 1, "us", "a"));
    let layout = first(32, 3, all)
        .next(nodes(&[(1, 0), (7, 0), (2, 1)]))
        .unwrap();
    let json = serde_json::to_string(&layout).unwrap();
    // A node that is alone on its machine needs no such field.
    assert!(!json.contains("machine"));
    let back: Layout = serde_json::from_str(&json).unwrap();
    assert_eq!(back, layout);
    assert_eq!(back.digest(), layout.digest());
    let bytes = rmp_serde::to_vec(&layout).unwrap();
    let back: Layout = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(back, layout);

    let mut shared = layout.nodes().to_vec();
    shared[0].machine = Some("host".into());
    let layout = layout.next(shared).unwrap();
    let bytes = rmp_serde::to_vec(&layout).unwrap();
    let back: Layout = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(back, layout);
}

#[test]
fn a_tampered_layout_is_rejected_with_the_reason() {
    let mut all = nodes(&[(1, 0), (1, 0), (1, 1), (1, 1)]);
    all.push(node(64, 1, "us", "a"));
    let form = serde_json::to_value(first(16, 3, all)).unwrap();
    let error = |change: fn(&mut Value)| {
        let mut form = form.clone();
        change(&mut form);
        let rejected = serde_json::from_value::<Layout>(form);
        rejected.expect_err("a tampered layout").to_string()
    };
    let expect = |change: fn(&mut Value), reason: &str| {
        let error = error(change);
        assert!(error.contains(reason), "{error:?} lacks {reason:?}");
    };
    expect(|f| f["version"] = json!(0), "layout version 0");
    expect(|f| f["partitions"] = json!(15), "partition count 15");
    expect(
        |f| f["partitions"] = json!(32),
        "replicas for 16 partitions, expected 32",
    );
    expect(|f| f["nodes"] = json!([]), "at least one node");
    expect(
        |f| f["nodes"][1]["id"] = f["nodes"][0]["id"].clone(),
        "duplicate node id",
    );
    expect(
        |f| f["nodes"][0]["id"] = json!("beef"),
        "16 hexadecimal digits",
    );
    expect(
        |f| drop(f["nodes"].as_array_mut().unwrap().remove(1)),
        "unknown node",
    );
    expect(
        |f| f["nodes"][0]["region"] = json!("us"),
        "in a different region",
    );
    expect(|f| f["replica_lists"]["mars"] = json!([]), "\"mars\"");
    expect(
        |f| drop(f["replica_lists"].as_object_mut().unwrap().remove("us")),
        "assigned to [\"eu\"]",
    );
    expect(
        |f| f["replica_lists"]["eu"] = json!([]),
        "replicas for 0 partitions",
    );
    expect(
        |f| f["replica_lists"]["eu"][7] = json!([]),
        "partition 7 has 0 replicas",
    );
    expect(
        |f| f["replica_lists"]["eu"][7][0] = json!("00000000000000ff"),
        "partition 7 in region \"eu\" has a replica on unknown node 00000000000000ff",
    );
    expect(
        |f| f["replica_lists"]["eu"][7][0] = json!("0000000000000040"),
        "a replica on node 0000000000000040 in a different region",
    );
    expect(
        |f| f["replica_lists"]["eu"][7][0] = f["replica_lists"]["eu"][7][1].clone(),
        "two replicas on machine",
    );
    expect(
        |f| {
            for node in 0..4 {
                f["nodes"][node]["machine"] = json!("m");
                f["nodes"][node]["zone"] = json!("z");
            }
        },
        "two replicas on machine",
    );
    expect(|f| f["cluster"] = json!(7), "invalid type");
}

/// A later version may allow more than this one, and clients of this version must read its layouts.
#[test]
fn the_limits_of_this_version_do_not_apply_to_what_it_reads() {
    let form = serde_json::to_value(first(16, 3, nodes(&[(1, 0), (1, 0), (1, 1)]))).unwrap();
    let changes: [fn(&mut Value); 3] = [
        |f| f["nodes"][0]["weight"] = json!(0),
        |f| f["nodes"][0]["http"] = json!(""),
        |f| f["replicas"] = json!(200),
    ];
    for change in changes {
        let mut form = form.clone();
        change(&mut form);
        let layout: Layout = serde_json::from_value(form).unwrap();
        assert!(layout.next(layout.nodes().to_vec()).is_err() || layout.replicas() == 200);
    }
}

/// Keys are stored under their partition for ever, and nodes compare layouts by digest, so neither
/// may change. The computation of a layout may change, because nodes agree on a computed layout and
/// store it. But it must not change by accident.
#[test]
fn golden_values_do_not_change() {
    let layout = first(256, 3, nodes(&[(1, 0), (2, 1), (3, 2), (4, 0)]));
    let partition = |bucket, key: &str| layout.partition_of(bucket, key.as_bytes());
    assert_eq!(partition("users", "ada"), Partition(242));
    assert_eq!(partition("users", "grace"), Partition(155));
    // One zero byte. Its hash begins with 2d in BLAKE3's own test vectors.
    assert_eq!(partition("", ""), Partition(0x2d));
    assert_eq!(partition("a", "bc"), Partition(12));
    assert_eq!(partition("ab", "c"), Partition(22));
    // Fewer partitions divide the same ring into fewer parts.
    let coarse = first(16, 3, layout.nodes().to_vec());
    assert_eq!(
        coarse.partition_of("users", b"ada").0,
        partition("users", "ada").0 / 16
    );
    let fine = first(4096, 1, layout.nodes().to_vec());
    assert_eq!(
        fine.partition_of("users", b"ada").0 / 16,
        partition("users", "ada").0
    );

    let hex = |layout: &Layout| {
        let digest = layout.digest();
        digest[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    assert_eq!(hex(&layout), "11fc2619c3763a98");
    let next = layout
        .next(nodes(&[(1, 0), (2, 1), (3, 2), (4, 0), (5, 1)]))
        .unwrap();
    assert_eq!(hex(&next), "6987dc414ca6fb1b");
}

#[test]
fn every_field_is_in_the_digest() {
    let form = serde_json::to_value(first(8, 2, nodes(&[(1, 0), (1, 1), (1, 2)]))).unwrap();
    let digest = |form: &Value| {
        serde_json::from_value::<Layout>(form.clone())
            .unwrap()
            .digest()
    };
    let changes: [fn(&mut Value); 11] = [
        |f| f["version"] = json!(2),
        |f| f["cluster"] = json!("00000000000000000000000000000001"),
        |f| f["nodes"][0]["name"] = json!("else"),
        |f| f["nodes"][0]["zone"] = json!("else"),
        |f| f["nodes"][0]["weight"] = json!(2),
        |f| f["nodes"][0]["quic"] = json!("else:1"),
        |f| f["nodes"][0]["http"] = json!("else:1"),
        |f| f["nodes"][0]["machine"] = json!("else"),
        |f| f["nodes"][1]["machine"] = json!("else"),
        |f| {
            f["replica_lists"]["eu"][3]
                .as_array_mut()
                .unwrap()
                .reverse()
        },
        |f| f["replica_lists"]["eu"].as_array_mut().unwrap().swap(0, 1),
    ];
    let mut digests = vec![digest(&form)];
    for change in changes {
        let mut form = form.clone();
        change(&mut form);
        digests.push(digest(&form));
    }
    digests.sort_unstable();
    digests.dedup();
    assert_eq!(digests.len(), 12);
}
