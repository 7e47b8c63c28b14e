//! Builders for the requests that simulated clients and operators send.

use quorate_protocol::{
    BucketAction, BucketKind, BucketRequest, Header, KeyWrite, Options, PropertyChanges, Quorum,
    Request, Write,
};
use rand::{Rng, RngExt};

use crate::clients::TIMEOUT_MS_MAX;

/// How long a client waits after its request's deadline before it gives up.
const CLIENT_SLACK_US: u64 = 500_000;

/// Builds a request that sets bucket properties, creating the bucket if necessary.
pub(crate) fn set_bucket(bucket: impl Into<String>, changes: PropertyChanges) -> Request {
    let bucket = bucket.into();
    let action = BucketAction::Set(changes);
    Request::Bucket(BucketRequest { bucket, action })
}

pub(crate) fn properties_with_kind(kind: BucketKind) -> PropertyChanges {
    PropertyChanges {
        kind: Some(kind),
        ..PropertyChanges::default()
    }
}

pub(crate) fn write_one(key: KeyWrite, options: Options) -> Request {
    let keys = vec![key];
    Request::Write(Write { keys, options })
}

/// Returns the options of a checker's read with the quorum `r`. A dropped bucket reads as empty.
pub(crate) fn read_options(r: Quorum) -> Options {
    Options {
        r: Some(r),
        allow_missing_bucket: true,
        ..Options::default()
    }
}

pub(crate) fn draw_timeout_ms(rng: &mut impl Rng) -> u32 {
    rng.random_range(200..TIMEOUT_MS_MAX)
}

/// Returns a request header with this timeout.
pub(crate) fn header_with_timeout(timeout_ms: u32) -> Header {
    Header {
        timeout_ms,
        ..Header::default()
    }
}

/// How long a client waits for the response to a request with this timeout.
pub(crate) fn client_timeout_us(timeout_ms: u32) -> u64 {
    u64::from(timeout_ms) * 1_000 + CLIENT_SLACK_US
}
