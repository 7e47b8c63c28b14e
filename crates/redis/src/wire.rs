//! The protocol between Redis clients and the frontend (RESP).

mod line;
pub(crate) mod reader;
pub(crate) mod writer;
