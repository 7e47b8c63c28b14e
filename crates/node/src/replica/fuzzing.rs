//! Checks of session histories, for the fuzz target `sessions` in `tests/fuzz`.

use std::hint::black_box;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_crdt::ValueSemantics;
use quorate_ring::NodeId;

use super::session::{Session, tracked_dots};

/// Returns encoded histories of clients that have read `record`.
#[must_use]
pub fn sample_sessions(
    rules: &'static dyn ValueSemantics,
    record: &Record,
    now_ms: u64,
) -> [Bytes; 3] {
    let plain = Session::default().read(rules, record, now_ms);
    let mut hinted = plain.after_converged_read(rules, record, now_ms);
    hinted.add_hint_holders([NodeId(2)]);
    [plain.encode(), hinted.encode(), hinted.truncated().encode()]
}

/// Decodes the body of a session token, and uses it as requests for a key with `record` do.
///
/// # Panics
/// If a resulting history does not survive a round trip.
pub fn check_session(
    body: &[u8],
    rules: &'static dyn ValueSemantics,
    record: &Record,
    now_ms: u64,
) {
    let Ok(decoded) = Session::decode(body) else {
        return;
    };
    // A coordinator merges the tokens of a request into an empty history.
    let mut session = Session::default();
    session.join(decoded);

    black_box(session.context(rules).map(|context| context.encode()));
    black_box(session.not_before_ms(now_ms));
    black_box(session.is_ambiguous_about(|| tracked_dots(record)));
    black_box(session.values_with_stale_expiry(record));

    let visible = session.without_removed(record);
    let after_read = session.read(rules, &visible, now_ms);
    let after_write = session.after_observing(rules, record);
    let mut concurrent = after_read.clone();
    concurrent.join(after_write.clone());
    for next in [session.truncated(), after_read, after_write, concurrent] {
        assert_eq!(Session::decode(&next.encode()), Ok(next));
    }
}
