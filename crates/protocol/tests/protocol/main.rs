//! Tests of the messages and their encoding. `common` has a specimen of each message.
//!
//! `allocation` is a program of its own, because it measures the memory of its process.

mod about_certificates;
mod bucket_entries;
mod common;
mod decoders;
mod golden;
mod hostile;
mod messages;
mod tidy;
mod words;
