//! Golden transcripts: the messages of typical requests as text, as documentation. They contain the
//! request of a client, the messages between the nodes, and the response to the client. `responses`
//! has the tests that check only responses and stored values.
//!
//! `n0 -> n1: #1 merge {n0:1 = milk}` means that n0 sends a message, and `n1 <- n0: ...` that it
//! arrives. `n0:1` is the first dot that n0 created. `#1` is the id of a request. To rewrite the
//! files under `golden/`, run `QUORATE_UPDATE_GOLDEN=1 cargo test -p quorate-node`. Read the
//! difference before you commit it.

use std::fs;
use std::path::PathBuf;

use quorate_protocol::BucketKind;

use crate::harness::*;

const UPDATE: &str = "QUORATE_UPDATE_GOLDEN";

/// Compares the transcript with the golden file of that name.
fn golden(name: &str, cluster: &Cluster) {
    for (i, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(node.in_flight(), 0, "n{i} has not finished");
        assert!(node.inspect().is_idle(), "n{i} still waits for something");
    }
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{name}.txt"));
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&file, &cluster.log).expect("the golden file can be written");
    }
    let golden = fs::read_to_string(&file).unwrap_or_default();
    let how = format!("if that is meant: {UPDATE}=1 cargo test -p quorate-node");
    for (line, (golden, written)) in golden.lines().zip(cluster.log.lines()).enumerate() {
        assert_eq!(golden, written, "line {} of {name}.txt; {how}", line + 1);
    }
    let lines = (golden.lines().count(), cluster.log.lines().count());
    assert_eq!(lines.0, lines.1, "lines of {name}.txt; {how}");
}

/// A cluster of three nodes. All of them have stored a value for `milk` before the transcript
/// begins.
fn stocked() -> Cluster {
    let mut cluster = Cluster::of(3);
    cluster.quietly(|c| {
        c.store(0, put("milk", "one litre").with(w(3)));
    });
    cluster
}

#[test]
fn put_at_two_of_three() {
    let mut c = Cluster::of(3);
    c.submit(0, put("milk", "one litre").with(w(2)));
    c.deliver(0, 1);
    c.deliver(0, 2);
    c.sync(1);
    c.deliver(1, 0);
    c.note("-- n1 has it on disk, n0 itself has not: not yet acknowledged");
    c.sync(0);
    c.note("-- the third comes late, and finds nobody waiting");
    c.sync(2);
    c.deliver(2, 0);
    golden("put_at_two_of_three", &c);
}

#[test]
fn get_with_a_stale_replica() {
    let mut c = stocked();
    c.quietly(|c| {
        let seen = c.call(0, get("milk")).context();
        c.down(0, 1);
        c.store(0, put("milk", "two litres").with_context(&seen));
        c.up(0, 1);
        c.settle();
    });
    c.note("-- n1 missed the last put");
    c.call(0, get("milk"));
    c.note("-- once more: n1 was repaired, so that digests agree");
    c.call(0, get("milk"));
    golden("get_with_a_stale_replica", &c);
}

#[test]
fn forwarded_put_and_get() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    c.store(3, put(&key, "one litre"));
    c.call(3, get(&key));
    golden("forwarded_put_and_get", &c);
}

#[test]
fn delete_without_a_context() {
    let mut c = stocked();
    c.store(1, delete("milk"));
    c.call(2, get("milk"));
    c.note("-- a key that nobody ever wrote");
    c.store(1, delete("beer"));
    golden("delete_without_a_context", &c);
}

#[test]
fn puts_without_a_context() {
    let mut c = Cluster::of(3);
    c.store(0, put("milk", "one litre"));
    c.store(1, put("milk", "two litres"));
    c.note("-- two puts at the same time leave siblings");
    c.submit(0, put("milk", "three litres"));
    c.store(1, put("milk", "four litres"));
    let both = c.call(2, get("milk")).context();
    let options = with_body();
    c.call(
        0,
        put("milk", "all of it").with_context(&both).with(options),
    );
    c.call(1, get("milk"));
    golden("puts_without_a_context", &c);
}

#[test]
fn linearizable_puts_and_get() {
    let mut c = Cluster::of(3).with_bucket(linearizable(BucketKind::MultiValue));
    let owner = c.primaries("milk")[0];
    c.note("-- the first write takes the ownership and a ballot");
    c.store(owner, put("milk", "one litre"));
    c.note("-- the owner has its ballot, but reads first because no exchange has caught it up");
    c.store(owner, put("milk", "two litres"));
    c.note("-- one round confirms a get, and no disk needs to sync before the votes");
    c.call(owner, get("milk"));
    golden("linearizable_puts_and_get", &c);
}
