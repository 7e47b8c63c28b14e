//! Superseded generations: schema versions of a bucket that lost a race. A first put creates a
//! bucket implicitly, and a concurrent creation with other properties replaces it.
//!
//! Replicas reject client reads and writes in such a generation. It may contain acknowledged
//! writes, though, so handoff, anti-entropy, repair and rebalancing treat it like any other bucket.
//!
//! To prevent the race, nodes would have to stop writes and agree on commit or abort. Instead, a
//! creation adds 1,024 to 9,215 to the generation, by a hash of its kind and placement. Concurrent
//! creations that agree share a generation, and otherwise the greater one supersedes the other.
//!
//! One in 8,192 pairs of different properties has the same hash. If these race, they share a bucket
//! id, and the records of the loser can be lost. The same holds if `FLUSHDB` races with a drop
//! through a node that has missed the creation. A longer hash would use up the generation's 32 bits
//! sooner: now a name can be created at least 460,000 times.

use std::collections::BTreeMap;

use quorate_protocol::{
    BucketEntry, BucketId, MissingResource, Properties, Rejection, RestorePhase, RestoreSource,
    RestoreState, SupersededGenerations,
};
use quorate_ring::KeyspaceId;

use super::{BucketCatalog, CatalogEntry, NAMED_MAX};
use crate::cluster::layouts::LayoutView;

/// The size of the range from which an explicit bucket creation picks its generation number by
/// hash. With a smaller range, different creations would collide more often. With a larger one, a
/// bucket name could be created fewer than 460,000 times.
const GENERATION_CHOICES: u32 = 8_192;
/// How much an automatic bucket creation increments the generation number. A concurrent drop
/// increments it by only 1 or 2.
const AUTOMATIC_STEP: u32 = 64;
/// The minimum generation increment of an explicit creation. It must win a merge with an automatic
/// creation, even one that was followed by hundreds of `FLUSHDB`s.
const EXPLICIT_STEP_MIN: u32 = 1_024;
/// The minimum generation increment of a restore. It must win a merge with a concurrent creation,
/// and must never share its generation, which clients can write to.
const RESTORE_STEP_MIN: u32 = EXPLICIT_STEP_MIN + GENERATION_CHOICES;

/// Returns an entry that creates a bucket in a new generation, superseding that of `current`.
///
/// For an explicit creation, the generation number depends on a hash of the kind and placement.
/// Concurrent creations thus share a generation if these match, and otherwise keep their records
/// apart. All automatic creations choose the same number. With a `source`, the generation is closed
/// for a restore, and the hash also covers the source.
pub(super) fn new_generation_entry(
    current: &BucketEntry,
    properties: Properties,
    keyspace: KeyspaceId,
    is_explicit: bool,
    source: Option<&RestoreSource>,
) -> Result<BucketEntry, Rejection> {
    let separator = properties.group_by.as_deref().unwrap_or_default();
    let kind = properties.kind.hash_label();
    let label = format!("{} {kind} {separator}", keyspace.0);
    let step = match source {
        Some(RestoreSource {
            cluster,
            started_ms,
            bucket,
        }) => RESTORE_STEP_MIN + choose_offset(&format!("{label} {cluster} {started_ms} {bucket}")),
        None if is_explicit => EXPLICIT_STEP_MIN + choose_offset(&label),
        None => AUTOMATIC_STEP,
    };
    let restore = source.map(|source| RestoreState {
        phase: RestorePhase::Closed,
        source: source.clone(),
        replaced_generation: current.generation,
    });
    let Some(generation) = current.generation.checked_add(step) else {
        return Err(Rejection::InvalidArgument(format!(
            "generation limit reached: bucket '{}' cannot be created again; use another name",
            current.name
        )));
    };
    Ok(current.join(&BucketEntry {
        generation,
        version: 0,
        properties: Some(properties),
        superseded: Some(SupersededGenerations {
            dropped_before: current.dropped_before(),
            used: Vec::new(),
        }),
        is_explicit,
        restore: restore.map(Box::new),
        ..BucketEntry::implicit(&current.name)
    }))
}

/// Hashes `label` to a number below [`GENERATION_CHOICES`].
fn choose_offset(label: &str) -> u32 {
    let [high, low, ..] = *blake3::hash(label.as_bytes()).as_bytes();
    u32::from(u16::from_be_bytes([high, low])) % GENERATION_CHOICES
}

/// Whether a proposed entry drops or clears its bucket.
pub(crate) fn is_drop(proposed: &BucketEntry) -> bool {
    // An entry that clears a bucket has properties like a creation, but supersedes no generation.
    proposed.version == 0 && (proposed.properties.is_none() || proposed.superseded.is_none())
}

impl BucketCatalog {
    /// Whether a proposal creates a bucket identical to the existing one. Instances of an
    /// application often do this concurrently, and all of them succeed.
    pub(crate) fn repeats_creation(&self, proposed: &BucketEntry) -> bool {
        let creates = proposed.version == 0 && !is_drop(proposed);
        let current = self.entry(&proposed.name);
        creates
            && current.generation == proposed.generation
            && current.current_properties() == proposed.properties
    }

    /// Returns all generations whose data is retained: the latest and the superseded ones.
    pub(super) fn retained_generations(&self) -> impl Iterator<Item = &CatalogEntry> {
        self.known.values().chain(self.superseded.values())
    }

    /// The latest generation of a bucket, or the superseded generation with this name.
    pub(super) fn generation_by_name(&self, name: &str) -> Option<&CatalogEntry> {
        match SupersededGenerations::parse_name(name) {
            None => self.known.get(name),
            Some((bucket, generation)) => self.superseded.get(&BucketId::new(bucket, generation)),
        }
    }

    /// Looks up a latest or superseded generation by its id.
    pub(super) fn generation_by_id(&self, id: BucketId) -> Option<&CatalogEntry> {
        match self.bucket_name(id) {
            Some(name) => self.known.get(name),
            None => self.superseded.get(&id),
        }
    }

    /// Replaces the superseded generations of a bucket by those of its new entry.
    pub(super) fn set_superseded_generations(
        &mut self,
        entry: &BucketEntry,
        layouts: &LayoutView,
    ) -> Result<(), String> {
        // Always keep the first generation after the last drop. It exists implicitly, so a client
        // may have written to it through another node without this node's knowledge.
        let first = entry
            .superseded
            .iter()
            .map(|all| (all.dropped_before, (0, None)));
        let used = entry
            .superseded_in_use()
            .iter()
            .cloned()
            .map(|(generation, properties)| (generation, (1, properties)));
        let mut kept = Vec::new();
        for (generation, (version, properties)) in first.chain(used).collect::<BTreeMap<_, _>>() {
            let earlier = BucketEntry {
                generation,
                version,
                is_explicit: properties.is_some(),
                properties,
                ..BucketEntry::implicit(&entry.name)
            };
            let mut known = self.build_catalog_entry(earlier, layouts)?;
            known.entry.name = SupersededGenerations::name(&entry.name, generation);
            kept.push((known.id, known));
        }
        let earlier = entry.id().with_generation(0)..entry.id();
        while let Some((&id, _)) = self.superseded.range(earlier.clone()).next() {
            self.superseded.remove(&id);
        }
        self.superseded.extend(kept);
        Ok(())
    }

    /// The names of the first few superseded generations that were in use.
    pub(crate) fn superseded_names(&self) -> Vec<String> {
        self.superseded
            .values()
            .map(|known| &known.entry)
            .filter(|entry| entry.is_in_use())
            .take(NAMED_MAX)
            .map(|entry| entry.name.clone())
            .collect()
    }

    /// Rejects the name of a superseded generation that this node does not have.
    pub(crate) fn check_superseded_exists(&self, name: &str) -> Result<(), Rejection> {
        if SupersededGenerations::parse_name(name).is_some()
            && self.generation_by_name(name).is_none()
        {
            return Err(Rejection::NotFound(MissingResource::Generation(
                name.to_owned(),
            )));
        }
        Ok(())
    }

    /// Returns an entry that drops a superseded generation without changing the current one.
    ///
    /// # Errors
    /// Fails if an earlier generation was in use, because the entry would drop that one too.
    pub(crate) fn build_superseded_drop_entry(
        &self,
        bucket: &str,
        generation: u32,
    ) -> Result<BucketEntry, Rejection> {
        let current = self.entry(bucket);
        if let Some((first, _)) = current.superseded_in_use().first()
            && *first < generation
        {
            let first = SupersededGenerations::name(bucket, *first);
            return Err(Rejection::Conflict(format!(
                "an older bucket generation exists; drop '{first}' first"
            )));
        }
        let dropped = BucketEntry {
            generation: generation + 1,
            ..BucketEntry::implicit(bucket)
        };
        Ok(BucketEntry {
            version: current.version + 1,
            ..current.join(&dropped)
        })
    }
}
