//! Models of the fencing tokens that write owners use at feature level 2 (R19).
//!
//! - [`safety`]: of two acknowledged exclusive writes, one has seen the other, although replicas
//!   grant and revoke their permissions at any time.
//! - [`handover`]: without failures, three claimants neither deadlock nor fail each other's writes.
//!
//! `docs/design/models.md` lists the results and the simplifications.

pub mod handover;
pub mod safety;
