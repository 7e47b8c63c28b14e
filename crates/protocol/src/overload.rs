//! What the status says about an overloaded node, and about clients at their limits.

use serde::{Deserialize, Serialize};

/// The overload of a node in the last ten seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(proptest_derive::Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverloadStatus {
    /// The number of requests that the node has rejected as overloaded.
    pub rejected: u64,
    /// Whether requests have waited for admission most of the time.
    pub has_standing_queue: bool,
    /// The share of the busiest client in the time that the node spends on its clients, in percent.
    /// 0 if the node has no clients.
    pub busiest_percent: u8,
    /// Whether deferred background work runs despite the load, because it has waited too long or
    /// the disk is short of room.
    pub runs_deferred_work: bool,
    /// The name of the credential of the busiest client. Absent if that client has none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub busiest_credential: Option<String>,
}

/// A client that reached one of its limits in the last minute.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(proptest_derive::Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ThrottledClient {
    /// The name of the credential, or the address of a client without one.
    pub client: String,
    /// The limited resource, such as `connections`.
    pub limit: String,
    /// How often the client has reached the limit since it last stayed below it for a minute.
    pub count: u64,
}
