//! Redis pub/sub and keyspace notifications, on top of the long polls of `quorate_notify`.
//!
//! A message passes from `channels` through the queues in `tenants` to the output buffer of each
//! `subscriber`. `subscriptions` implements the subscribe and unsubscribe commands.

pub(super) mod channels;
mod keyspace;
pub(super) mod receivers;
pub(super) mod subscriber;
pub(super) mod subscriptions;
mod tenants;
