//! Measures how long messages between nodes and clients take to encode and decode. Every message is
//! encoded and decoded once per hop.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use quorate_protocol::{
    Action, BucketId, Get, Header, KeyContent, KeyResponse, KeyWrite, LiveValue, MergeRequest,
    Message, Options, ReadRequest, ReplicaReply, ReplicaRequest, Request, RequestId, Value,
    VnodeId, Write, decode_value, encode_value,
};
use quorate_ring::{KeyspaceId, Partition};

/// The value size that the design's figures assume.
const VALUE_BYTES: usize = 1024;
/// The size of a context with one dot.
const CONTEXT_BYTES: usize = 60;

fn messages() -> Vec<(&'static str, Message)> {
    let id = RequestId(123_456);
    let header = Header {
        layout_version: 3,
        timeout_ms: 4_987,
        ..Header::default()
    };
    let bucket = "carts".to_owned();
    let key = "a key of usual length".to_owned();
    let value = Value::new(vec![b'x'; VALUE_BYTES]);
    let context = Bytes::from(vec![7; CONTEXT_BYTES]);
    let vnode = VnodeId {
        partition: Partition(77),
        keyspace: KeyspaceId(9_876_543_210),
    };
    let put = Write::one(KeyWrite {
        context: Some(context.clone()),
        ..KeyWrite::new(&bucket, &key, Action::put(value.clone()))
    });
    let get = Get::new(bucket, key.clone(), Options::default());
    let record = vec![b'r'; VALUE_BYTES + 100].into();
    let merge = MergeRequest::new(vnode, BucketId::new("carts", 0), key.clone().into(), record);
    let read = ReadRequest {
        vnode,
        bucket: BucketId::new("carts", 0),
        key: key.into(),
        digest_only: true,
        strict: false,
        hinted: false,
        known_dots: Bytes::new(),
        checksum: None,
    };
    let found = KeyResponse::Found(KeyContent::Values {
        siblings: vec![LiveValue {
            value,
            dot: "0123456789abcdef0123456789abcdef:42".to_owned(),
            expires_ms: None,
        }],
        context: context.clone(),
    });
    let written = KeyResponse::Written { context };
    let replica = |request| Message::Replica(id, header.clone(), request);
    vec![
        (
            "put",
            Message::Request(id, header.clone(), Request::Write(put)),
        ),
        (
            "get",
            Message::Request(id, header.clone(), Request::Get(get)),
        ),
        ("written", Message::Response(id, written.into())),
        ("found", Message::Response(id, found.into())),
        ("merge", replica(ReplicaRequest::Merge(merge))),
        (
            "merged",
            Message::Reply(id, ReplicaReply::Merged { synced: true }),
        ),
        ("digest-read", replica(ReplicaRequest::Read(read))),
        ("digest", Message::Reply(id, ReplicaReply::Digest([3; 16]))),
    ]
}

fn codec(c: &mut Criterion) {
    for (name, message) in messages() {
        let encoded = message.encode();
        let mut group = c.benchmark_group(format!("codec/{name}"));
        group.throughput(Throughput::Bytes(encoded.len() as u64));
        group.bench_function("encode", |b| b.iter(|| black_box(&message).encode()));
        group.bench_function("decode", |b| {
            b.iter(|| Message::decode(black_box(&encoded)).expect("sound"))
        });
        group.finish();
    }
}

fn stored_values(c: &mut Criterion) {
    let value = Value::new(vec![b'x'; VALUE_BYTES]);
    let encoded = encode_value(&value);
    let mut group = c.benchmark_group("stored-value");
    group.throughput(Throughput::Bytes(encoded.len() as u64));
    group.bench_function("encode", |b| b.iter(|| encode_value(black_box(&value))));
    group.bench_function("decode", |b| {
        b.iter(|| decode_value(black_box(&encoded)).expect("sound"))
    });
    group.finish();
}

criterion_group!(benches, codec, stored_values);
criterion_main!(benches);
