//! Models of the fencing tokens that write owners use at feature level 2 (R19).
//!
//! - [`safety`]: of two acknowledged exclusive writes, one has seen the other, although replicas
//!   grant and revoke their permissions at any time.
//! - [`handover`]: without failures, three claimants neither deadlock nor fail each other's writes.
//!
//! Assumptions:
//!
//! - The safety model has two writes, one key, one region and at most one layout change, which is
//!   not forced. It skips the states from which its claim can no longer fail.
//! - A grant, an exchange and a bootstrap each take one step. A restart loses no stored write.
//! - The claim does not cover responses that replicate nothing, such as a failed condition.
//! - In the handover model, the requests from one node to another stay in order, and so do the
//!   replies. Requests and replies may overtake each other. Nothing is retransmitted.
//! - With three replicas, the handover does not depend on repeating a recall for a better claim.

pub mod handover;
pub mod safety;
