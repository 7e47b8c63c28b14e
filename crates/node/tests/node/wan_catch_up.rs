//! Regions catch up over links with latency: nodes exchange until their data is equal.

use crate::harness::*;

/// Two regions were disconnected, and one of them has written to every partition.
#[test]
#[ignore = "slow"]
fn regions_catch_up_despite_high_latency() {
    let mut d = WanCluster::new();
    let value = "v".repeat(1_000);
    let keys: Vec<String> = (0..512).map(|i| format!("key-{i}")).collect();
    for (i, key) in keys.iter().enumerate() {
        for at in 0..3 {
            let record = record_with(&[(foreign_dot(i as u64 + 1), &value)], &[]);
            d.c.store_record(at, key, &record);
        }
    }
    d.heal();
    let took = d.drive(600 * SECOND, FAR, |c| {
        let has = |at: usize, key: &String| c.nodes[at].inspect().stored(BUCKET, key).is_some();
        keys.iter().all(|key| (3..6).all(|at| has(at, key)))
    });
    // With a single exchange at a time, it took 48 s and transferred 10 times the size of the
    // values.
    assert!(took < 3 * SECOND, "{took:?}");
    let times = d.far_bytes as f64 / (keys.len() * value.len()) as f64;
    assert!(times < 1.5, "{times} times the bytes of the values");
}
