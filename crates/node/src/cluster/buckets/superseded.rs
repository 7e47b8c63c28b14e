//! Superseded generations: schema versions of a bucket that lost a race. A first put creates a
//! bucket implicitly, and a concurrent creation with other properties replaces it (decision 9).
//!
//! Replicas reject clients' reads and writes in such a generation. But it may contain acknowledged
//! writes, so handoff, anti-entropy, repair and rebalancing treat it like any other bucket.

use std::collections::BTreeMap;

use quorate_protocol::{
    BucketEntry, BucketId, MissingResource, Properties, Rejection, SupersededGenerations,
};
use quorate_ring::KeyspaceId;

use super::{BucketCatalog, CatalogEntry, NAMED_MAX};
use crate::cluster::layouts::LayoutView;

/// A creation chooses one of this number of generations. With fewer, two different creations would
/// share one more often. With more, a name could be created less than 460,000 times.
const CHOICES: u32 = 8_192;
/// The generation increment of an automatic creation. A concurrent drop adds 1 or 2.
const AUTOMATIC_STEP: u32 = 64;
/// The least that an explicit creation adds. So it wins a merge with an automatic creation, even
/// one that was followed by hundreds of `FLUSHDB`s.
const EXPLICIT_STEP_MIN: u32 = 1_024;

/// The entry that creates a bucket in a new generation, and supersedes the generation of `now`.
///
/// For an explicit creation, the new number depends on a hash of the kind and placement. So
/// concurrent creations share a generation if they agree on these, and otherwise keep their records
/// apart. All automatic creations agree.
pub(super) fn create(
    now: &BucketEntry,
    properties: Properties,
    keyspace: KeyspaceId,
    is_explicit: bool,
) -> Result<BucketEntry, Rejection> {
    let separator = properties.group_by.as_deref().unwrap_or_default();
    let kind = properties.kind.hash_label();
    let hash = blake3::hash(format!("{} {kind} {separator}", keyspace.0).as_bytes());
    let [high, low, ..] = *hash.as_bytes();
    let step = if is_explicit {
        EXPLICIT_STEP_MIN + u32::from(u16::from_be_bytes([high, low])) % CHOICES
    } else {
        AUTOMATIC_STEP
    };
    let Some(generation) = now.generation.checked_add(step) else {
        return Err(Rejection::InvalidArgument(format!(
            "generation limit reached: bucket '{}' cannot be created again; use another name",
            now.name
        )));
    };
    Ok(now.join(&BucketEntry {
        generation,
        version: 0,
        properties: Some(properties),
        superseded: Some(SupersededGenerations {
            dropped_before: now.dropped_before(),
            used: Vec::new(),
        }),
        is_explicit,
        ..BucketEntry::implicit(&now.name)
    }))
}

impl BucketCatalog {
    /// Whether a proposal creates the bucket exactly as this node has it. Many instances of a
    /// program do that at the same time, and all of them succeed.
    pub(crate) fn repeats_creation(&self, proposed: &BucketEntry) -> bool {
        // An entry that clears a bucket has properties too, but supersedes no generation.
        let creates =
            proposed.version == 0 && proposed.properties.is_some() && proposed.superseded.is_some();
        let now = self.entry(&proposed.name);
        creates
            && now.generation == proposed.generation
            && now.current_properties() == proposed.properties
    }

    /// All generations whose data nodes keep.
    pub(super) fn kept(&self) -> impl Iterator<Item = &CatalogEntry> {
        self.known.values().chain(self.superseded.values())
    }

    /// The latest generation of a bucket, or the superseded generation with this name.
    pub(super) fn by_name(&self, name: &str) -> Option<&CatalogEntry> {
        match SupersededGenerations::parse_name(name) {
            None => self.known.get(name),
            Some((bucket, generation)) => self.superseded.get(&BucketId::new(bucket, generation)),
        }
    }

    /// A generation whose data nodes keep.
    pub(super) fn by_id(&self, id: BucketId) -> Option<&CatalogEntry> {
        match self.name_of(id) {
            Some(name) => self.known.get(name),
            None => self.superseded.get(&id),
        }
    }

    /// Replaces the superseded generations of a bucket by those of its new entry.
    pub(super) fn set_superseded(
        &mut self,
        entry: &BucketEntry,
        layouts: &LayoutView,
    ) -> Result<(), String> {
        // The generation after the last drop needs no creation. So a client may have written to it
        // at a node from which this one has not heard yet.
        let first = entry
            .superseded
            .iter()
            .map(|all| (all.dropped_before, (0, None)));
        let used = entry.superseded_in_use().iter().cloned();
        let used = used.map(|(generation, properties)| (generation, (1, properties)));
        let mut kept = Vec::new();
        for (generation, (version, properties)) in BTreeMap::from_iter(first.chain(used)) {
            let earlier = BucketEntry {
                generation,
                version,
                is_explicit: properties.is_some(),
                properties,
                ..BucketEntry::implicit(&entry.name)
            };
            let mut known = self.with_policy(earlier, layouts)?;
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
        let entries = self.superseded.values().map(|known| &known.entry);
        let used = entries.filter(|entry| entry.is_in_use()).take(NAMED_MAX);
        used.map(|entry| entry.name.clone()).collect()
    }

    /// Rejects the name of a superseded generation that this node does not have.
    pub(crate) fn check_superseded(&self, name: &str) -> Result<(), Rejection> {
        if SupersededGenerations::parse_name(name).is_some() && self.by_name(name).is_none() {
            return Err(Rejection::NotFound(MissingResource::Generation(
                name.to_owned(),
            )));
        }
        Ok(())
    }

    /// The entry that drops a superseded generation, and leaves the bucket as it is.
    ///
    /// # Errors
    /// A rejection, if an earlier generation was in use, because the entry would drop that one too.
    pub(crate) fn without_superseded(
        &self,
        bucket: &str,
        generation: u32,
    ) -> Result<BucketEntry, Rejection> {
        let now = self.entry(bucket);
        if let Some((first, _)) = now.superseded_in_use().first()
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
            version: now.version + 1,
            ..now.join(&dropped)
        })
    }
}
