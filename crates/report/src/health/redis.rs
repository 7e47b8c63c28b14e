//! Health checks of the Redis frontend.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_protocol::{RedisRejection, format_seconds};

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// The maximum number of rejection kinds in a note. The most frequent ones are listed.
const NAMED_MAX: usize = 8;

/// Returns a note listing the commands rejected in the last hour. It is not a warning, because any
/// client can trigger it, and warnings hold up a rolling update.
pub(crate) fn rejection_note(nodes: &[NodeOverview]) -> Option<Warning> {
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
    let mut named: Vec<String> = counts
        .iter()
        .take(NAMED_MAX)
        .map(|((command, outcome), count)| {
            let command = command.to_uppercase();
            let outcome = outcome.replace('_', " ");
            format!("{count} {command} ({outcome})")
        })
        .collect();
    if counts.len() > NAMED_MAX {
        named.push("and others".to_owned());
    }
    Some(Warning::new(
        WarningCode::RedisCommandsRejected,
        format!(
            "Redis commands rejected, most recently {} ago: {}. Client libraries may not report \
             these errors. See the node logs for details.",
            format_seconds(ago_s),
            named.join(", ")
        ),
    ))
}
