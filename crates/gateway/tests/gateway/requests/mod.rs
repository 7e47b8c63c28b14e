//! Tests requests and responses through the router, without sockets.

mod conditions;
mod parameters;
mod paths;
mod properties;
mod ranges;
mod rejections;
mod ttl;
mod values;

const KEY: &str = "/v1/buckets/b/keys/k";
