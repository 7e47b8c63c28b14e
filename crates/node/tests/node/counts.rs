//! The number of keys that a node reports.

use quorate_protocol::{Answer, BucketAction, BucketRequest, CLUSTER_BUCKET, Header, Request};

use crate::harness::{BUCKET, Cluster, With, delete, is_written, put};
use crate::maintenance::SECOND;
use crate::ttl::{SKEW, TTL, collecting, lasting_ttl, pass};
use crate::typed::ask;

fn write(c: &mut Cluster, request: Request) {
    let answer = ask(c, 0, request);
    assert!(is_written(&answer), "{answer:?}");
}

#[track_caller]
fn assert_keys_held(c: &mut Cluster, keys: u64) {
    c.quietly(|c| c.run_for(3 * SECOND));
    for (at, node) in c.nodes.iter().enumerate() {
        assert_eq!(node.keys_held(), Some(keys), "node {at}");
    }
}

#[test]
fn a_node_counts_keys_that_have_a_value() {
    // A single node has no exchanges and must count its keys as well.
    for nodes in [1, 3] {
        let mut c = collecting(nodes);
        assert_keys_held(&mut c, 0);
        for key in 0..34 {
            write(&mut c, put(&format!("key-{key}"), "v"));
        }
        assert_keys_held(&mut c, 34);
        for key in 0..10 {
            write(&mut c, put(&format!("key-{key}"), "again"));
        }
        for key in 5..9 {
            write(&mut c, delete(&format!("key-{key}")));
        }
        assert_keys_held(&mut c, 30);
        for key in 0..3 {
            write(&mut c, lasting_ttl(put(&format!("ends-{key}"), "v")));
        }
        assert_keys_held(&mut c, 33);
        pass(&mut c, TTL + 2 * SKEW);
        assert_keys_held(&mut c, 30);
        let last = nodes - 1;
        c.disconnect(last);
        c.restart(last, usize::MAX);
        assert_eq!(c.nodes[last].keys_held(), None);
        c.reconnect(last);
        assert_keys_held(&mut c, 30);
        write(&mut c, delete("key-0"));
        assert_keys_held(&mut c, 29);
    }
}

#[test]
fn keys_of_internal_and_dropped_buckets_do_not_count() {
    let mut c = collecting(3);
    write(&mut c, put("key", "v"));
    let own = put("staged/n1", "leave").in_bucket(CLUSTER_BUCKET);
    let header = Header {
        is_command: true,
        ..Header::default()
    };
    let caller = c.ask_as(0, header, own);
    c.settle();
    assert!(c.is_written(caller));
    assert_keys_held(&mut c, 1);
    let dropped = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Drop,
    });
    let dropped = ask(&mut c, 0, dropped);
    assert!(matches!(dropped, Answer::Bucket(_)), "{dropped:?}");
    assert_keys_held(&mut c, 0);
    write(&mut c, put("key", "in its next generation"));
    assert_keys_held(&mut c, 1);
}
