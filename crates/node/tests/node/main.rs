//! Tests of several nodes that exchange messages. The tests control the delivery of every message.
//!
//! `golden` compares the messages of typical requests with text files. `scenarios` contains named
//! situations. `interleavings` checks properties that hold in any order of events. Every other
//! module tests the mechanism that it is named after. `harness` has the vocabulary of all of them,
//! and no other module imports from its neighbours.

mod admission;
mod answers;
mod bad_items;
mod bucket_names;
mod buckets;
mod budgets;
mod clocks;
mod conditions;
mod corrupt_metadata;
mod corruption;
mod counts;
mod crdt;
mod crdt_expiry;
mod dead;
mod demand;
mod distance;
mod exchange;
mod exclusive;
mod expired_data;
mod expiry;
mod explain;
mod extensions;
mod fairness;
mod forwarding;
mod full_disks;
mod golden;
mod groups;
mod handover;
mod harness;
mod hash_tags;
mod health;
mod hints;
mod idle_peers;
mod interleavings;
mod lag;
mod layouts;
mod levels;
mod limits;
mod listing;
mod missed_layouts;
mod missing_values;
mod operations;
mod orders;
mod overwrite_costs;
mod overwrites;
mod ownership;
mod pages;
mod periods;
mod prefetch;
mod range_deletes;
mod reads;
mod redis;
mod refusals;
mod regions;
mod relay;
mod restore;
mod retirement;
mod rollback;
mod scale;
mod scenarios;
mod sessions;
mod slices;
mod slow_disks;
mod streams;
mod superseded;
mod tombstone_gc;
mod ttl;
mod ttl_hints;
mod without_primary;
