//! Compares what each node stores with the writes that were acknowledged to clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_tests::Cluster;
use tokio::task::JoinSet;

use crate::http::Endpoint;
use crate::record::{Key, Value, WriteHistory};

/// The convergence timeout. A region that was down for a minute needs a few seconds.
const CONVERGED_MAX: Duration = Duration::from_secs(120);
/// The number of keys that the check reads concurrently. Each key is read from all nodes.
const KEYS_AT_ONCE: usize = 12;
/// The maximum number of violations in the error message. The first few suffice for a diagnosis.
const REPORTED_MAX: usize = 10;

/// The value of one key on each node, by node number. `None` if the node gave no response.
type NodeValues = BTreeMap<u16, Option<Value>>;

/// Reads a key from all nodes, each from its own replica.
async fn read_replicas(endpoints: Vec<Endpoint>, key: Key) -> (Key, NodeValues) {
    let mut values_by_node = NodeValues::new();
    for endpoint in endpoints {
        values_by_node.insert(endpoint.node, endpoint.read_local_value(&key).await);
    }
    (key, values_by_node)
}

/// The reasons why a key has not converged. Empty if all nodes store the same value and no
/// acknowledged write is missing.
fn violations(record: &WriteHistory, key: &Key, values_by_node: &NodeValues) -> Vec<String> {
    let mut found = Vec::new();
    for (node, value) in values_by_node {
        match value {
            None => found.push(format!(
                "{key}: failed to read the local replica on node-{node}"
            )),
            Some(value) => {
                let faults = record.violations(key, value).into_iter();
                found.extend(faults.map(|fault| format!("{key}: node-{node} {fault}")));
            }
        }
    }
    let mut values = values_by_node.values();
    let first = values.next();
    if found.is_empty() && values.any(|value| Some(value) != first) {
        found.push(format!("{key}: replicas differ: {values_by_node:?}"));
    }
    found
}

/// Reads keys from all nodes. Returns the keys that have not converged, with the reasons.
async fn unconverged_keys(
    record: &WriteHistory,
    cluster: &Cluster,
    keys: impl IntoIterator<Item = Key>,
) -> BTreeMap<Key, Vec<String>> {
    let mut keys = keys.into_iter();
    let mut reads = JoinSet::new();
    let mut pending = BTreeMap::new();
    loop {
        while reads.len() < KEYS_AT_ONCE
            && let Some(key) = keys.next()
        {
            let endpoints = key
                .regions()
                .iter()
                .flat_map(|region| region.nodes())
                .map(|node| Endpoint::new(cluster, node))
                .collect();
            reads.spawn(read_replicas(endpoints, key));
        }
        let Some(Ok((key, values))) = reads.join_next().await else {
            return pending;
        };
        let faults = violations(record, &key, &values);
        if !faults.is_empty() {
            pending.insert(key, faults);
        }
    }
}

/// Waits until every node stores all acknowledged writes and all nodes store the same values. No
/// write may be in progress. Calls `progress` with the converged and total key counts. Returns the
/// elapsed time.
///
/// # Errors
/// Lists the missing writes, if the nodes have not converged after [`CONVERGED_MAX`].
pub(crate) async fn wait_for_convergence(
    record: &WriteHistory,
    cluster: &Cluster,
    mut progress: impl FnMut(usize, usize),
) -> Result<Duration, String> {
    let began = Instant::now();
    let all = record.keys();
    let mut remaining = all.clone();
    loop {
        let found = unconverged_keys(record, cluster, remaining).await;
        progress(all.len() - found.len(), all.len());
        if found.is_empty() {
            return Ok(began.elapsed());
        }
        if began.elapsed() > CONVERGED_MAX {
            let faults: Vec<String> = found.into_values().flatten().collect();
            let mut listed = faults[..faults.len().min(REPORTED_MAX)].join("\n  ");
            if faults.len() > REPORTED_MAX {
                listed += &format!("\n  and {} more", faults.len() - REPORTED_MAX);
            }
            let waited = CONVERGED_MAX.as_secs();
            return Err(format!("not converged after {waited} s:\n  {listed}"));
        }
        remaining = found.into_keys().collect();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
