//! Draws from a seed which operations its clients do, and how often.

use quorate_crdt::KeyGrouping;
use quorate_protocol::Quorum;
use quorate_ring::Layout;
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use crate::clients::{BUCKET, GROUP_BY};
use crate::profile::Profile;

/// The mix of operations of a seed's clients.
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
    /// Chance that a put has no context although its client has one.
    pub(crate) blind_puts: f64,
    /// Chance that a write uses a random one of the contexts that the client remembers, instead of
    /// the latest.
    pub(crate) stale_contexts: f64,
    /// Chance that an operation is a listing of the whole bucket.
    pub(crate) lists: f64,
    /// Chance that the response to a put is to show the values of the key.
    pub(crate) bodies: f64,
    /// Chance that a write has a condition.
    pub(crate) conditions: f64,
    /// Chance that an operation asks for an explanation.
    pub(crate) explanations: f64,
    /// Chance that an operation sets its own quorum.
    pub(crate) odd_quorums: f64,
    /// Whether all other operations use `w` = 1 and `r` = `n` instead of majorities. Consistency is
    /// the same, but replicas differ more and for longer, so reads have more to merge.
    pub(crate) lopsided: bool,
    /// Whether all operations use `local_quorum`. The fields about other quorums do not apply then.
    pub(crate) is_local: bool,
    /// Whether the number of replicas changes. See [`OperationMix::quorum`].
    pub(crate) has_named_quorums: bool,
    /// Chance that an operation needs responses from some primaries (`pw` and `pr`).
    pub(crate) primaries: f64,
    /// Chance that an operation specifies whether fallbacks may take part, and chance that it then
    /// allows them.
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
    /// Chance that a put has the condition `Unchanged`. Its coordinator then rejects it if it knows
    /// of a value that the client has not seen.
    pub(crate) exclusive: f64,
    /// Chance that a put without a context asks to keep all values, by an empty context.
    pub(crate) keeps: f64,
    /// Whether clients make the bucket one with groups. All keys are then in one group.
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
        if profile.is_about_alterations() {
            // After drops and expiry times, a run would have to rest for minutes.
            (mix.drops, mix.ttls, mix.expires, mix.has_groups) = (0.0, 0.0, 0.0, false);
        }
        if profile.is_about_alterations() || profile.mixed {
            // Ten operations a second leave time for several changes of the layout.
            mix.think_us = mix.clients as u64 * 100_000;
        }
        if profile.drops {
            (mix.drops, mix.sloppiness) = (0.05, (1.0, 0.0));
            (mix.odd_quorums, mix.ttls, mix.expires) = (0.0, 0.0, 0.0);
        }
        if profile.lifecycle {
            // Sloppy writes prove little if several disks are lost.
            mix.sloppiness = (1.0, 0.3);
        }
        if mix.has_groups {
            mix.rename_keys(layout);
        }
        mix
    }

    /// The quorum that a client sends for a number of replicas in the history. If the number of
    /// replicas changes, the history counts as if there were three.
    pub(crate) fn quorum(&self, count: usize) -> Quorum {
        match count {
            2 if self.has_named_quorums => Quorum::Majority,
            3 if self.has_named_quorums => Quorum::All,
            _ => Quorum::Count(count as u8),
        }
    }

    /// Lets clients write and list groups so often that a listing meets several batches.
    pub(crate) fn meet_batches(&mut self) {
        (self.think_us, self.lists, self.batches) = (5_000, 0.3, 0.7);
    }

    /// Enables `local_quorum`, with enough clients that some progress while others wait for paused
    /// nodes.
    pub(crate) fn use_local_quorums(&mut self) {
        (self.is_local, self.clients, self.think_us) = (true, 16, 150_000);
    }

    /// Replaces the keys with keys of one group. Only keys in the same partition as their group are
    /// used, so that the simulator knows the replicas of a key whether or not the bucket has groups
    /// at the moment.
    fn rename_keys(&mut self, layout: &Layout) {
        let partition = |key: &str, grouping: KeyGrouping| {
            let (bucket, key) = grouping.placed_by(BUCKET, key);
            layout.partition_of(bucket, &key)
        };
        let grouped = |key: &str| partition(key, KeyGrouping::Separator(GROUP_BY.into()));
        let names = (0..).map(|number| format!("key{GROUP_BY}{number:04}"));
        let mut names = names.filter(|key| partition(key, KeyGrouping::None) == grouped(key));
        for key in &mut self.keys {
            *key = names.next().expect("there is no last number");
        }
    }

    pub(crate) fn pause_us(&self, rng: &mut ChaCha12Rng) -> u64 {
        rng.random_range(0..self.think_us * 2)
    }
}
