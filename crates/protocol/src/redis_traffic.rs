//! What a node reports about its Redis frontend.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::{NodeOverview, span_text};

/// A note names at most so many kinds of refusals, the most frequent ones.
const NAMED_MAX: usize = 8;

/// What Redis clients do at a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisTraffic {
    /// The number of open connections.
    pub connections: u64,
    /// The number of commands in the last seconds.
    pub commands: u64,
    /// How many of these commands were refused or timed out. Mistakes of clients do not count.
    pub refused: u64,
    /// The kinds of refusals that have occurred in the last hour: at most 20, the most frequent
    /// first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub refusals: Vec<RedisRefusal>,
}

/// The commands of one name that a node has refused for one reason.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisRefusal {
    /// Their name in lower case, or `unknown`.
    pub command: String,
    /// The reason: `unsupported`, `denied`, `over_limit` or `unavailable`.
    pub outcome: String,
    /// Their number since the node started.
    pub count: u64,
    /// Seconds since the last one.
    pub ago_s: u64,
}

/// Names the commands that the nodes have refused in the last hour. This is a note and no concern,
/// because any client can cause it, and an update waits until there are no concerns.
pub(crate) fn refusals(nodes: &[NodeOverview]) -> Option<String> {
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let frontends = reported.filter_map(|reported| reported.traffic.redis.as_ref());
    let refusals: Vec<&RedisRefusal> = frontends.flat_map(|frontend| &frontend.refusals).collect();
    let ago_s = refusals.iter().map(|refusal| refusal.ago_s).min()?;
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for refusal in refusals {
        let kind = (&*refusal.command, &*refusal.outcome);
        let count = counts.entry(kind).or_default();
        *count = count.saturating_add(refusal.count);
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let named = counts.iter().take(NAMED_MAX);
    let named = named.map(|((command, outcome), count)| {
        let (command, outcome) = (command.to_uppercase(), outcome.replace('_', " "));
        format!("{count} {command} ({outcome})")
    });
    let mut named: Vec<String> = named.collect();
    named.extend((counts.len() > NAMED_MAX).then(|| "and others".to_owned()));
    Some(format!(
        "Commands of Redis clients were refused, the last one {} ago: {}. Libraries often hide \
         this. The log of each node has the first error of each kind.",
        span_text(ago_s),
        named.join(", ")
    ))
}
