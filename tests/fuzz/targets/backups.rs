//! Replaces one part of an incremental backup, and then lists, verifies, reads and prunes it. The
//! first byte of an input selects the part: a stored file, or a plaintext that is compressed and
//! encrypted with the right key. `quorate_backup::fuzzing` has the checks.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use quorate_backup::fuzzing::{Part, SampleBackup};
use quorate_backup::{BackupPayload, StoredCrdt, StoredValue};
use quorate_crdt::VisibleValue;
use quorate_fuzz::{NOW_MS, SAMPLES, Sample, write_seeds};
use quorate_protocol::decode_value;
use serde_json::Value as Json;
use tokio::runtime::{Builder, Runtime};

const PARTS: [Part; 5] = [
    Part::ManifestFile,
    Part::DataFile,
    Part::Manifest,
    Part::KeyIndex,
    Part::Values,
];

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());
static BACKUP: LazyLock<SampleBackup> =
    LazyLock::new(|| SampleBackup::new(SAMPLES.iter().map(payload).collect()));

fn payload(sample: &Sample) -> BackupPayload {
    let view = sample.kind.rules().show(&sample.record, NOW_MS).unwrap();
    match view.unwrap().content {
        VisibleValue::Whole(siblings) => {
            let values = siblings.iter().map(|sibling| StoredValue {
                value: decode_value(&sibling.payload).unwrap(),
                expires_ms: sibling.expires_ms,
            });
            BackupPayload::Values(values.collect())
        }
        VisibleValue::Crdt(value, _) => BackupPayload::Crdt(StoredCrdt {
            value,
            expires_ms: None,
        }),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (selector, part) in (0..).zip(PARTS) {
        let bytes = BACKUP.original(part);
        assert!(RUNTIME.block_on(BACKUP.check(part, &bytes)), "{part:?}");
        seeds.push([&[selector], &bytes[..]].concat());
        if matches!(part, Part::Manifest | Part::KeyIndex) {
            // This target is too slow to find extreme sizes and offsets by chance.
            let document: Json = rmp_serde::from_slice(&bytes).unwrap();
            for pointer in number_pointers(&document, "") {
                let mut extreme = document.clone();
                *extreme.pointer_mut(&pointer).unwrap() = u64::MAX.into();
                seeds.push([vec![selector], rmp_serde::to_vec(&extreme).unwrap()].concat());
            }
        }
    }
    seeds
}

/// Returns the JSON pointers of all numbers in `value`, which is at `pointer`.
fn number_pointers(value: &Json, pointer: &str) -> Vec<String> {
    match value {
        Json::Number(_) => vec![pointer.to_owned()],
        Json::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(index, item)| number_pointers(item, &format!("{pointer}/{index}")))
            .collect(),
        Json::Object(fields) => fields
            .iter()
            .flat_map(|(name, field)| number_pointers(field, &format!("{pointer}/{name}")))
            .collect(),
        _ => Vec::new(),
    }
}

fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    quorate_fuzz::mutate(data, size, size_max, seed)
});

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    if let [selector, bytes @ ..] = input {
        let part = PARTS[usize::from(*selector) % PARTS.len()];
        RUNTIME.block_on(BACKUP.check(part, bytes));
    }
});
