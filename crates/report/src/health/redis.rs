//! Health checks of the Redis frontend.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_protocol::{RedisRejection, span_text};

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// A note names at most so many kinds of rejections, the most frequent ones.
const NAMED_MAX: usize = 8;

/// Names the commands that the nodes have rejected in the last hour. This is a note and no warning,
/// because any client can cause it, and an update waits until there are no warnings.
pub(crate) fn rejections(nodes: &[NodeOverview]) -> Option<Warning> {
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let frontends = reported.filter_map(|reported| reported.traffic.redis.as_ref());
    let rejections: Vec<&RedisRejection> = frontends
        .flat_map(|frontend| &frontend.rejections)
        .collect();
    let ago_s = rejections.iter().map(|rejection| rejection.ago_s).min()?;
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for rejection in rejections {
        let kind = (&*rejection.command, &*rejection.outcome);
        let count = counts.entry(kind).or_default();
        *count = count.saturating_add(rejection.count);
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
    Some(Warning::new(
        WarningCode::RedisCommandsRejected,
        format!(
            "Redis commands rejected, most recently {} ago: {}. Client libraries may not report \
             these errors. See the node logs for details.",
            span_text(ago_s),
            named.join(", ")
        ),
    ))
}
