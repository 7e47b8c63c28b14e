//! Tests of the HTTP API and the Redis frontend, with a store in memory. Only
//! `connections`, `compression`, `header_memory`, `listing` and `redis` use sockets.

mod access;
mod batch;
mod batch_execution;
mod cluster;
mod common;
mod compression;
mod connections;
mod crdt;
mod header_memory;
mod inputs;
mod linearizable;
mod listing;
mod locks;
mod openapi;
mod redis;
mod redis_commands;
mod redis_info;
mod redis_machine;
mod requests;
mod response_memory;
mod sessions;
mod shedding;
mod watches;
