//! Profiles: which faults may happen in a simulation run, and how much work clients do.
//!
//! Most profiles keep exclusions beyond those of the fault model, so that their pinned seeds stay
//! valid. Only `lifecycle` has clusters of fewer than three nodes, and creates linearizable buckets
//! during faults. Only it combines dead nodes with lost disks, drops with rollbacks, and
//! linearizable buckets with other buckets.
//!
//! The capacity model of `overload` and `overload-faults` runs only with registers and a fixed
//! layout. The other profiles signal overload to some nodes, but shed no requests.

mod mutant;

use std::str::FromStr;

pub use self::mutant::Mutant;
use crate::focus::TargetScenario;

/// Which faults may happen in a simulation run, and how much work clients do. Each run draws its
/// own subset of the faults (swarm testing: Groce et al., 2012), because enabling every fault at
/// once masks failures that a single fault reveals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The name by which the profile is selected.
    pub name: &'static str,
    /// Whether faults happen at all.
    pub faults: bool,
    /// Whether disks lose data in every run. Otherwise they do in half of the runs.
    pub losses: bool,
    /// Whether operators change the layout.
    pub changes: bool,
    /// Whether layout changes also change keyspace replication. In single-region profiles, this
    /// applies only to some runs.
    pub alterations: bool,
    /// Whether the run has a single workload, in which clients in all regions race to create keys
    /// while the home region moves. No request may fail.
    pub home_moves: bool,
    /// Whether the run has a single workload, in which clients race with exclusive writes.
    pub exclusive: bool,
    /// Whether operators upgrade nodes to a version with a new feature level, and downgrade them.
    pub updates: bool,
    /// Whether operators perform rolling restarts.
    pub restarts: bool,
    /// Whether a region retires and returns, while buckets are created in it.
    pub retirements: bool,
    /// Whether nodes pause for less than half a second. They still count as healthy, so register
    /// clients use `local_quorum` and expect regular reads in each region.
    pub pauses: bool,
    /// Whether CPU, disk and link capacity are limited, and a client overloads the cluster.
    pub overload: bool,
    /// Whether all clients use linearizable buckets. Each run then draws its own regions,
    /// replication factor and nodes, and whether the layout changes.
    pub linearizable: bool,
    /// Whether one link is cut or a minority crashes, while linearizable clients must make
    /// progress.
    pub cuts: bool,
    /// Whether an operator moves all replicas of the linearizable buckets, and then declares their
    /// write owner dead.
    pub moves: bool,
    /// Whether one replica is degraded, and conditional puts must succeed within ten seconds.
    pub degraded: bool,
    /// Whether an operator grows, shrinks and repairs the cluster. Only enrolled nodes run, and
    /// each starts from layout 1.
    pub lifecycle: bool,
    /// Whether clients compete for a lock during a `lifecycle` run.
    pub lifecycle_locks: bool,
    /// Whether each run takes its cluster from another profile, and combines features that the
    /// other profiles test separately.
    pub mixed: bool,
    /// Whether the only workload is that of large collections.
    pub collections: bool,
    /// Whether the only workload updates a few hot counters.
    pub counters: bool,
    /// Whether register clients often drop their bucket, and use strict quorums.
    pub drops: bool,
    /// Whether nodes use the production limits instead of tight ones.
    pub default_limits: bool,
    /// The number of regions.
    pub regions: usize,
    /// The replication factor per region.
    pub copies: u8,
    /// The minimum and maximum number of nodes in the first layout.
    pub nodes: (usize, usize),
    /// The number of nodes outside of the first layout that may join.
    pub spares: usize,
    /// Whether all nodes share as few machines as there are replicas, or one more.
    pub large_machines: bool,
    /// The number of partitions.
    pub partitions: u16,
    /// The minimum and maximum number of client operations per run.
    pub operations: (u32, u32),
    /// A directed scenario that replaces the random faults and workloads.
    pub focus: Option<TargetScenario>,
    /// A deliberate defect, to check that the simulator finds it.
    pub mutant: Option<Mutant>,
}

impl Profile {
    /// All faults, and a few hundred operations. A run takes about a minute of virtual time.
    pub const SHORT: Profile = Profile {
        name: "short",
        faults: true,
        losses: false,
        changes: false,
        alterations: false,
        home_moves: false,
        exclusive: false,
        updates: false,
        restarts: false,
        retirements: false,
        pauses: false,
        overload: false,
        linearizable: false,
        cuts: false,
        moves: false,
        degraded: false,
        lifecycle: false,
        lifecycle_locks: false,
        mixed: false,
        collections: false,
        counters: false,
        drops: false,
        default_limits: false,
        regions: 1,
        copies: 3,
        nodes: (3, 5),
        spares: 0,
        large_machines: false,
        partitions: 8,
        operations: (60, 300),
        focus: None,
        mutant: None,
    };
    /// All faults, and a few thousand operations.
    pub const LONG: Profile = Profile {
        name: "long",
        operations: (1_000, 4_000),
        ..Profile::SHORT
    };
    /// All faults, and disks lose data in every run. This finds failures that are rare in the
    /// other profiles.
    pub const LOSSES: Profile = Profile {
        name: "losses",
        losses: true,
        ..Profile::SHORT
    };
    /// Point operations on sets, maps and Redis collections with tens of items, under all faults.
    /// The faults are frequent, and the runs are short. A strict read must reflect each
    /// acknowledged addition and removal, unless a disk has lost data.
    pub const COLLECTIONS: Profile = Profile {
        name: "collections",
        collections: true,
        nodes: (3, 4),
        partitions: 2,
        operations: (100, 200),
        ..Profile::SHORT
    };
    /// Like [`Profile::COLLECTIONS`], with layout changes.
    pub const COLLECTIONS_CHANGES: Profile = Profile {
        name: "collections-changes",
        changes: true,
        spares: 2,
        ..Profile::COLLECTIONS
    };
    /// Increments, retries and resets of a few counters and maps of counters, under all faults. A
    /// quarter of the runs have two regions.
    pub const COUNTERS: Profile = Profile {
        name: "counters",
        counters: true,
        partitions: 2,
        operations: (80, 160),
        ..Profile::SHORT
    };
    /// All faults, with frequent layout changes: joins, leaves, replacements and weight changes. In
    /// some runs, operators also raise and lower `n`.
    pub const CHANGES: Profile = Profile {
        name: "changes",
        changes: true,
        alterations: true,
        spares: 2,
        ..Profile::SHORT
    };
    /// All faults in two or three regions. Operators raise and lower `n`, add and remove regions,
    /// and move home regions, while nodes join and leave. Clients create buckets meanwhile, which
    /// must get the replication that they ask for. At rest, only replicas may have records.
    pub const ALTERATIONS: Profile = Profile {
        name: "alterations",
        regions: 2,
        copies: 2,
        nodes: (5, 6),
        partitions: 2,
        operations: (60, 140),
        ..Profile::CHANGES
    };
    /// Like [`Profile::ALTERATIONS`], without faults or membership changes. Conditional writes from
    /// all regions must have one winner, and no request may fail.
    pub const HOME_MOVES: Profile = Profile {
        name: "home-moves",
        faults: false,
        home_moves: true,
        spares: 0,
        ..Profile::ALTERATIONS
    };
    /// Races for names, last items, locks and numbers, with layout changes and frequent faults that
    /// destroy no data.
    pub const EXCLUSIVE: Profile = Profile {
        name: "exclusive",
        exclusive: true,
        partitions: 2,
        ..Profile::CHANGES
    };
    /// Like [`Profile::EXCLUSIVE`], in two regions whose home moves.
    pub const EXCLUSIVE_REGIONS: Profile = Profile {
        name: "exclusive-regions",
        exclusive: true,
        copies: 3,
        nodes: (6, 7),
        spares: 1,
        ..Profile::ALTERATIONS
    };
    /// Layout changes with latency, but no faults.
    pub const MOVES: Profile = Profile {
        name: "moves",
        faults: false,
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::MOVES`], with rolling restarts, so a key's first replica changes often.
    /// Every run has Redis clients, whose results must remain exact.
    pub const RESTARTS: Profile = Profile {
        name: "restarts",
        restarts: true,
        ..Profile::MOVES
    };
    /// Like [`Profile::CHANGES`], with rolling upgrades and downgrades. At the end, operators raise
    /// the cluster's feature level.
    pub const UPDATES: Profile = Profile {
        name: "updates",
        updates: true,
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::CHANGES`], with so many nodes that each monitors only some of its peers.
    pub const IDLE_PEERS: Profile = Profile {
        name: "idle-peers",
        nodes: (7, 10),
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::CHANGES`], on three or four machines that grow to up to five nodes each.
    pub const MACHINES: Profile = Profile {
        name: "machines",
        nodes: (3, 6),
        spares: 7,
        large_machines: true,
        partitions: 16,
        ..Profile::CHANGES
    };
    /// Like [`Profile::CHANGES`], but with a hundred nodes. A run takes a minute or two of real
    /// time.
    pub const CROWD: Profile = Profile {
        name: "crowd",
        nodes: (90, 90),
        spares: 10,
        partitions: 64,
        ..Profile::CHANGES.without_alterations()
    };
    /// All faults, in two distant regions that are sometimes partitioned. Some buckets are
    /// restricted to one region.
    pub const REGIONS: Profile = Profile {
        name: "regions",
        regions: 2,
        copies: 2,
        nodes: (4, 6),
        ..Profile::SHORT
    };
    /// Like [`Profile::REGIONS`], but the only work is a race: an operator retires a region, and a
    /// client creates a bucket that only this region stores.
    pub const RETIREMENTS: Profile = Profile {
        name: "retirements",
        changes: true,
        retirements: true,
        ..Profile::REGIONS
    };
    /// No faults, only latency. A failure here is independent of fault handling.
    pub const CALM: Profile = Profile {
        name: "calm",
        faults: false,
        ..Profile::SHORT
    };
    /// Two healthy regions, each with more nodes than replicas. Nodes often pause for less than
    /// half a second. Each region must keep all guarantees of a healthy cluster.
    pub const PAUSES: Profile = Profile {
        name: "pauses",
        pauses: true,
        regions: 2,
        nodes: (8, 9),
        operations: (300, 500),
        ..Profile::CALM
    };
    /// CPUs, disks and links are limited. A client sends five times the capacity of the cluster,
    /// and later one node stalls. 60 % of the capacity must be served within 200 ms, deferred work
    /// must get about 1 % of the time, and the cluster must recover by itself.
    pub const OVERLOAD: Profile = Profile {
        name: "overload",
        overload: true,
        nodes: (3, 3),
        ..Profile::CALM
    };
    /// Like [`Profile::OVERLOAD`], with all faults. The cluster must give full service nine seconds
    /// after the overload and the faults have ended.
    pub const OVERLOAD_FAULTS: Profile = Profile {
        name: "overload-faults",
        faults: true,
        nodes: (3, 4),
        ..Profile::OVERLOAD
    };
    /// Combines layout changes, alterations, regions, slow links, wiped disks and rolling upgrades
    /// with the workloads of [`Profile::SHORT`], or with linearizable buckets.
    pub const MIXED: Profile = Profile {
        name: "mixed",
        mixed: true,
        operations: (100, 200),
        ..Profile::CHANGES
    };
    /// Linearizable buckets under all faults that they must survive. A run has three or five
    /// replicas, in one or three regions. In some runs, operators alter the buckets' keyspace.
    pub const LINEARIZABLE: Profile = Profile {
        name: "linearizable",
        linearizable: true,
        partitions: 2,
        ..Profile::CHANGES
    };
    /// Linearizable buckets, while operators restart nodes and change the layout. No request may
    /// fail.
    pub const LINEARIZABLE_RESTARTS: Profile = Profile {
        name: "linearizable-restarts",
        faults: false,
        restarts: true,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// Linearizable buckets, while one link is cut or a minority is down. Each client must succeed
    /// within three seconds.
    pub const LINEARIZABLE_CUTS: Profile = Profile {
        name: "linearizable-cuts",
        faults: false,
        changes: false,
        cuts: true,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// Linearizable buckets, while one node has hanging syncs, a full disk, a slow or cut link, or
    /// a temporarily fast clock, or is a latency outlier. After ten seconds, conditional puts must
    /// succeed without waiting for a slow node. No value may expire early, and a dead holder's
    /// lease must end.
    pub const LINEARIZABLE_DEGRADED: Profile = Profile {
        name: "linearizable-degraded",
        faults: false,
        changes: false,
        degraded: true,
        spares: 0,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// Linearizable buckets, whose replicas all move at once. Then their owner is declared dead,
    /// but keeps running and still reaches one replica.
    pub const LINEARIZABLE_MOVES: Profile = Profile {
        name: "linearizable-moves",
        faults: false,
        moves: true,
        nodes: (3, 3),
        spares: 3,
        partitions: 1,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// A cluster of one to three nodes goes through joins, new regions, alterations, replacements,
    /// lost disks, drops and removals, with eventually consistent and linearizable buckets.
    pub const LIFECYCLE: Profile = Profile {
        name: "lifecycle",
        lifecycle: true,
        lifecycle_locks: true,
        regions: 3,
        copies: 3,
        nodes: (1, 3),
        operations: (250, 350),
        ..Profile::ALTERATIONS
    };

    /// Every profile that can be selected.
    pub const ALL: [Profile; 52] = [
        Profile::SHORT,
        Profile::LONG,
        Profile::LOSSES,
        Profile::COLLECTIONS,
        Profile::COLLECTIONS_CHANGES,
        Profile::COUNTERS,
        Profile::CHANGES,
        Profile::ALTERATIONS,
        Profile::HOME_MOVES,
        Profile::EXCLUSIVE,
        Profile::EXCLUSIVE_REGIONS,
        Profile::MOVES,
        Profile::RESTARTS,
        Profile::UPDATES,
        Profile::IDLE_PEERS,
        Profile::MACHINES,
        Profile::CROWD,
        Profile::REGIONS,
        Profile::RETIREMENTS,
        Profile::CALM,
        Profile::PAUSES,
        Profile::OVERLOAD,
        Profile::OVERLOAD_FAULTS,
        Profile::MIXED,
        Profile::LINEARIZABLE,
        Profile::LINEARIZABLE_RESTARTS,
        Profile::LINEARIZABLE_CUTS,
        Profile::LINEARIZABLE_DEGRADED,
        Profile::LINEARIZABLE_MOVES,
        Profile::LIFECYCLE,
        Profile::focused(TargetScenario::LostRecords),
        Profile::focused(TargetScenario::Rollbacks),
        Profile::focused(TargetScenario::Reverts),
        Profile::focused(TargetScenario::LateMerges),
        Profile::focused(TargetScenario::MissedExtensions),
        Profile::focused(TargetScenario::MissedOverwrites),
        Profile::focused(TargetScenario::StaleHints),
        Profile::focused(TargetScenario::Zombies),
        Profile::focused(TargetScenario::WrongRegion),
        Profile::focused(TargetScenario::WrongClock),
        Profile::focused(TargetScenario::UnconfirmedClock),
        Profile::focused(TargetScenario::BucketUpdates),
        Profile::focused(TargetScenario::BucketCuts),
        Profile::focused(TargetScenario::LatePuts),
        Profile::focused(TargetScenario::ClosedBuckets),
        Profile::focused(TargetScenario::ExpiredIds),
        Profile::focused(TargetScenario::Duplicates),
        Profile::focused(TargetScenario::MissedFirstTtls),
        Profile::focused(TargetScenario::Survivors),
        Profile::focused(TargetScenario::Erasure),
        Profile::focused(TargetScenario::Weekend),
        Profile::focused(TargetScenario::Successions),
    ];

    /// Returns the profile with the smallest cluster that can reach the target scenario.
    #[must_use]
    pub const fn focused(focus: TargetScenario) -> Profile {
        let small = Profile {
            nodes: (3, 3),
            partitions: 2,
            focus: Some(focus),
            ..Profile::SHORT
        };
        match focus {
            TargetScenario::LostRecords => Profile {
                name: "lost-records",
                losses: true,
                ..small
            },
            TargetScenario::MissedOverwrites => Profile {
                name: "missed-overwrites",
                ..small
            },
            TargetScenario::StaleHints => Profile {
                name: "stale-hints",
                nodes: (4, 4),
                ..small
            },
            TargetScenario::Zombies => Profile {
                name: "zombies",
                changes: true,
                spares: 4,
                ..small
            },
            TargetScenario::WrongRegion => Profile {
                name: "wrong-region",
                regions: 2,
                copies: 2,
                nodes: (4, 6),
                ..small
            },
            TargetScenario::WrongClock => Profile {
                name: "wrong-clock",
                nodes: (3, 5),
                ..small
            },
            TargetScenario::UnconfirmedClock => Profile {
                name: "unconfirmed-clock",
                ..small
            },
            TargetScenario::BucketUpdates => Profile {
                name: "bucket-updates",
                regions: 2,
                copies: 2,
                nodes: (4, 6),
                ..small
            },
            TargetScenario::BucketCuts => Profile {
                name: "bucket-cuts",
                nodes: (3, 8),
                ..small
            },
            TargetScenario::LatePuts => Profile {
                name: "late-puts",
                nodes: (4, 4),
                partitions: 1,
                ..small
            },
            TargetScenario::ClosedBuckets => Profile {
                name: "closed-buckets",
                nodes: (3, 6),
                ..small
            },
            TargetScenario::ExpiredIds => Profile {
                name: "expired-ids",
                counters: true,
                operations: (70, 90),
                ..small
            },
            TargetScenario::Duplicates => Profile {
                name: "duplicates",
                counters: true,
                ..small
            },
            TargetScenario::MissedFirstTtls => Profile {
                name: "missed-first-ttls",
                counters: true,
                ..small
            },
            TargetScenario::Survivors => Profile {
                name: "survivors",
                counters: true,
                regions: 2,
                copies: 2,
                nodes: (4, 6),
                ..small
            },
            TargetScenario::Erasure => Profile {
                name: "erasure",
                focus: Some(TargetScenario::Erasure),
                ..Profile::focused(TargetScenario::Survivors)
            },
            TargetScenario::Weekend => Profile {
                name: "weekend",
                counters: true,
                ..small
            },
            TargetScenario::Successions => Profile {
                name: "successions",
                counters: true,
                ..small
            },
            TargetScenario::Rollbacks => Profile {
                name: "rollbacks",
                ..small
            },
            TargetScenario::Reverts => Profile {
                name: "reverts",
                nodes: (3, 7),
                operations: (300, 400),
                ..small
            },
            TargetScenario::LateMerges => Profile {
                name: "late-merges",
                ..small
            },
            TargetScenario::MissedExtensions => Profile {
                name: "missed-extensions",
                ..small
            },
        }
    }

    /// Returns this profile with keyspace alterations disabled.
    #[must_use]
    pub const fn without_alterations(self) -> Profile {
        Profile {
            alterations: false,
            ..self
        }
    }

    /// Whether this is `alterations`, `home-moves` or `lifecycle`, whose runs have few clients and
    /// a short final phase.
    pub(crate) fn targets_alterations(&self) -> bool {
        self.alters_regions() && !self.mixed
    }

    /// Whether the only workload is collections or counters. Such runs are short, with frequent
    /// faults.
    pub(crate) fn has_only_crdts(&self) -> bool {
        self.collections || self.counters
    }

    /// Whether operators alter the regions of eventually consistent buckets.
    pub(crate) fn alters_regions(&self) -> bool {
        self.alterations && self.regions > 1 && !self.linearizable
    }

    /// Returns this profile with a deliberate defect.
    #[must_use]
    pub fn with(self, mutant: Mutant) -> Profile {
        Profile {
            mutant: Some(mutant),
            ..self
        }
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Profile::ALL
            .into_iter()
            .find(|profile| profile.name == name)
            .ok_or_else(|| {
                let names: Vec<&str> = Profile::ALL.iter().map(|p| p.name).collect();
                format!(
                    "there is no profile '{name}': choose one of {}",
                    names.join(", ")
                )
            })
    }
}
