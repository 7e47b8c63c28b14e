//! A small model of the rules for deletes (R2, R3, R12, R14 and R15). It has three replicas, one
//! key, at most four writes, and each fault at most once. The model checker tries every order of
//! steps.
//!
//! - [`replica`]: one replica: the merge function, the filter for old values, and the votes. It
//!   reduces a vnode's work on a record to bit sets.
//! - [`world`]: three replicas, the messages between them, and the faults.
//! - [`vote`] and [`read_repair`]: the outcome of a missing-value check, and read repair.
//! - [`explore`]: the steps that the model checker may take, and when two worlds are equal.
//! - [`invariants`]: the invariants of every reachable world.
//! - [`rules`]: the rules that can be left out. The checker must find a counter-example for each
//!   such mutant.
//! - [`run`]: runs the model checker and reports the result.
//! - [`consensus`]: a separate model of linearizable buckets (L3 to L14).
//! - [`fencing`]: separate models of the permission tokens of write owners (R19).
//! - [`layouts`]: separate models of how a layout is chosen and changed (R4, R12, A2, A9).
//! - [`ownership`]: a separate model of write ownership (R19).
//! - [`witnesses`]: a separate model of which nodes remember a node's commits (R2).
//!
//! # Assumptions of the model of deletes
//!
//! Writes need two of the three primaries. Clients use any coordinator, with current or old
//! contexts. Messages arrive in any order, late or never. The faults are a crash, a rollback, a
//! late copy of a write, the silent loss of a record, and an empty disk. A replica may also move to
//! another node up to twice.
//!
//! A replica notices when its disk was lost, and a restart ends everything that it was doing. The
//! model leaves out:
//!
//! - several keys, batches, Merkle trees and dot ranges,
//! - intervals of tombstones: a replica adds each dot to its clock, and not only the last one,
//! - fallbacks, CRDTs, last-writer-wins values and expiry,
//! - corruption that a replica notices, and time.
//!
//! These cases have not been explored completely: three puts and a fault, three writes and a read
//! repair, four writes with several puts and a fault, and three writes with interleaved exchanges,
//! checks and rounds. Of all pairs of faults, the tests explore only replacement with rollback or
//! loss.
//!
//! The model cannot justify two rules. It finds no failure if a purge keeps the self-contained
//! flag. And only the simulator, with two faults that destroy data, needs this one: if an intact
//! replica has never seen a dot and no replica has its tombstone, those that lack the value have
//! lost it.
//!
//! # Known failures
//!
//! After two faults that destroy data, a deleted value can return. A replica learns of several
//! deletes as one interval, and remembers only its last dot after the purge. It loses its record,
//! and another replica is rolled back to an earlier value. The first one then says that it never
//! saw this value.
//!
//! One loss and a late copy can destroy two values. A put replaces a value, and reaches only its
//! coordinator. The coordinator loses its record, and then receives a copy of its own put. It
//! rejects the new value, but stores the tombstone of the old one. Only a hint can be such a copy,
//! if a layout change has removed its target.

pub mod consensus;
pub mod explore;
pub mod fencing;
pub mod invariants;
pub mod layouts;
pub mod ownership;
pub mod read_repair;
pub mod replica;
pub mod rules;
pub mod run;
pub mod vote;
pub mod witnesses;
pub mod world;
