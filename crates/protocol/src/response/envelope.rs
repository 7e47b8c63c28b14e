//! The wire form of a [`Rejection`], which every version can decode.
//!
//! The rejection is encoded separately, inside an envelope. A receiver that cannot decode it, for
//! example because it has an unknown variant at any depth, gets [`Rejection::Unknown`]. So it still
//! knows that the request was not applied, and whether a retry may succeed.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec;
use crate::response::Rejection;

/// An encoded rejection, with the facts that a receiver needs if it cannot decode it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RejectionEnvelope {
    /// The encoded [`Rejection`].
    pub encoded: Bytes,
    /// The sender's result of [`Rejection::may_succeed_elsewhere`]. A receiver that cannot
    /// decode the rejection also reports it as transient if this is set.
    pub may_succeed_elsewhere: bool,
    /// The condition and its facts, without a hint. Senders set it only for rejections that the
    /// first release cannot decode.
    pub message: Option<String>,
}

impl fmt::Display for RejectionEnvelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(message) = &self.message {
            return f.write_str(message);
        }
        f.write_str("request rejected by a node of a later version")?;
        match codec::variant_name(&self.encoded) {
            Some(name) => write!(f, " ({name})"),
            None => Ok(()),
        }
    }
}

pub(crate) fn serialize<S: Serializer>(
    rejection: &Rejection,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    // Relay an unknown rejection unchanged, because the next receiver may know it.
    if let Rejection::Unknown(envelope) = rejection {
        return envelope.serialize(serializer);
    }
    let needs_message = matches!(rejection, Rejection::BucketClosed(_));
    let envelope = RejectionEnvelope {
        encoded: codec::to_bytes(rejection),
        may_succeed_elsewhere: rejection.may_succeed_elsewhere(),
        message: needs_message.then(|| rejection.to_string()),
    };
    envelope.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Rejection, D::Error> {
    let envelope = RejectionEnvelope::deserialize(deserializer)?;
    match codec::from_bytes(&envelope.encoded) {
        Ok(rejection) => Ok(rejection),
        Err(_) => Ok(Rejection::Unknown(Box::new(envelope))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{encode_body, kind};
    use crate::{ExplainResponse, Explanation, Message, ReplicaReply, RequestId, Response};

    /// The rejections of a later version. Its nested enums have only unknown variants.
    #[derive(Serialize)]
    enum FutureRejection {
        Frozen,
        QuotaExceeded { used: u64, buckets: Vec<String> },
        NotFound(FutureDetail),
        ChangeBlocked { blocker: FutureDetail, text: String },
        BucketMismatch(String, Option<FutureDetail>, String),
    }

    #[derive(Serialize)]
    enum FutureDetail {
        Queue,
        Index(String),
    }

    /// Stands for both `Response` and `ReplicaReply`.
    #[derive(Serialize)]
    enum FutureResponse {
        Rejected(RejectionEnvelope),
    }

    const REPLY_KIND: u8 = 31;

    fn frame(kind: u8, rejection: &FutureRejection, message: Option<&str>, retry: bool) -> Bytes {
        let response = FutureResponse::Rejected(RejectionEnvelope {
            encoded: codec::to_bytes(rejection),
            may_succeed_elsewhere: retry,
            message: message.map(str::to_owned),
        });
        encode_body(kind, 0, &(RequestId(7), response))
    }

    fn decode(frame: &[u8]) -> Rejection {
        match Message::decode(frame).unwrap() {
            Message::Response(RequestId(7), Response::Rejected(rejection))
            | Message::Reply(RequestId(7), ReplicaReply::Rejected(rejection)) => rejection,
            other => panic!("not a rejection: {other:?}"),
        }
    }

    #[test]
    fn future_rejections_are_decoded_and_relayed_unchanged() {
        let rejections = [
            FutureRejection::Frozen,
            FutureRejection::QuotaExceeded {
                used: 9,
                buckets: vec!["b".to_owned()],
            },
            FutureRejection::NotFound(FutureDetail::Index("i".to_owned())),
            FutureRejection::ChangeBlocked {
                blocker: FutureDetail::Queue,
                text: "blocked".to_owned(),
            },
            FutureRejection::BucketMismatch(
                "b".to_owned(),
                Some(FutureDetail::Queue),
                "Locks".to_owned(),
            ),
        ];
        for future in &rejections {
            for kind in [kind::RESPONSE, REPLY_KIND] {
                for retry in [false, true] {
                    let frame = frame(kind, future, Some("bucket is frozen"), retry);
                    let rejection = decode(&frame);
                    assert_eq!(
                        rejection.to_string(),
                        "bucket is frozen; the request was not applied"
                    );
                    assert_eq!(rejection.may_succeed_elsewhere(), retry);
                    assert_eq!(rejection.default_hint(), retry.then_some("retry later"));
                    assert_eq!(Message::decode(&frame).unwrap().encode(), frame);
                }
            }
        }
    }

    #[test]
    fn a_future_rejection_without_a_message_is_named() {
        let frame = frame(kind::RESPONSE, &FutureRejection::Frozen, None, false);
        assert_eq!(
            decode(&frame).to_string(),
            "request rejected by a node of a later version (Frozen); the request was not applied"
        );
    }

    #[test]
    fn a_future_rejection_can_be_explained() {
        let frame = frame(kind::RESPONSE, &FutureRejection::Frozen, None, true);
        let response = Response::Rejected(decode(&frame));
        let explained = ExplainResponse::new(&response, Explanation::default());
        assert_eq!(explained.response(), Ok(response));
        assert!(Response::Explained(explained).may_succeed_elsewhere());
    }

    #[test]
    fn the_envelope_tells_earlier_versions_whether_to_retry() {
        #[derive(Deserialize)]
        enum EarlierResponse {
            Rejected(RejectionEnvelope),
        }
        for (rejection, retry) in [
            (Rejection::Overloaded, true),
            (Rejection::Malformed(String::new()), false),
        ] {
            let bytes = codec::to_bytes(&Response::Rejected(rejection));
            let EarlierResponse::Rejected(envelope) = codec::from_bytes(&bytes).unwrap();
            assert_eq!(envelope.may_succeed_elsewhere, retry);
        }
    }
}
