//! Tests that start real processes. Each module starts clusters of its own.
//!
//! They are one program, because most of them wait for their nodes most of the time. So tests of
//! different modules run at the same time. It is a test target of `quorate-cli`, so cargo always
//! builds the binary first.
//!
//! Plain `cargo test` runs a few tests per feature. Mark a test `#[ignore]` if it is slow, asserts
//! latency, or needs Linux or other programs: `scripts/test --long` then runs it.

mod access;
mod audit;
mod backups;
mod bench;
mod blocked_log;
mod bucket_updates;
mod ca_expiry;
mod ca_rotation;
mod certificate_files;
mod certificates;
mod checklist;
mod client_limits;
mod command_guidance;
mod commands;
mod common;
mod compaction_guide;
mod containers;
mod contention;
mod corruption;
mod counting;
mod crdt;
mod damaged_files;
mod dev;
mod disaster;
mod distance;
mod exclusive;
mod explicit_buckets;
mod faults;
mod fewer_replicas;
mod followers;
mod founding;
mod fsync;
mod gateway;
mod gossip;
mod grown;
mod hanging_syncs;
mod idle_peers;
mod isolated_status;
mod latency;
mod lifecycle;
mod linearizable;
mod locks;
mod machine_access;
mod machine_changes;
mod machine_growth;
mod machine_monitoring;
mod machines;
mod membership;
mod operations;
mod outages;
mod oversized_values;
mod partitions;
mod policy;
mod rebuild;
mod recovery_guide;
mod redis;
mod redis_channels;
mod redis_copies;
mod redis_hash_tags;
mod redis_hostile;
mod redis_keys;
mod redis_limits;
mod redis_machines;
mod redis_operators;
mod redis_scripts;
mod redundancy;
mod region_status;
mod regions;
mod release_gate;
mod releases;
mod removed_nodes;
mod reopening;
mod repair;
mod replication;
mod restarts;
mod retirement;
mod revocation;
mod serial;
mod shared_hosts;
mod slow_node;
mod slow_reads;
mod small_disk;
mod timeouts;
mod top;
mod transfer;
mod ttl;
mod updates;
mod warning_metrics;
mod watches;
