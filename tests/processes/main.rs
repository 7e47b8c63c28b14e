//! Tests that start real processes. Each module starts clusters of its own.
//!
//! They are one program, because most of them wait for their nodes most of the time. So tests of
//! different modules run at the same time. It is a test target of `quorate-cli`, so cargo always
//! builds the binary first.
//!
//! Plain `cargo test` runs a few tests per feature. Mark a test `#[ignore]` if it is slow, asserts
//! latency, or needs Linux or other programs: `scripts/test --long` then runs it. Also put it, or
//! its whole module, behind the feature `long-tests`, so that the fast tier does not compile it.

// Only the ignored tests use some of the helpers and imports.
#![cfg_attr(not(feature = "long-tests"), allow(dead_code, unused_imports))]

mod access;
mod audit;
#[cfg(feature = "long-tests")]
mod backup_copies;
mod backups;
#[cfg(feature = "long-tests")]
mod bench;
#[cfg(feature = "long-tests")]
mod blocked_log;
#[cfg(feature = "long-tests")]
mod bucket_updates;
mod ca_expiry;
#[cfg(feature = "long-tests")]
mod ca_rotation;
#[cfg(feature = "long-tests")]
mod catch_up;
mod certificate_files;
#[cfg(feature = "long-tests")]
mod certificates;
mod checklist;
mod chores;
mod client_limits;
mod closed_buckets;
mod command_guidance;
mod commands;
mod common;
mod compaction_guide;
mod containers;
#[cfg(feature = "long-tests")]
mod contention;
#[cfg(feature = "long-tests")]
mod corruption;
#[cfg(feature = "long-tests")]
mod counting;
mod crdt;
#[cfg(feature = "long-tests")]
mod damaged_files;
mod defaults;
mod dev;
#[cfg(feature = "long-tests")]
mod disaster;
#[cfg(feature = "long-tests")]
mod distance;
#[cfg(feature = "long-tests")]
mod environment;
#[cfg(feature = "long-tests")]
mod erasure;
#[cfg(feature = "long-tests")]
mod exclusive;
mod explicit_buckets;
mod faults;
#[cfg(feature = "long-tests")]
mod fewer_replicas;
mod followers;
#[cfg(feature = "long-tests")]
mod founding;
#[cfg(feature = "long-tests")]
mod fsync;
mod gateway;
mod gossip;
#[cfg(feature = "long-tests")]
mod grown;
#[cfg(feature = "long-tests")]
mod hanging_syncs;
#[cfg(feature = "long-tests")]
mod idle_peers;
mod input;
#[cfg(feature = "long-tests")]
mod isolated_status;
#[cfg(feature = "long-tests")]
mod latency;
#[cfg(feature = "long-tests")]
mod lifecycle;
mod linearizable;
mod locks;
#[cfg(feature = "long-tests")]
mod machine_access;
#[cfg(feature = "long-tests")]
mod machine_changes;
#[cfg(feature = "long-tests")]
mod machine_faults;
#[cfg(feature = "long-tests")]
mod machine_growth;
#[cfg(feature = "long-tests")]
mod machine_monitoring;
#[cfg(feature = "long-tests")]
mod machines;
mod membership;
#[cfg(feature = "long-tests")]
mod moves;
mod operations;
#[cfg(feature = "long-tests")]
mod outages;
#[cfg(feature = "long-tests")]
mod oversized_values;
#[cfg(feature = "long-tests")]
mod partitions;
mod policy;
#[cfg(feature = "long-tests")]
mod rebuild;
mod recovery_guide;
#[cfg(feature = "long-tests")]
mod redis;
mod redis_channels;
#[cfg(feature = "long-tests")]
mod redis_copies;
#[cfg(feature = "long-tests")]
mod redis_decisions;
mod redis_hash_tags;
mod redis_hostile;
mod redis_keys;
#[cfg(feature = "long-tests")]
mod redis_limits;
#[cfg(feature = "long-tests")]
mod redis_machines;
#[cfg(feature = "long-tests")]
mod redis_operators;
#[cfg(feature = "long-tests")]
mod redis_scripts;
mod redundancy;
#[cfg(feature = "long-tests")]
mod region_status;
mod regions;
#[cfg(feature = "long-tests")]
mod release_gate;
#[cfg(feature = "long-tests")]
mod releases;
#[cfg(feature = "long-tests")]
mod removed_nodes;
#[cfg(feature = "long-tests")]
mod reopening;
#[cfg(feature = "long-tests")]
mod repair;
#[cfg(feature = "long-tests")]
mod replication;
#[cfg(feature = "long-tests")]
mod restarts;
#[cfg(feature = "long-tests")]
mod retirement;
#[cfg(feature = "long-tests")]
mod reverts;
mod revocation;
#[cfg(feature = "long-tests")]
mod serial;
#[cfg(feature = "long-tests")]
mod shared_hosts;
#[cfg(feature = "long-tests")]
mod slow_node;
#[cfg(feature = "long-tests")]
mod slow_reads;
#[cfg(feature = "long-tests")]
mod small_disk;
#[cfg(feature = "long-tests")]
mod timeouts;
mod top;
mod transfer;
mod ttl;
#[cfg(feature = "long-tests")]
mod updates;
mod usage;
mod warning_metrics;
mod watches;
