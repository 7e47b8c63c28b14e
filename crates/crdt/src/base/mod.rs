//! The parts that all CRDTs share: their trait, operations, values, causal contexts, timestamps,
//! expiry times and counter shards.

pub(crate) mod baselines;
pub(crate) mod context;
pub(crate) mod difference;
pub(crate) mod expiry;
pub(crate) mod field;
pub(crate) mod format;
pub(crate) mod index;
pub(crate) mod lazy_index;
pub(crate) mod op_id;
pub(crate) mod operation;
pub(crate) mod properties;
pub(crate) mod retention;
pub(crate) mod rules;
pub(crate) mod shared_expiry;
pub(crate) mod sync;
pub(crate) mod timestamp;
pub(crate) mod totals;
pub(crate) mod value;
pub(crate) mod whole;
pub(crate) mod wire;
pub(crate) mod write;
