//! What the status says about an overloaded node.

use serde::{Deserialize, Serialize};

/// The overload of a node in the last ten seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(proptest_derive::Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Overload {
    /// The number of requests that the node has refused as overloaded.
    pub refused: u64,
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

impl Overload {
    /// The concerns about the node with this name.
    pub(crate) fn concerns(&self, node: &str) -> impl Iterator<Item = String> {
        let client = match &self.busiest_credential {
            Some(name) => format!("The credential '{name}'"),
            None => "A client without a credential".to_owned(),
        };
        let symptom = match self.refused {
            0 => self
                .has_standing_queue
                .then(|| "its requests queue".to_owned()),
            count => Some(format!("it has refused {count} requests in the last 10 s")),
        };
        let sheds = symptom.map(|symptom| {
            format!(
                "{node} is overloaded: {symptom}. {client} takes {} % of its time for clients. \
                 Slow this client down, or add nodes.",
                self.busiest_percent
            )
        });
        let is_overdue = self.runs_deferred_work.then(|| {
            format!(
                "{node} is overloaded, but runs garbage collection and other deferred work, \
                 because this work has waited too long or a disk is short of room. Requests get \
                 less time: add nodes."
            )
        });
        sheds.into_iter().chain(is_overdue)
    }
}
