//! Parses the JSON bodies of requests.

use bytes::Bytes;
use quorate_crdt::NAMED_MAX;
use quorate_crdt::json::names_too_many;

use crate::http::problem::{Problem, ProblemKind};

/// The largest body, in bytes, that is parsed on the thread that serves this node. Parsing it takes
/// up to a millisecond.
const INLINE_PARSE_BYTES_MAX: usize = 64 << 10;

/// Parses a body. A large one is parsed on another thread, because this thread serves the whole
/// node.
pub(crate) async fn parse<T: Send + 'static>(
    document: Bytes,
    parse: impl FnOnce(&[u8]) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let is_small = document.len() <= INLINE_PARSE_BYTES_MAX;
    let parse = move || match names_too_many(&document) {
        true => Err(too_many()),
        false => parse(&document),
    };
    if is_small {
        return parse();
    }
    tokio::task::spawn_blocking(parse)
        .await
        .unwrap_or_else(|error| {
            tracing::error!(%error, "the task that parses a body failed");
            Err(Problem::new(
                ProblemKind::Internal,
                "The body could not be parsed. This is a defect; nothing was changed.",
            ))
        })
}

fn too_many() -> Problem {
    Problem::malformed(format!(
        "The body names more than {NAMED_MAX} elements and fields: send several requests."
    ))
    .with("limit", NAMED_MAX)
}
