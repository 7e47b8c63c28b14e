//! Metrics and overwrite reports for writes. They never affect how a write is handled.

use quorate_causal::Record;

use crate::api::{Event, Output, Overwrite, RequestLogConfig};
use crate::context::NodeContext;
use crate::coordinator::write::state::WriteState;
use crate::replica::WriteResult;

/// Reports a write that the local replica has applied, with one result per key.
pub(super) fn report_local_write(
    cx: &mut NodeContext,
    config: RequestLogConfig,
    write: &WriteState,
    results: &[WriteResult],
) {
    if write.is_conditional {
        cx.emit(Event::ConditionMet);
    }
    for (key, result) in write.keys.iter().zip(results) {
        if result.stored.is_empty() || !key.target.policy.values.has_siblings {
            continue;
        }
        if result.record.live().len() > 1 {
            cx.emit(Event::Siblings);
        }
        if config.overwrites {
            let delta = Record::decode(&result.delta).expect("it was just encoded");
            cx.output(Output::Overwrite(Overwrite {
                by: delta.live().to_vec(),
                replaced: result.overwritten.clone(),
            }));
        }
    }
}
