//! Messages for the tests of this crate: one of each form, and arbitrary ones.
//!
//! The strategies are boxed, because otherwise their values would be trees of enums on the stack,
//! and a test thread's stack is too small for them.

// Each test binary uses only some of these functions.
#![allow(dead_code)]

mod buckets;
mod client;
pub(crate) mod layouts;
mod maintenance;
mod replica;
mod specimens;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_protocol::*;

fn request_id() -> impl Strategy<Value = RequestId> {
    any::<u64>().prop_map(RequestId)
}

fn bytes() -> impl Strategy<Value = Bytes> {
    // Lengths around which MessagePack changes its encoding: 31/32 and 255/256. Another test covers
    // 65,535/65,536.
    let long = (254..258usize, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
    prop_oneof![8 => vec(any::<u8>(), 0..36), 1 => long].prop_map(Bytes::from)
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof![8 => ".{0,12}", 1 => "[a-z]{30,34}"]
}

fn header() -> BoxedStrategy<Header> {
    let trace =
        (any::<u128>(), any::<u64>(), any::<u8>()).prop_map(|(trace_id, span_id, flags)| Trace {
            trace_id,
            span_id,
            flags,
        });
    (
        any::<u64>(),
        any::<u32>(),
        any::<bool>(),
        option::of(trace),
        option::of(vec(bytes(), 0..3)),
        any::<bool>(),
        vec(text(), 0..3),
    )
        .prop_map(
            |(layout_version, timeout_ms, forwarded, trace, session, is_command, limited_to)| {
                Header {
                    layout_version,
                    timeout_ms,
                    forwarded,
                    trace,
                    session,
                    is_command,
                    limited_to,
                }
            },
        )
        .boxed()
}

pub(crate) fn quorum() -> impl Strategy<Value = Quorum> {
    prop_oneof![
        (0..=QUORUM_COUNT_MAX).prop_map(Quorum::Count),
        Just(Quorum::Majority),
        Just(Quorum::All),
        Just(Quorum::Local),
        Just(Quorum::Each),
    ]
}

fn options() -> BoxedStrategy<Options> {
    let quorum = || option::of(quorum());
    (
        quorum(),
        quorum(),
        quorum(),
        quorum(),
        quorum(),
        option::of(any::<bool>()),
        any::<bool>(),
        any::<bool>(),
        any::<(Option<bool>, Option<u32>, Option<u32>)>(),
    )
        .prop_map(
            |(r, w, pr, pw, dw, sloppy, return_body, explain, later)| Options {
                r,
                w,
                pr,
                pw,
                dw,
                sloppy,
                return_body,
                explain,
                before_write: later.0,
                turn: later.1,
                answer_bytes_max: later.2,
            },
        )
        .boxed()
}

pub(crate) fn value() -> BoxedStrategy<Value> {
    (bytes(), option::of(text()), vec((text(), text()), 0..3))
        .prop_map(|(data, content_type, meta)| Value {
            data,
            content_type,
            meta,
        })
        .boxed()
}

fn lifetime() -> BoxedStrategy<Lifetime> {
    prop_oneof![
        Just(Lifetime::Unlimited),
        any::<u64>().prop_map(Lifetime::Ms),
        any::<u64>().prop_map(Lifetime::MsIfNew),
        any::<u64>().prop_map(Lifetime::MsAtLeast),
        any::<u64>().prop_map(Lifetime::Until),
    ]
    .boxed()
}

fn kind() -> impl Strategy<Value = BucketKind> {
    proptest::sample::select(BucketKind::ALL.to_vec())
}

/// An arbitrary message.
pub(crate) fn message() -> BoxedStrategy<Message> {
    let request = (request_id(), header(), client::request());
    let answer = (request_id(), client::answer());
    let replica_request = (request_id(), header(), replica::request());
    let reply = (request_id(), replica::reply());
    prop_oneof![
        3 => request.prop_map(|(id, header, request)| Message::Request(id, header, request)),
        3 => answer.prop_map(|(id, answer)| Message::Answer(id, answer)),
        2 => replica_request
            .prop_map(|(id, header, request)| Message::Replica(id, header, request)),
        1 => reply.prop_map(|(id, reply)| Message::Reply(id, reply)),
        1 => vec(request_id(), 0..4).prop_map(Message::Abandon),
    ]
    .boxed()
}

/// A message of every kind and with every variant, each with a name. The golden file contains their
/// bytes.
pub(crate) fn specimens() -> Vec<(String, Message)> {
    specimens::all()
}
