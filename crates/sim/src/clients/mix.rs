//! The randomly drawn operation mix of the register clients.

use quorate_crdt::KeyGrouping;
use quorate_protocol::Quorum;
use quorate_ring::Layout;
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use crate::clients::{BUCKET, GROUP_BY};
use crate::profile::Profile;

/// The operations that the register clients perform in a run, and their probabilities.
#[derive(Clone, Debug, Default)]
pub(crate) struct OperationMix {
    pub(crate) clients: usize,
    pub(crate) keys: Vec<String>,
    pub(crate) operations: u32,
    /// The mean pause between two operations of a client, in microseconds.
    pub(crate) think_us: u64,
    /// Chance that an operation is a get.
    pub(crate) gets: f64,
    /// Chance that a write is a delete.
    pub(crate) deletes: f64,
    /// Chance that a delete has no context.
    pub(crate) blind_deletes: f64,
    /// Chance that a put is sent without a context although its client has read one.
    pub(crate) blind_puts: f64,
    /// Chance that a write uses a random earlier context instead of the latest one.
    pub(crate) stale_contexts: f64,
    /// Chance that an operation is a listing of the whole bucket.
    pub(crate) lists: f64,
    /// Chance that a put requests the key's values in its response.
    pub(crate) bodies: f64,
    /// Chance that a write has a condition.
    pub(crate) conditions: f64,
    /// Chance that an operation sets the `explain` option.
    pub(crate) explanations: f64,
    /// Chance that an operation uses randomly drawn read and write quorums.
    pub(crate) odd_quorums: f64,
    /// Whether operations without random quorums use `w` = 1 and `r` = `n` instead of majorities.
    /// The guarantees are the same, but replicas diverge further and for longer, so reads have more
    /// to merge.
    pub(crate) lopsided: bool,
    /// Whether all operations use `local_quorum`, which overrides the other quorum fields.
    pub(crate) is_local: bool,
    /// Whether clients use named quorums, because the replication factor changes. See
    /// [`OperationMix::quorum`].
    pub(crate) has_named_quorums: bool,
    /// Chance that an operation needs responses from some primaries (`pw` and `pr`).
    pub(crate) primaries: f64,
    /// Two probabilities: that an operation sets the `sloppy` option, and that it sets it to true.
    pub(crate) sloppiness: (f64, f64),
    /// Chance that an operation drops the bucket.
    pub(crate) drops: f64,
    /// Chance that a put's value has a TTL.
    pub(crate) ttls: f64,
    /// Chance that a get also changes the expiry time of the values.
    pub(crate) expires: f64,
    /// The fraction of the clients that use sessions.
    pub(crate) sessions: f64,
    /// Chance that a put without a condition stores several values at once.
    pub(crate) restores: f64,
    /// Chance that a put has the condition `Unchanged`, so that its coordinator rejects it on
    /// finding a value that the client has not seen.
    pub(crate) exclusive: f64,
    /// Chance that a put sends an empty context instead of none, to keep all existing values.
    pub(crate) keeps: f64,
    /// Whether clients set `group_by` on the bucket. All keys then belong to one group.
    pub(crate) has_groups: bool,
    /// In a bucket with groups, the chance that a put is a batch.
    pub(crate) batches: f64,
}

impl OperationMix {
    pub(crate) fn draw(
        profile: &Profile,
        seed: u64,
        layout: &Layout,
        rng: &mut ChaCha12Rng,
    ) -> Self {
        // These values come from a separate random stream.
        let mut separate = rng.clone();
        separate.set_stream(1);
        let sessions = [0.0, 0.0, 0.5, 1.0][separate.random_range(0..4)];
        let restores = [0.0, 0.0, 0.1, 0.5][separate.random_range(0..4)];
        let exclusive = [0.0, 0.0, 0.1, 0.5][separate.random_range(0..4)];
        let keeps = [0.0, 0.2, 0.8][separate.random_range(0..3)];
        let expires = [0.0, 0.1, 0.5][separate.random_range(0..3)];
        let keys = rng.random_range(1..=4);
        let mut mix = OperationMix {
            clients: rng.random_range(2..=6),
            keys: (0..keys).map(|i| format!("key-{i}")).collect(),
            operations: rng.random_range(profile.operations.0..=profile.operations.1),
            think_us: rng.random_range(1_000..300_000),
            gets: rng.random_range(0.2..0.6),
            deletes: [0.0, 0.1, 0.4][rng.random_range(0..3)],
            blind_deletes: [0.0, 0.2][rng.random_range(0..2)],
            blind_puts: [0.02, 0.2][rng.random_range(0..2)],
            stale_contexts: [0.0, 0.3][rng.random_range(0..2)],
            lists: [0.0, 0.05, 0.2][rng.random_range(0..3)],
            bodies: [0.0, 0.2][rng.random_range(0..2)],
            conditions: [0.0, 0.1, 0.5][rng.random_range(0..3)],
            explanations: [0.0, 0.2][rng.random_range(0..2)],
            odd_quorums: [0.0, 0.3][rng.random_range(0..2)],
            lopsided: rng.random_bool(0.3),
            primaries: [0.0, 0.0, 0.5][rng.random_range(0..3)],
            sloppiness: [(0.0, 0.0), (1.0, 0.0), (0.5, 0.5)][rng.random_range(0..3)],
            drops: [0.0, 0.0, 0.01, 0.05][rng.random_range(0..4)],
            ttls: [0.0, 0.1, 0.5][rng.random_range(0..3)],
            sessions,
            restores,
            exclusive,
            keeps,
            expires,
            is_local: false,
            has_named_quorums: profile.alterations,
            has_groups: seed % 3 == 1,
            batches: 0.2,
        };
        if profile.targets_alterations() {
            // Disable drops and TTLs, which would add minutes of settling time to the run.
            (mix.drops, mix.ttls, mix.expires, mix.has_groups) = (0.0, 0.0, 0.0, false);
        }
        if profile.targets_alterations() || profile.mixed {
            // Slow the clients to ten operations per second, to leave time for several layout
            // changes.
            mix.think_us = mix.clients as u64 * 100_000;
        }
        if profile.drops {
            (mix.drops, mix.sloppiness) = (0.05, (1.0, 0.0));
            (mix.odd_quorums, mix.ttls, mix.expires) = (0.0, 0.0, 0.0);
        }
        if profile.lifecycle {
            // If several disks are lost, few guarantees hold for sloppy writes, so use mostly
            // strict quorums.
            mix.sloppiness = (1.0, 0.3);
        }
        if mix.has_groups {
            mix.use_grouped_keys(layout);
        }
        mix
    }

    /// Converts a replica count in the history to the quorum that the client sends. If the
    /// replication factor changes, the history counts as if it were always three.
    pub(crate) fn quorum(&self, count: usize) -> Quorum {
        match count {
            2 if self.has_named_quorums => Quorum::Majority,
            3 if self.has_named_quorums => Quorum::All,
            _ => Quorum::Count(count as u8),
        }
    }

    /// Makes batches and listings so frequent that each listing overlaps several batches.
    pub(crate) fn use_frequent_batches(&mut self) {
        self.think_us = 5_000;
        self.lists = 0.3;
        self.batches = 0.7;
    }

    /// Enables `local_quorum`, with enough clients that some progress while others wait for paused
    /// nodes.
    pub(crate) fn use_local_quorums(&mut self) {
        self.is_local = true;
        self.clients = 16;
        self.think_us = 150_000;
    }

    /// Replaces the keys with keys of a single group. Each key hashes to the same partition as the
    /// group, so its replicas are the same whether or not the bucket currently has `group_by` set.
    fn use_grouped_keys(&mut self, layout: &Layout) {
        let partition = |key: &str, grouping: KeyGrouping| {
            let (bucket, key) = grouping.partition_key(BUCKET, key);
            layout.partition_of(bucket, &key)
        };
        let grouped = |key: &str| partition(key, KeyGrouping::Separator(GROUP_BY.into()));
        let mut names = (0..)
            .map(|number| format!("key{GROUP_BY}{number:04}"))
            .filter(|key| partition(key, KeyGrouping::None) == grouped(key));
        for key in &mut self.keys {
            *key = names.next().expect("there is no last number");
        }
    }

    pub(crate) fn pause_us(&self, rng: &mut ChaCha12Rng) -> u64 {
        rng.random_range(0..self.think_us * 2)
    }
}
