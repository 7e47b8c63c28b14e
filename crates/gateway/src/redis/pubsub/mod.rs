//! Redis pub/sub and keyspace notifications, on top of the long polls of `quorate_notify`.
//!
//! A message goes from `channels` through the queues of `tenants` to the output buffer of each
//! `subscriber`. `subscriptions` has the commands that choose channels and patterns.

pub(super) mod channels;
mod keyspace;
pub(super) mod subscriber;
pub(super) mod subscriptions;
mod tenants;
