//! Tests of the command table and the wire format.

mod commands;
mod reader;
