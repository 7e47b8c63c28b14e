//! The encoding of messages. The messages of all releases must stay as they are.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use quorate_protocol::*;

use crate::common;

const UPDATE: &str = "QUORATE_UPDATE_GOLDEN";

fn file() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/messages.txt")
}

/// The files with the messages of each release.
fn files_of_releases() -> Vec<PathBuf> {
    let releases = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases");
    let folders = fs::read_dir(releases).unwrap();
    let files = folders.map(|folder| folder.unwrap().path().join("messages.txt"));
    files.filter(|file| file.exists()).collect()
}

/// The first line of a file with messages of this format.
fn heading() -> String {
    format!("# Messages of format {FORMAT}: a name and the body of a frame in hexadecimal.\n")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn bytes(hex: &str) -> Bytes {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}

#[test]
fn the_encoding_of_messages_does_not_change() {
    let mut written = format!(
        "{}# Rewritten by `{UPDATE}=1 cargo test -p quorate-protocol golden`; \
         the messages are in tests/protocol/common.\n",
        heading()
    );
    for (name, message) in common::specimens() {
        writeln!(written, "{name} {}", hex(&message.encode())).unwrap();
    }
    if std::env::var_os(UPDATE).is_some() {
        fs::write(file(), &written).unwrap();
    }
    let golden = fs::read_to_string(file()).unwrap_or_default();
    for (line, (golden, written)) in golden.lines().zip(written.lines()).enumerate() {
        assert_eq!(
            golden,
            written,
            "line {} of {} differs from the bytes that this build writes; if the change is \
             intended: {UPDATE}=1 cargo test -p quorate-protocol golden",
            line + 1,
            file().display()
        );
    }
    assert_eq!(
        golden.lines().count(),
        written.lines().count(),
        "{} contains other messages than the test; if the change is intended: {UPDATE}=1 cargo \
         test -p quorate-protocol golden",
        file().display()
    );
    let lines = golden.lines().filter(|line| !line.starts_with('#'));
    for (line, (name, message)) in lines.zip(common::specimens()) {
        let (_, hex) = line.split_once(' ').unwrap();
        assert_eq!(Message::decode(&bytes(hex)).unwrap(), message, "{name}");
    }
}

/// The same structure, with one more field at its end.
fn with_new_field(bytes: &[u8]) -> Bytes {
    let mut longer = bytes.to_vec();
    assert!(
        (0x90..0x9f).contains(&longer[0]),
        "a structure of up to 14 fields"
    );
    longer[0] += 1;
    longer.extend_from_slice(b"\xa3new");
    longer.into()
}

#[test]
fn what_nodes_store_may_get_new_fields() {
    let layouts = LiveLayouts {
        current: common::layouts::layout(1),
        changes: Vec::new(),
        throttle: BootstrapThrottle::default(),
    };
    let bytes = layouts.encode();
    let longer = with_new_field(&bytes);
    assert_eq!(LiveLayouts::decode(&longer).unwrap(), layouts);
    // The layout is the first field. The two others take three bytes.
    let (layout, others) = bytes[1..].split_at(bytes.len() - 4);
    let longer = [&bytes[..1], &with_new_field(layout), others].concat();
    assert_eq!(LiveLayouts::decode(&longer).unwrap(), layouts);

    let superseded = SupersededGenerations {
        dropped_before: 0,
        used: vec![(0, None)],
    };
    let entry = BucketEntry {
        generation: 7,
        superseded: Some(superseded),
        restore: Some(Box::new(RestoreState {
            phase: RestorePhase::Closed,
            source: RestoreSource {
                cluster: "43994492".to_owned(),
                started_ms: 1,
                bucket: "cart".to_owned(),
            },
            replaced_generation: 0,
        })),
        ..BucketEntry::implicit("cart")
    };
    let longer = with_new_field(&entry.encode());
    assert_eq!(BucketEntry::decode(&longer).unwrap(), entry);
    let value = Value {
        data: Bytes::from_static(b"milk"),
        content_type: Some("text/plain".to_owned()),
        meta: Vec::new(),
    };
    let longer = with_new_field(&encode_value(&value));
    assert_eq!(decode_value(&longer).unwrap(), value);
}

/// Clients read layouts as JSON.
#[test]
fn a_layout_in_json_may_get_new_members() {
    let layout = common::layouts::layout(2);
    let json = serde_json::to_string(&layout).unwrap();
    let json = json
        .replace('{', "{\"new\": [1],")
        .replace("\"replica_lists\":{\"new\": [1],", "\"replica_lists\":{")
        .replace(
            "\"altered_keyspaces\":{\"new\": [1],",
            "\"altered_keyspaces\":{",
        );
    let read: quorate_ring::Layout = serde_json::from_str(&json).unwrap();
    assert_eq!(read, layout);
}

/// Messages of all releases, and of this build, are read and written again with the same bytes.
#[test]
fn messages_of_all_releases_are_understood() {
    let is_updating = std::env::var_os(UPDATE).is_some();
    let own = (!is_updating).then(file);
    for file in files_of_releases().into_iter().chain(own) {
        let text = fs::read_to_string(&file).unwrap();
        let file = file.display();
        assert!(text.starts_with(&heading()), "{file} has another format");
        assert!(text.lines().count() > 100, "{file} has too few messages");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, hex) = line.split_once(' ').unwrap();
            let frame = bytes(hex);
            let message = Message::decode(&frame).unwrap_or_else(|why| panic!("{name}: {why}"));
            assert_eq!(message.encode(), frame, "{name}");
        }
    }
}

/// The name of a value's variant.
trait Variant {
    fn variant(&self) -> &'static str;
}

macro_rules! variants {
    ($($type:ident: $($variant:ident)*;)*) => {
        const VARIANTS: &[&str] =
            &[$($(concat!(stringify!($type), "::", stringify!($variant)),)*)*];

        $(impl Variant for $type {
            fn variant(&self) -> &'static str {
                match self {
                    $($type::$variant { .. } => {
                        concat!(stringify!($type), "::", stringify!($variant))
                    })*
                }
            }
        })*
    };
}

// A new variant does not compile until it is here. Then `every_variant_has_a_specimen` fails until
// it has golden bytes.
variants! {
    Message: Request Response Replica Reply Abandon;
    Request: Write Get Describe List Bucket Buckets Status Repair Apply Layouts SetThrottle Notify
        Revocations Revoke Top Erase;
    Action: Put Delete Change Expire Lock;
    BucketAction: Show Create Update Set Drop Clear Restore AutoCreateDatabase Close
        SetRestorePhase;
    Response: Keys Described QuorumTimeout Rejected Listed Bucket Buckets Status Explained Repaired
        Applied Layouts Throttle InSession Notifications Appended FencedKeys Lock Revocations
        MergedBuckets Top Erasure;
    KeyResponse: Written Found Absent Replies;
    Rejection: Malformed BadContext TooLarge InvalidArgument TooManySiblings Unavailable Overloaded
        Draining DiskFailed LayoutMismatch Corrupt PermissionDenied SiblingsTooLarge Unknown
        ConditionFailed Conflict
        NotFound BucketChanged DiskFull HintsFull SessionNotSatisfied ReadFailed ClockSkew
        Recovering NoReplicas BucketMismatch ChangeBlocked NodeRemoved LimitExceeded BucketClosed;
    ReplicaRequest: Merge Read Scan Bucket Buckets Status Maintenance Layout Ownership Stopping
        Consensus Permission Recall;
    Phase: Prepare Accept;
    Vote: Promised Accepted Rejected LogTooLarge;
    LayoutRequest: Announce Prepare Accept Summary;
    MaintenanceRequest: CommitReport Root Parts Tombstones Reconcile DotStatuses ConfirmTombstones
        PurgeTombstones Repair Roots Stream Handshake;
    ReplicaReply: Merged Record Digest Scanned Bucket Buckets Status Incomplete NotForwarded
        MissingDependencies SameRecord
        Rejected
        Maintenance Layout Done Vote Granted Revoked;
    LayoutReply: State Promised Accepted Rejected Summary;
    MaintenanceReply: Known Root Roots Parts Tombstones Records DotStatuses TombstonesConfirmed
        TombstonesPurged Repaired Stream Handshake;
}

/// The variants of a message on all levels.
fn variants(message: &Message) -> Vec<&'static str> {
    let inner = match message {
        Message::Request(_, _, request) => match request {
            Request::Write(write) => {
                let actions = write.keys.iter().map(|key| key.action.variant());
                [request.variant()].into_iter().chain(actions).collect()
            }
            Request::Bucket(bucket) => vec![request.variant(), bucket.action.variant()],
            _ => vec![request.variant()],
        },
        Message::Response(_, response) => match response {
            Response::Rejected(why) => vec![response.variant(), why.variant()],
            Response::Keys(keys) => {
                let keys = keys.iter().map(Variant::variant);
                [response.variant()].into_iter().chain(keys).collect()
            }
            _ => vec![response.variant()],
        },
        Message::Replica(_, _, request) => match request {
            ReplicaRequest::Maintenance(asked) => vec![request.variant(), asked.variant()],
            ReplicaRequest::Consensus(asked) => vec![request.variant(), asked.phase.variant()],
            ReplicaRequest::Layout(asked) => vec![request.variant(), asked.variant()],
            _ => vec![request.variant()],
        },
        Message::Reply(_, reply) => match reply {
            ReplicaReply::Maintenance(response) => vec![reply.variant(), response.variant()],
            ReplicaReply::Vote(vote) => vec![reply.variant(), vote.variant()],
            ReplicaReply::Layout(response) => vec![reply.variant(), response.variant()],
            _ => vec![reply.variant()],
        },
        Message::Abandon(_) => Vec::new(),
    };
    [&[message.variant()], &inner[..]].concat()
}

#[test]
fn every_variant_has_a_specimen() {
    let mut missing: BTreeSet<&str> = VARIANTS.iter().copied().collect();
    for (_, message) in common::specimens() {
        for name in variants(&message) {
            missing.remove(name);
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn the_encoding_of_stored_values_does_not_change() {
    // Records on disk contain these bytes, so they must stay readable.
    let value = Value {
        data: Bytes::from_static(b"milk"),
        content_type: Some("text/plain".to_owned()),
        meta: vec![("colour".to_owned(), "white".to_owned())],
    };
    let golden = concat!(
        "93",                     // three fields
        "c4046d696c6b",           // 4 bytes: milk
        "aa746578742f706c61696e", // text/plain
        "91",
        "92", // one pair
        "a6636f6c6f7572",
        "a57768697465",
    );
    assert_eq!(hex(&encode_value(&value)), golden);
    assert_eq!(decode_value(&bytes(golden)).unwrap(), value);
    assert_eq!(hex(&encode_value(&Value::new(""))), "93c400c090");
}

#[test]
fn bucket_ids_do_not_change() {
    // The id is part of every key on disk: 96 bits of a blake3 hash of the name, and the generation
    // as 4 bytes, big-endian.
    assert_eq!(
        hex(&BucketId::new("cart", 0).0),
        "e9d685eddb318c6e69d5789a00000000"
    );
    assert_eq!(
        hex(&BucketId::new("cart", 1).0),
        "e9d685eddb318c6e69d5789a00000001"
    );
    assert_eq!(
        hex(&BucketId::new("", 0).0),
        "af1349b9f5f9a1a6a0404dea00000000"
    );
}
