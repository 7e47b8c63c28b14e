//! The `Date` header, from which the Python client and the console take the cluster's time.
//!
//! hyper's own header lacks the node's clock correction. It also stands still after the system
//! clock is set back, until that clock reaches the same time again.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use axum::http::HeaderValue;

thread_local! {
    /// The last header, and its time in seconds since the Unix epoch.
    static LAST: RefCell<Option<(u64, HeaderValue)>> = const { RefCell::new(None) };
}

/// Returns the header for this time since the Unix epoch.
pub(crate) fn date_header(unix_time: Duration) -> HeaderValue {
    LAST.with_borrow_mut(|last| match last {
        Some((seconds, header)) if *seconds == unix_time.as_secs() => header.clone(),
        _ => {
            let text = httpdate::fmt_http_date(UNIX_EPOCH + unix_time);
            let header = HeaderValue::try_from(text).expect("a date is ASCII");
            *last = Some((unix_time.as_secs(), header.clone()));
            header
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_date_follows_a_clock_that_is_set_back() {
        let at = |seconds| date_header(Duration::from_secs(seconds));
        assert_eq!(at(1_200), "Thu, 01 Jan 1970 00:20:00 GMT");
        assert_eq!(at(1), "Thu, 01 Jan 1970 00:00:01 GMT");
    }
}
