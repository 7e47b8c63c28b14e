//! Compares the values of clusters by their exports.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value as Json;

use crate::cluster::Cluster;

/// The mean length of a Gregorian year.
const YEAR_SECONDS: u64 = 31_556_952;

/// Everything that a cluster has in the buckets of these lines, in a form that can be compared.
///
/// # Panics
/// If the export fails.
#[must_use]
pub fn exported(cluster: &Cluster, samples: &[Json]) -> Vec<Json> {
    let buckets = samples.iter().filter_map(|line| line["bucket"].as_str());
    let mut arguments = vec!["export"];
    arguments.extend(buckets.collect::<BTreeSet<_>>());
    let export = cluster.ok(&arguments);
    canonical(&export.stdout)
}

/// The lines of an export, with the siblings of each key sorted.
#[must_use]
pub fn canonical(export: &[u8]) -> Vec<Json> {
    let lines = export
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| {
            let mut line: Json = serde_json::from_slice(line).expect("a line of JSON");
            if let Some(siblings) = line.get_mut("siblings").and_then(Json::as_array_mut) {
                siblings.sort_by_key(ToString::to_string);
            }
            line
        });
    lines.collect()
}

/// Whether `now` has everything that `then` has. A later version may add members to objects.
#[must_use]
pub fn has_all(now: &Json, then: &Json) -> bool {
    match (now, then) {
        (Json::Object(now), Json::Object(then)) => then
            .iter()
            .all(|(name, value)| now.get(name).is_some_and(|now| has_all(now, value))),
        (Json::Array(now), Json::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| has_all(now, then))
        }
        _ => now == then,
    }
}

/// Removes the values that have expired, or expire this year or the next. No TTL exceeds ten years,
/// so the samples outlive their expiring values.
///
/// # Panics
/// If an expiry time does not begin with a year.
#[must_use]
pub fn unexpired(mut lines: Vec<Json>) -> Vec<Json> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let next_year = 1971 + now.expect("a time after 1970").as_secs() / YEAR_SECONDS;
    lines.retain(|line| {
        line["expires"]
            .as_str()
            .is_none_or(|time| time[..4].parse::<u64>().expect("a year") > next_year)
    });
    lines
}
