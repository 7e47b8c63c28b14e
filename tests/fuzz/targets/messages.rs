//! Decodes what a node, gateway or client receives from a peer. The first byte of an input selects
//! the [`Layer`].
//!
//! - What decodes survives a round trip, and can be displayed, merged or applied.
//! - An undecodable frame fails only its own request, with a response that the peer can decode.
//! - Framing does not depend on how the stream is fragmented or compressed.

#![no_main]

use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use quorate_causal::{DotSet, Record};
use quorate_crdt::{Action, Operation, Reply, Value, VisibleValue};
use quorate_fuzz::{NOW_MS, SAMPLES, change, round_trip, write_seeds};
use quorate_gossip::{Gossip, Identity, Input, Output};
use quorate_protocol::{
    CertificateMessage, CertificateRequest, CertificateResponse, LayoutReply, LayoutRequest,
    Message, ReplicaReply, ReplicaRequest, Request, RequestId, Response, Revocations, decode_value,
    encode_value,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use quorate_transport::fuzzing::{read_batch, read_stream, write_batch, write_stream};

const GOLDEN: &str = include_str!("../../../crates/protocol/tests/golden/messages.txt");

#[derive(Clone, Copy)]
enum Layer {
    /// The shared stream of a connection: a preamble, and frames with their lengths.
    Stream,
    /// A compressed batch of frames.
    Batch,
    /// The body of one frame.
    Frame,
    /// A gossip datagram.
    Datagram,
    /// A record, which messages carry as opaque bytes.
    Record,
    /// The other opaque fields: operations, values, dot sets and Redis replies.
    Field,
    /// The JSON layout that nodes send to clients.
    Layout,
}

const LAYERS: [Layer; 7] = [
    Layer::Stream,
    Layer::Batch,
    Layer::Frame,
    Layer::Datagram,
    Layer::Record,
    Layer::Field,
    Layer::Layout,
];

fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    quorate_fuzz::mutate(data, size, size_max, seed)
});

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    let [selector, bytes @ ..] = input else {
        return;
    };
    let bytes = Bytes::copy_from_slice(bytes);
    match LAYERS[usize::from(*selector) % LAYERS.len()] {
        Layer::Stream => check_stream(&bytes),
        Layer::Batch => check_batch(&bytes),
        Layer::Frame => check_frame(&bytes),
        Layer::Datagram => check_datagram(&bytes),
        Layer::Record => check_record(&bytes),
        Layer::Field => check_field(&bytes),
        Layer::Layout => check_layout_json(&bytes),
    }
});

fn check_stream(bytes: &[u8]) {
    let whole = read_stream(bytes, usize::MAX);
    assert_eq!(read_stream(bytes, bytes.len() % 16 + 1), whole);
    if let Ok(frames) = whole {
        assert_eq!(read_stream(&write_stream(&frames), usize::MAX), Ok(frames));
    }
}

fn check_batch(bytes: &[u8]) {
    if let Ok(frames) = read_batch(bytes) {
        assert_eq!(read_batch(&write_batch(&frames)), Ok(frames));
    }
}

fn check_frame(frame: &Bytes) {
    if let Some(Ok(message)) = CertificateMessage::decode(frame) {
        let decoded = CertificateMessage::decode(&message.encode());
        assert_eq!(decoded.unwrap().unwrap(), message);
    }
    match Message::decode_request(frame) {
        Ok(Message::Request(id, ..)) => assert_eq!(Message::request_id(frame), Some(id)),
        Ok(Message::Abandon(_)) | Err(_) => {}
        Ok(message) => panic!("accepted from a client: {message:?}"),
    }
    match Message::decode(frame) {
        Ok(message) => {
            assert_eq!(Message::decode(&message.encode()).unwrap(), message);
            use_message(message);
        }
        Err(error) => {
            assert!(error.to_string().len() < 1_000);
            if let Some(failure) = Message::failure(frame, &error) {
                assert_eq!(Message::decode(&failure.encode()).unwrap(), failure);
            }
        }
    }
}

fn use_message(message: Message) {
    match message {
        Message::Request(_, _, Request::Revoke(revocations)) => use_revocations(&revocations),
        Message::Request(_, _, request) => {
            black_box((request.name(), request.target(), request.bytes()));
        }
        Message::Response(_, response) => use_response(response),
        Message::Replica(_, _, ReplicaRequest::Bucket(entry))
        | Message::Reply(_, ReplicaReply::Bucket(entry)) => {
            black_box((entry.id(), entry.join(&entry), entry.keyspace(3).ok()));
        }
        Message::Replica(_, _, ReplicaRequest::Layout(request)) => {
            if let LayoutRequest::Announce(layouts) = *request {
                layouts.all().for_each(use_layout);
            }
        }
        Message::Reply(_, ReplicaReply::Layout(reply)) => {
            if let LayoutReply::State(layouts) = *reply {
                layouts.all().for_each(use_layout);
            }
        }
        _ => {}
    }
}

fn use_response(response: Response) {
    match response {
        Response::InSession(nested) => {
            if let Ok((response, _)) = nested.open() {
                use_response(response);
            }
        }
        Response::Explained(nested) => {
            if let Ok((response, _)) = nested.open() {
                use_response(response);
            }
        }
        Response::Rejected(rejection) => {
            black_box((rejection.to_string(), rejection.default_hint()));
        }
        Response::QuorumTimeout(timeout) => {
            black_box((timeout.to_string(), timeout.cause()));
        }
        Response::Bucket(description) => {
            black_box(description.properties());
        }
        Response::Revocations(revocations) => use_revocations(&revocations),
        _ => {}
    }
}

fn use_revocations(revocations: &Revocations) {
    black_box(revocations.to_string());
    let mut merged = Revocations::default();
    merged.merge(revocations);
    assert!(revocations.without(&merged).is_empty());
}

fn check_layout_json(json: &[u8]) {
    if let Ok(layout) = serde_json::from_slice::<Layout>(json) {
        let json = serde_json::to_vec(&layout).unwrap();
        assert_eq!(serde_json::from_slice::<Layout>(&json).unwrap(), layout);
        use_layout(&layout);
    }
}

/// Routes a key, as a client or a coordinator does.
fn use_layout(layout: &Layout) {
    let partition = layout.partition_of("carts", b"ada");
    assert!(layout.contains(partition));
    for region in layout.regions() {
        for replica in layout.replicas_of(partition, region) {
            assert!(layout.node(replica).is_some());
        }
    }
    black_box((layout.load(), layout.digest()));
}

fn check_record(bytes: &Bytes) {
    // These read only a prefix, so they also see records that are invalid as a whole.
    let digest = Record::decode_digest(bytes, 0);
    let value_count = Record::decode_value_count(bytes);
    black_box(Record::decode_interval_count(bytes));
    black_box(Record::decode_expiry_times(bytes).ok());

    let Ok(record) = Record::decode(bytes) else {
        return;
    };
    assert_eq!(record.encode(), bytes, "a record has only one encoding");
    assert_eq!(digest, Ok(record.digest()));
    assert_eq!(value_count, record.live().len());
    black_box(quorate_crdt::compared_digest(&record));
    for sample in SAMPLES.iter() {
        let mut merged = sample.record.clone();
        merged.merge(&record);
        assert!(merged.merge(&record).is_none(), "merge is idempotent");
        let mut reversed = record.clone();
        reversed.merge(&sample.record);
        assert_eq!(merged, reversed, "merge is commutative");

        let rules = sample.kind.rules();
        black_box(rules.show(&record, NOW_MS).ok());
        black_box(rules.pruning_delta(&record, NOW_MS));
    }
}

fn check_field(bytes: &Bytes) {
    round_trip(bytes, |bytes| DotSet::decode(bytes), DotSet::encode);
    round_trip(bytes, decode_value, encode_value);
    // A reply may contain NaN, so compare the encodings.
    if let Ok(replies) = Reply::decode(bytes) {
        let encoded = Reply::encode(&replies);
        assert_eq!(Reply::encode(&Reply::decode(&encoded).unwrap()), encoded);
    }
    if let Some(value) = round_trip(bytes, |bytes| Value::decode(bytes), Value::encode) {
        black_box((value.to_json(), value.change_from(None).ok()));
    }
    let decode = |bytes: &Bytes| Operation::decode(bytes);
    if let Some(operation) = round_trip(bytes, decode, Operation::encode) {
        for sample in SAMPLES.iter() {
            sample.write(change(operation.clone()), None);
        }
    }
}

/// Returns one of two members that announce themselves to each other, and its first outputs.
fn start_member(id: u64) -> (Gossip, Vec<Output>) {
    let identity = Identity {
        node: NodeId(id),
        generation: 1,
        name: format!("node-{id}"),
        quic: format!("node-{id}:7400"),
        http: format!("node-{id}:8080"),
    };
    let mut member = Gossip::new(identity, id);
    let mut outputs = Vec::new();
    let contacts = Input::Contacts([NodeId(3 - id)].into());
    member.handle(Duration::ZERO, contacts, &mut outputs);
    (member, outputs)
}

fn check_datagram(packet: &[u8]) {
    let (mut member, mut outputs) = start_member(1);
    let input = Input::Packet(NodeId(2), packet);
    member.handle(Duration::ZERO, input, &mut outputs);
    member.handle(Duration::from_secs(2), Input::Wake, &mut outputs);
    black_box(member.members().count());
}

fn seeds() -> Vec<Vec<u8>> {
    let frames = sample_frames();
    let mut inputs = vec![
        (Layer::Stream, write_stream(&frames[..3])),
        (Layer::Batch, write_batch(&frames[..3])),
        (Layer::Batch, write_batch(&[Bytes::from_static(b"short")])),
        (Layer::Layout, sample_layout_json()),
    ];
    inputs.extend(frames.into_iter().map(|frame| (Layer::Frame, frame)));
    for packet in sample_datagrams() {
        inputs.push((Layer::Datagram, packet));
    }
    for sample in SAMPLES.iter() {
        inputs.push((Layer::Record, sample.record.encode()));
    }
    for field in sample_fields() {
        inputs.push((Layer::Field, field));
    }
    inputs
        .into_iter()
        .map(|(layer, bytes)| [&[layer as u8], &bytes[..]].concat())
        .collect()
}

fn sample_frames() -> Vec<Bytes> {
    let mut frames = Vec::new();
    for line in GOLDEN.lines().filter(|line| !line.starts_with('#')) {
        let (_name, hex) = line.split_once(' ').unwrap();
        let bytes = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        frames.push(bytes.collect());
    }
    let install = CertificateRequest::Install("certificate".to_owned());
    let prepared = CertificateResponse::Prepared("signing request".into());
    frames.push(CertificateMessage::Request(RequestId(7), install).encode());
    frames.push(CertificateMessage::Response(RequestId(7), prepared).encode());
    frames
}

/// Returns the packets that member 2 sends to member 1 in its first seconds.
fn sample_datagrams() -> Vec<Bytes> {
    let (mut first, mut from_first) = start_member(1);
    let (mut second, mut from_second) = start_member(2);
    let mut packets = Vec::new();
    for tick in 0..12 {
        let now = Duration::from_millis(250 * tick);
        first.handle(now, Input::Wake, &mut from_first);
        second.handle(now, Input::Wake, &mut from_second);
        for output in from_first.drain(..) {
            if let Output::Send(_, packet) = output {
                second.handle(now, Input::Packet(NodeId(1), &packet), &mut from_second);
            }
        }
        for output in from_second.drain(..) {
            if let Output::Send(_, packet) = output {
                first.handle(now, Input::Packet(NodeId(2), &packet), &mut from_first);
                packets.push(packet);
            }
        }
    }
    assert!(!packets.is_empty());
    packets
}

fn sample_fields() -> Vec<Bytes> {
    let replies = [Reply::Array(vec![Reply::Bulk("milk".into())])];
    let mut fields = vec![Reply::encode(&replies)];
    for sample in SAMPLES.iter() {
        fields.push(sample.record.tombstones().encode());
        for action in &sample.actions {
            if let Action::Change(batch) = action {
                fields.extend(batch.operations.iter().map(Operation::encode));
            }
        }
        let view = sample.kind.rules().show(&sample.record, NOW_MS).unwrap();
        match view.unwrap().content {
            VisibleValue::Whole(values) => fields.push(values[0].payload.clone()),
            VisibleValue::Crdt(value, _) => fields.push(value.encode()),
        }
    }
    fields
}

fn sample_layout_json() -> Bytes {
    let nodes = (1..=3).map(|id| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: "eu".to_owned(),
        zone: format!("zone-{id}"),
        weight: 1,
        quic: format!("node-{id}:7400"),
        http: format!("node-{id}:8080"),
        machine: None,
    });
    let spec = LayoutSpec {
        partitions: 4,
        ..LayoutSpec::new(1, nodes.collect())
    };
    let layout = Layout::first(ClusterId(1), spec).unwrap();
    serde_json::to_vec(&layout).unwrap().into()
}
