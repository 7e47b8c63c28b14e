//! Tests of the messages and their encoding. `common` has a specimen of each message.

mod about_certificates;
mod allocation;
mod bucket_entries;
mod common;
mod decoders;
mod golden;
mod hostile;
mod messages;
mod tidy;
mod words;
