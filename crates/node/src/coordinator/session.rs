//! Session guarantees (Terry et al., 1994): a client sends its causal history of the key with each
//! request, so that it never reads an older state.
//!
//! Each response in a session carries the updated history, authenticated like a context. Nodes keep
//! no session state. These guarantees hold for any `r` and `w`, and on any node:
//!
//! - *Read your writes* and *monotonic reads*: a read completes only when every value that the
//!   session has seen is in the result or was removed since (`read::state::session_guarantees`).
//!   The result contains no value that the session has seen removed, and no expiry time older than
//!   the session has seen.
//! - *Monotonic writes* and *writes follow reads*: a write without a context replaces the values
//!   that the session has seen. In an `lww` bucket, its timestamp is later than theirs.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{ContextError, Reader, put_varint};
use quorate_protocol::{Options, Rejection, Response, SessionResponse};
use quorate_ring::NodeId;

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::replica::session::{Session, invalid_session_rejection};

impl Coordinator {
    /// Decodes the session history of this key.
    ///
    /// # Errors
    /// If the session was tampered with, belongs to another key, or names an unknown later bucket
    /// generation. In the last case, this node also requests its peers' bucket tables.
    pub(crate) fn decode_session(
        &mut self,
        cx: &mut NodeContext,
        target: &KeyTarget,
        tokens: &[Bytes],
    ) -> Result<Session, Rejection> {
        let mut session = Session::default();
        for sealed in tokens {
            let mut reader = Reader::new(sealed);
            let generation = reader.varint().map_err(invalid_session_rejection)?;
            let sealed = &sealed[sealed.len() - reader.remaining()..];
            // Authenticate the token first, so that arbitrary bytes do not count as a generation.
            let generation = u32::try_from(generation)
                .map_err(|_| Rejection::BadContext(ContextError::Malformed.to_string()))?;
            let bucket = target.id.with_generation(generation);
            let body = cx
                .config
                .secret
                .open(bucket.0, target.key.as_bytes(), sealed)
                .map_err(token_rejection)?;
            match generation.cmp(&target.id.generation()) {
                // Ignore the history of an earlier bucket generation, whose values were all
                // removed.
                Ordering::Less => continue,
                Ordering::Equal => {}
                Ordering::Greater => {
                    let others: Vec<NodeId> = cx
                        .peers
                        .iter()
                        .filter(|(_, peer)| peer.up)
                        .map(|(node, _)| *node)
                        .collect();
                    for other in others {
                        cx.request_bucket_table(other);
                    }
                    return Err(Rejection::SessionNotSatisfied);
                }
            }
            session.join(Session::decode(body).map_err(invalid_session_rejection)?);
        }
        Ok(session)
    }

    /// Attaches the updated session history to a response, truncated if it exceeds the size limit
    /// in `options`.
    pub(crate) fn wrap_in_session(
        &self,
        cx: &NodeContext,
        target: &KeyTarget,
        options: &Options,
        session: &Session,
        response: &Response,
    ) -> Response {
        let encode_token = |session: &Session| {
            let secret = &cx.config.secret;
            let sealed = secret.seal(target.id.0, target.key.as_bytes(), &session.encode());
            let mut token = BytesMut::with_capacity(5 + sealed.len());
            put_varint(&mut token, target.id.generation().into());
            token.put_slice(&sealed);
            token.freeze()
        };
        let mut token = encode_token(session);
        if options
            .session_bytes_max
            .is_some_and(|max| token.len() > max as usize)
        {
            token = encode_token(&session.truncated());
        }
        Response::InSession(SessionResponse::new(response, token))
    }
}

/// The rejection of a session token that cannot be authenticated.
fn token_rejection(error: ContextError) -> Rejection {
    Rejection::BadContext(match error {
        ContextError::UnsupportedFormat(format) => {
            format!("invalid session token: unsupported format {format}; start a new session")
        }
        other => other.to_string(),
    })
}
