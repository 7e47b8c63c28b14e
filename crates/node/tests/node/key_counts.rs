//! The number of keys that a node reports.

use quorate_protocol::{CLUSTER_BUCKET, Response};

use crate::harness::*;

#[track_caller]
fn assert_keys_held(c: &mut Cluster, keys: u64) {
    c.quietly(|c| c.run_for(3 * SECOND));
    for (at, node) in c.nodes.iter().enumerate() {
        assert_eq!(node.inspect().keys_held(), Some(keys), "node {at}");
    }
}

#[test]
fn a_node_counts_keys_that_have_a_value() {
    // A single node has no exchanges and must count its keys as well.
    for nodes in [1, 3] {
        let mut c = Cluster::collecting(nodes);
        assert_keys_held(&mut c, 0);
        for key in 0..34 {
            c.store(0, put(&format!("key-{key}"), "v"));
        }
        assert_keys_held(&mut c, 34);
        for key in 0..10 {
            c.store(0, put(&format!("key-{key}"), "again"));
        }
        for key in 5..9 {
            c.store(0, delete(&format!("key-{key}")));
        }
        assert_keys_held(&mut c, 30);
        for key in 0..3 {
            c.store(0, with_test_ttl(put(&format!("ends-{key}"), "v")));
        }
        assert_keys_held(&mut c, 33);
        c.advance_clocks(TTL + 2 * SKEW);
        assert_keys_held(&mut c, 30);
        let last = nodes - 1;
        c.disconnect(last);
        c.restart(last, usize::MAX);
        assert_eq!(c.nodes[last].inspect().keys_held(), None);
        c.reconnect(last);
        assert_keys_held(&mut c, 30);
        c.store(0, delete("key-0"));
        assert_keys_held(&mut c, 29);
    }
}

#[test]
fn keys_of_internal_and_dropped_buckets_do_not_count() {
    let mut c = Cluster::collecting(3);
    c.store(0, put("key", "v"));
    let own = put("staged/n1", "leave").in_bucket(CLUSTER_BUCKET);
    assert!(c.call_as(0, as_admin(), own).is_written());
    assert_keys_held(&mut c, 1);
    assert_matches!(c.call(0, drop_bucket()), Response::Bucket(_));
    assert_keys_held(&mut c, 0);
    c.store(0, put("key", "in its next generation"));
    assert_keys_held(&mut c, 1);
}
