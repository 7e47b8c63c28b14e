//! The protocol between Redis clients and the frontend (RESP).

mod inline;
pub(crate) mod reader;
pub(crate) mod writer;
