//! The encoding of rows. Until the first release, it may change only together with [`FORMAT`].
//!
//! A short scenario fills every column family, with values of every kind. It does not write the
//! rows of layout changes, bucket drops and repairs. The rows also depend on random numbers and on
//! the number of commits. So other changes of the node can change them.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use quorate_causal::Digest;
use quorate_crdt::Operation;
use quorate_node::Limits;
use quorate_protocol::{BucketAction, BucketKind, ExpirySpec, FORMAT, Response};
use quorate_storage::Family;

use crate::harness::*;

const UPDATE: &str = "QUORATE_UPDATE_GOLDEN";
/// The file has the hash of a longer value.
const SHOWN_BYTES_MAX: usize = 256;

fn path(relative: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(relative)
}

fn has_release() -> bool {
    let mut folders = fs::read_dir(path("../../tests/releases")).unwrap();
    folders.any(|folder| folder.unwrap().path().join("messages.txt").exists())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn scenario() -> Cluster {
    // A low threshold keeps the snapshot short enough to be shown in full.
    let limits = Limits {
        snapshot_items_min: 8,
        ..with_gc()
    };
    let mut c = Cluster::expiring_with(4, BucketKind::MultiValue, limits);
    let field = fields([("a_register", Operation::Assign("text".into()))]);
    for (kind, write) in [
        (BucketKind::Lww, put(KEY, "v")),
        (BucketKind::Counter, increment_with_id(1, "id", false)),
        (BucketKind::Set, elements(&["element"], &[])),
        (BucketKind::Map, change(&field)),
        (BucketKind::Redis, run(KEY, "HSET field v")),
    ] {
        let create = bucket(kind.name(), BucketAction::Create(with_kind(kind)));
        c.call_and_wait(0, create).bucket();
        c.run_for(2 * SECOND);
        let response = c.call_and_wait(0, write.in_bucket(kind.name()));
        assert!(
            matches!(response, Response::Keys(_)),
            "{kind}: {response:?}"
        );
    }
    c.store(
        0,
        with_expiry(put("expiring", "v"), ExpirySpec::Ms(ms(HOUR))),
    );

    // An overwrite leaves a self-contained record. The leaf of a large value has a header.
    for (key, value) in [("small", "v".to_owned()), ("large", "v".repeat(300))] {
        for _ in 0..2 {
            c.store(0, put(key, &value).with(w(3)));
        }
        assert!(c.record(c.primaries(key)[0], key).is_self_contained());
    }
    let at = c.primaries("large")[0];
    let row = c.row(at, Family::Trees, "large");
    let leaf = c.nodes[at].storage().get(Family::Trees, &row).unwrap();
    assert!(leaf.unwrap().len() > size_of::<Digest>());

    // The purge of a dot that no replica has seen leaves a residual tombstone.
    let unseen = record_with(&[], &[foreign_dot(1), foreign_dot(2)]);
    c.store_record_on(c.primaries("residual"), "residual", &unseen);
    c.run_for(30 * SECOND);

    // No time passes after this write, so its entry stays in the rows of the acceptors.
    let create = BucketAction::Create(linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, bucket("linearizable", create)).bucket();
    c.run_for(2 * SECOND);
    c.store(0, put(KEY, "v").in_bucket("linearizable"));
    assert_eq!(c.log_entries(), 3);

    // A large set has a run-length encoded snapshot, and a head with an addition and a removal.
    let initial: Vec<_> = "a b c d e f g h i j k l m n o p".split(' ').collect();
    for write in [elements(&initial, &[]), elements(&["new"], &["b"])] {
        let write = write.with_keys(|write| write.key = "collection".into());
        c.write(0, write.in_bucket(BucketKind::Set.name()));
    }

    // Writes without one of the primaries leave hints, and a row in the tombstone index.
    let [first, _, last] = c.primaries(KEY);
    c.store(first, put(KEY, "old").with(w(3)));
    c.disconnect(last);
    c.store(first, put(KEY, "new").with(w(3)));
    c.store(first, put(KEY, "sibling").with_empty_context().with(w(3)));

    // A planned stop stores the sums of the Merkle trees.
    c.stop_and_start(first);
    c
}

/// A line for each row of a family. Equal rows of several nodes have one line.
fn lines_of(c: &Cluster, family: Family) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for node in &c.nodes {
        for (key, value) in node.storage().scan(family, &[], None, usize::MAX).unwrap() {
            let value = if value.len() > SHOWN_BYTES_MAX {
                format!("blake3:{}", blake3::hash(&value))
            } else {
                hex(&value)
            };
            lines.insert(format!("{} {}={value}\n", family.name(), hex(&key)));
        }
    }
    lines
}

#[test]
fn the_encoding_of_rows_does_not_change() {
    let heading =
        format!("# Rows of format {FORMAT}: a family, a key and a value in hexadecimal.\n");
    let c = scenario();
    let mut written = heading.clone();
    for family in Family::ALL {
        let lines = lines_of(&c, family);
        assert!(!lines.is_empty(), "the scenario leaves {family:?} empty");
        written.extend(lines);
    }
    // A failure below does not need the log of the cluster.
    drop(c);
    let file = path("tests/golden/rows.txt");
    if std::env::var_os(UPDATE).is_some() {
        let before = fs::read_to_string(&file).unwrap_or_default();
        let is_raised = !before.starts_with(&heading);
        assert!(
            before == written || is_raised || has_release(),
            "the rows have changed: raise `FORMAT` first"
        );
        fs::write(&file, &written).unwrap();
    }
    let golden = fs::read_to_string(&file).unwrap_or_default();
    let how = format!("if the change is intended: {UPDATE}=1 cargo test -p quorate-node golden");
    for (line, (golden, written)) in golden.lines().zip(written.lines()).enumerate() {
        assert_eq!(golden, written, "line {} of rows.txt; {how}", line + 1);
    }
    let lines = (golden.lines().count(), written.lines().count());
    assert_eq!(lines.0, lines.1, "lines of rows.txt; {how}");
}
