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
//! This is a model, not the code: it has no batches, Merkle trees or dot ranges.
//! `docs/decisions/0011-model-of-deletes.md` lists its assumptions.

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
