//! Status reports for overloaded nodes and throttled clients.

use serde::{Deserialize, Serialize};

/// Node overload statistics for the last ten seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(proptest_derive::Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverloadStatus {
    /// The number of requests rejected due to overload.
    pub rejected: u64,
    /// Whether requests were queued for admission most of the time.
    pub has_standing_queue: bool,
    /// The busiest client's share of request processing time, in percent. 0 without clients.
    pub busiest_percent: u8,
    /// Whether deferred background work is running despite the load, because it is overdue or disk
    /// space is low.
    pub runs_deferred_work: bool,
    /// The busiest client's credential name. Absent for an anonymous client.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub busiest_credential: Option<String>,
}

/// A client that reached one of its limits in the last minute.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(proptest_derive::Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ThrottledClient {
    /// The credential name, or the address of an anonymous client.
    pub client: String,
    /// The limited resource, such as `connections`.
    pub limit: String,
    /// The number of times the limit was hit. Resets after one minute below the limit.
    pub count: u64,
}
