//! Bucket tables converge in any merge order.

use quorate_protocol::{
    BucketEntry, BucketKind, Properties, PropertyChanges, PropertyUpdates, Quorum, RestorePhase,
    RestoreSource, RestoreState, SupersededGenerations, UpdateStamp,
};

/// Entries of one name after first writes, creations, updates, flushes and drops.
fn entries() -> Vec<BucketEntry> {
    let register = Some(BucketKind::MultiValue);
    let redis = Some(BucketKind::Redis);
    let mut entries = Vec::new();
    for (generation, version, kind, dropped_before) in [
        (0, 0, None, 0),
        (0, 1, None, 0),
        (0, 1, register, 0),
        (1, 0, None, 1),
        (1, 1, None, 1),
        (64, 0, redis, 0),
        (64, 1, redis, 0),
        (65, 0, redis, 65),
        (66, 0, None, 66),
        (2_000, 0, redis, 0),
        (3_000, 0, register, 1),
    ] {
        entries.extend([false, true].map(|is_explicit| BucketEntry {
            generation,
            version,
            properties: kind.map(|kind| Properties {
                kind,
                ..Properties::default()
            }),
            superseded: (dropped_before < generation).then(|| SupersededGenerations {
                dropped_before,
                used: Vec::new(),
            }),
            is_explicit,
            ..BucketEntry::implicit("redis-0")
        }));
    }
    let one = Some(Quorum::Count(1));
    let all = Some(Quorum::All);
    for (version, r, w) in [(2, one, None), (2, all, one), (3, None, all)] {
        entries.push(updated_entry(version, r, w));
    }
    entries.push(restored_entry(0, RestorePhase::Closed));
    entries.push(restored_entry(1, RestorePhase::Abandoned));
    entries.push(restored_entry(1, RestorePhase::Complete));
    entries.push(restored_entry(2, RestorePhase::Closed));
    entries
}

fn restored_entry(version: u64, phase: RestorePhase) -> BucketEntry {
    let source = RestoreSource {
        cluster: "43994492".to_owned(),
        started_ms: 1,
        bucket: "redis-0".to_owned(),
    };
    BucketEntry {
        generation: 2_500,
        version,
        properties: Some(Properties::default()),
        restore: Some(Box::new(RestoreState {
            phase,
            source,
            replaced_generation: 0,
        })),
        ..BucketEntry::implicit("redis-0")
    }
}

#[test]
fn a_later_version_does_not_close_an_open_generation() {
    let open = restored_entry(1, RestorePhase::Abandoned);
    assert!(
        !open
            .join(&restored_entry(2, RestorePhase::Closed))
            .is_closed()
    );
}

fn updated_entry(version: u64, r: Option<Quorum>, w: Option<Quorum>) -> BucketEntry {
    let changes = PropertyChanges {
        r,
        w,
        ..PropertyChanges::default()
    };
    let result = Properties {
        r,
        w,
        ..Properties::default()
    };
    BucketEntry {
        version,
        properties: Some(Properties::default()),
        updates: PropertyUpdates::new(
            UpdateStamp {
                generation: 0,
                version,
            },
            &changes,
            &result,
        ),
        ..BucketEntry::implicit("redis-0")
    }
}

#[test]
fn the_merge_is_commutative_associative_and_idempotent() {
    let entries = entries();
    for a in &entries {
        assert_eq!(a.join(a), *a);
        for b in &entries {
            let both = a.join(b);
            assert_eq!(both, b.join(a));
            assert_eq!(both.is_explicit, a.is_explicit || b.is_explicit);
            for c in &entries {
                assert_eq!(both.join(c), a.join(&b.join(c)), "{a:?}\n{b:?}\n{c:?}");
            }
        }
    }
}

#[test]
fn updates_merge_across_a_clear_in_any_order() {
    let all = Some(Quorum::All);
    let missed = updated_entry(2, all, None);
    let concurrent = updated_entry(3, None, all);
    let cleared = BucketEntry {
        generation: 1,
        version: 0,
        clears: 1,
        ..updated_entry(1, None, None)
    };
    let merged = cleared.join(&missed).join(&concurrent);
    assert_eq!(merged, missed.join(&concurrent).join(&cleared));
    let properties = merged.current_properties().unwrap();
    assert_eq!(
        (merged.generation, properties.r, properties.w),
        (1, all, all)
    );
}

/// The exception to associativity: the results differ until the nodes compare their tables.
#[test]
fn conflicting_creations_in_one_generation_converge() {
    let all = Some(Quorum::All);
    let first = updated_entry(1, all, None);
    let conflicting = BucketEntry {
        properties: Some(Properties {
            kind: BucketKind::Lww,
            ..Properties::default()
        }),
        ..updated_entry(2, Some(Quorum::Count(1)), None)
    };
    let last = updated_entry(3, None, all);
    let left = first.join(&conflicting).join(&last);
    let right = first.join(&conflicting.join(&last));
    assert_ne!(left, right);

    let converged = left.join(&right);
    assert_eq!(converged, first.join(&last));
    for entry in [first, conflicting, last, left, right] {
        assert_eq!(entry.join(&converged), converged);
    }
}
