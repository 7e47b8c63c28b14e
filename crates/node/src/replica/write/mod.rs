//! Writes of clients, and the merge of records from other replicas.

pub(crate) mod change;
pub(crate) mod condition;
mod confirmed;
pub(crate) mod extensions;
pub(crate) mod reserve;
