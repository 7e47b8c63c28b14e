//! The protocol between Redis clients and the port (RESP).

mod line;
pub(crate) mod reader;
pub(crate) mod writer;
