//! Corrupt bytes never make a decoder panic. If a decoder accepts them, encoding and decoding the
//! result again gives the same value.
//!
//! An input is a list of changes to a valid message, because random bytes would rarely pass the
//! first check. To run more cases, use `PROPTEST_CASES=100000000 cargo test --profile checked
//! --test protocol decoders -- --ignored`.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use quorate_causal::{Actor, Context, ContextKey, Dot, DotRange, DotSet, Record, Sibling};
use quorate_crdt::{CausalContext, Operation, Value};
use quorate_gossip::{Gossip, Identity, Input, Output};
use quorate_protocol::{
    AddressMessage, CertificateMessage, LayoutHistoryEntry, LiveLayouts, Message, Promise, Trace,
    decode_value,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

/// The number of inputs for each test, unless `PROPTEST_CASES` is set.
const CASES: u32 = 200_000;

/// A change of one byte of a message.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    Insert(usize, u8),
    Remove(usize),
    Replace(usize, u8),
}

impl Corruption {
    fn apply(self, bytes: &mut Vec<u8>) {
        let len = bytes.len();
        match self {
            Corruption::Insert(at, byte) => bytes.insert(at % (len + 1), byte),
            Corruption::Remove(at) if len > 0 => _ = bytes.remove(at % len),
            Corruption::Replace(at, byte) if len > 0 => bytes[at % len] = byte,
            Corruption::Remove(_) | Corruption::Replace(..) => {}
        }
    }
}

fn corruptions() -> impl Strategy<Value = Vec<Corruption>> {
    let corruption = prop_oneof![
        any::<(usize, u8)>().prop_map(|(at, byte)| Corruption::Insert(at, byte)),
        any::<usize>().prop_map(Corruption::Remove),
        any::<(usize, u8)>().prop_map(|(at, byte)| Corruption::Replace(at, byte)),
    ];
    prop::collection::vec(corruption, 1..8)
}

/// Checks each valid message, and then corrupt ones.
fn fuzz(messages: &[Vec<u8>], check: impl Fn(&[u8])) {
    for message in messages {
        check(message);
    }
    let default = ProptestConfig::default();
    let cases = match std::env::var_os("PROPTEST_CASES") {
        Some(_) => default.cases,
        None => CASES,
    };
    let mut runner = TestRunner::new(ProptestConfig {
        cases,
        failure_persistence: None,
        ..default
    });
    let inputs = (prop::sample::select(messages.to_vec()), corruptions());
    let result = runner.run(&inputs, |(mut bytes, corruptions)| {
        for corruption in corruptions {
            corruption.apply(&mut bytes);
        }
        check(&bytes);
        Ok(())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

/// If the bytes can be decoded, encoding and decoding the result again gives the same value.
fn same<T: PartialEq + Debug, E: Debug>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> Bytes,
) {
    if let Ok(read) = decode(bytes) {
        assert_eq!(decode(&encode(&read)).expect("it was just written"), read);
    }
}

/// One message of each kind, from the golden file.
fn messages_known() -> Vec<Vec<u8>> {
    let golden = include_str!("../golden/messages.txt");
    let lines = golden.lines().filter(|line| !line.starts_with('#'));
    let hex = lines.filter_map(|line| line.split_once(' '));
    let byte = |hex: &str, at: usize| u8::from_str_radix(&hex[at..at + 2], 16);
    let bytes = |hex: &str| {
        (0..hex.len())
            .step_by(2)
            .map(|at| byte(hex, at))
            .collect::<Result<Vec<u8>, _>>()
    };
    hex.map(|(_, hex)| bytes(hex).expect("hexadecimal digits"))
        .collect()
}

#[test]
#[ignore = "slow"]
fn messages() {
    fuzz(&messages_known(), |bytes| {
        same(bytes, Message::decode, Message::encode);
        let _ = AddressMessage::decode(bytes);
        let _ = CertificateMessage::decode(bytes);
        let _ = decode_value(&Bytes::copy_from_slice(bytes));
    });
}

fn range(actor: u128, after: u64, counter: u64) -> DotRange {
    let dot = Dot {
        actor: Actor(actor),
        counter,
    };
    DotRange { after, dot }
}

#[test]
#[ignore = "slow"]
fn records_and_clocks() {
    let sibling = |range, expires| Sibling {
        range,
        payload: Bytes::from_static(b"a value"),
        expiry: quorate_causal::Expiry::first(expires),
    };
    let live = vec![
        sibling(range(1, 3, 9), None),
        sibling(range(2, 0, 1), Some(1_700_000_000_000)),
    ];
    let mut removed = Context::new([range(1, 0, 3), range(7, 4, 5)]).removed();
    removed.join(&Context::new([range(9, 0, 200)]).removed());
    let record = Record::from_parts(live, removed.clone());
    let known = [
        record.encode().to_vec(),
        removed.encode().to_vec(),
        Record::new().encode().to_vec(),
    ];
    fuzz(&known, |bytes| {
        let read = |bytes: &[u8]| Record::decode(&Bytes::copy_from_slice(bytes));
        same(bytes, read, Record::encode);
        same(bytes, DotSet::decode, |dots| dots.encode());
    });
}

#[test]
#[ignore = "slow"]
fn contexts() {
    let key = ContextKey::new(&[7; 32]);
    let sealed = key.seal("b", b"k", b"a context");
    fuzz(&[sealed.to_vec()], |bytes| {
        // A changed context is rejected, because it was not sealed with the secret.
        assert_eq!(key.open("b", b"k", bytes).is_ok(), *bytes == *sealed);
    });
}

#[test]
#[ignore = "slow"]
fn crdts() {
    let elements: BTreeSet<String> = ["a".to_owned(), "b".to_owned()].into();
    let change = Operation::Change {
        add: vec!["a".to_owned()],
        remove: vec!["b".to_owned()],
    };
    let known = [
        Value::Counter(-12).encode().to_vec(),
        Value::Set(elements).encode().to_vec(),
        change.encode().to_vec(),
        Operation::Increment(5).encode().to_vec(),
    ];
    fuzz(&known, |bytes| {
        same(bytes, Value::decode, Value::encode);
        same(bytes, Operation::decode, Operation::encode);
        same(bytes, CausalContext::decode, CausalContext::encode);
    });
}

fn layout() -> Layout {
    let node = |id: u64| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: "eu".to_owned(),
        zone: format!("zone-{id}"),
        weight: 1,
        quic: format!("node-{id}:7400"),
        http: format!("node-{id}:8080"),
        machine: None,
    };
    let spec = LayoutSpec {
        partitions: 2,
        ..LayoutSpec::new(1, (1..4).map(node).collect())
    };
    Layout::first(ClusterId(1), spec).expect("a valid layout")
}

#[test]
#[ignore = "slow"]
fn layouts() {
    let known = LiveLayouts {
        current: layout(),
        changes: Vec::new(),
        throttle: Default::default(),
    };
    let json = serde_json::to_vec(&layout()).expect("a layout serialises");
    fuzz(&[known.encode().to_vec(), json], |bytes| {
        same(bytes, LiveLayouts::decode, LiveLayouts::encode);
        let _ = Promise::decode(bytes);
        let _ = LayoutHistoryEntry::decode(bytes);
        if let Ok(read) = serde_json::from_slice::<Layout>(bytes) {
            assert!(!read.nodes().is_empty());
        }
    });
}

/// A member receives corrupt copies of the packets that other members send in their first seconds.
#[test]
#[ignore = "slow"]
fn gossip() {
    let member = |id: u64| {
        let identity = Identity {
            node: NodeId(id),
            generation: 1,
            name: format!("node-{id}"),
            quic: format!("node-{id}:7400"),
            http: format!("node-{id}:8080"),
        };
        Gossip::new(identity, id)
    };
    let mut members = [member(1), member(2)];
    let mut packets = Vec::new();
    let mut waiting: Vec<(usize, Bytes)> = Vec::new();
    for tick in 0..40 {
        let now = Duration::from_millis(250 * tick);
        for (at, member) in members.iter_mut().enumerate() {
            let other = NodeId(2 - at as u64);
            let mut out = Vec::new();
            member.handle(now, Input::Contacts([other].into()), &mut out);
            for (to, packet) in std::mem::take(&mut waiting) {
                if to == at {
                    member.handle(now, Input::Packet(other, &packet), &mut out);
                } else {
                    waiting.push((to, packet));
                }
            }
            member.handle(now, Input::Wake, &mut out);
            for output in out {
                if let Output::Send(to, packet) = output {
                    packets.push(packet.to_vec());
                    waiting.push(((to.0 - 1) as usize, packet));
                }
            }
        }
    }
    fuzz(&packets, |bytes| {
        let mut out = Vec::new();
        let mut member = member(1);
        member.handle(
            Duration::ZERO,
            Input::Contacts([NodeId(2)].into()),
            &mut out,
        );
        member.handle(Duration::ZERO, Input::Packet(NodeId(2), bytes), &mut out);
        member.handle(Duration::from_secs(2), Input::Wake, &mut out);
    });
}

#[test]
#[ignore = "slow"]
fn traces() {
    let known = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".to_vec();
    fuzz(&[known], |bytes| {
        if let Some(read) = std::str::from_utf8(bytes)
            .ok()
            .and_then(|t| t.parse::<Trace>().ok())
        {
            assert_eq!(read.to_string().parse(), Ok(read));
        }
    });
}
