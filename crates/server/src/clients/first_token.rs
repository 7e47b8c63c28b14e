//! Adds a new cluster's [first token](FirstToken) to its stored credentials.
//!
//! The configuration has the token's hash. Deriving the token from the cluster secret would need no
//! setting, but every removed node would know it.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_access::{ACCESS_KEY, AccessTable, FirstToken};
use quorate_protocol::{
    Action, CLUSTER_BUCKET, Header, KeyWrite, NewValue, Request, Response, Value, Write,
};

/// Stores a version of the access table that has only the first token, and returns it. Returns
/// `None` if the write was not acknowledged.
///
/// The version becomes a sibling of all others, so it undoes no concurrent change or revocation,
/// and several nodes may store one. The next change of the credentials merges the siblings.
pub(crate) async fn store(
    first: &FirstToken,
    send_request: &impl AsyncFn(Header, Request) -> Response,
) -> Option<AccessTable> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let table = first.to_table(now.unwrap_or_default().as_secs());
    let value = NewValue {
        value: Value::new(table.encode()),
        lifetime: None,
    };
    let mut write = Write::one(KeyWrite {
        context: Some(Bytes::new()),
        ..KeyWrite::new(CLUSTER_BUCKET, ACCESS_KEY, Action::Put(vec![value]))
    });
    // The credentials are read with a strict quorum, which would miss a write to fallbacks.
    write.options.sloppy = Some(false);
    let header = Header {
        is_admin: true,
        ..Header::default()
    };
    let response = send_request(header, Request::Write(write)).await;
    match response.into_key_response() {
        Ok(_) => Some(table),
        Err(failure) => {
            tracing::debug!(response = failure.name(), "failed to store the first token");
            None
        }
    }
}
