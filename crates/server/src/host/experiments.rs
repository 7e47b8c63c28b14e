//! Fault injection: a node's handle to the development cluster that runs it in the same process.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_gateway::Experiment;
use quorate_protocol::Rejection;
use tokio::sync::{mpsc, oneshot};

/// A requested experiment, and the channel for its result.
pub(crate) type ExperimentRequest = (Experiment, oneshot::Sender<Result<(), String>>);

/// Forwards a node's fault injection requests to its [`DevCluster`](crate::DevCluster).
#[derive(Clone, Debug)]
pub(crate) struct FaultInjectionClient {
    node: String,
    cluster: mpsc::UnboundedSender<ExperimentRequest>,
    /// The active experiment.
    current: Arc<Mutex<Experiment>>,
}

impl PartialEq for FaultInjectionClient {
    fn eq(&self, other: &FaultInjectionClient) -> bool {
        self.node == other.node && self.cluster.same_channel(&other.cluster)
    }
}

impl Eq for FaultInjectionClient {}

impl FaultInjectionClient {
    pub(crate) fn new(
        node: &str,
        cluster: &mpsc::UnboundedSender<ExperimentRequest>,
        current: &Arc<Mutex<Experiment>>,
    ) -> FaultInjectionClient {
        FaultInjectionClient {
            node: node.to_owned(),
            cluster: cluster.clone(),
            current: Arc::clone(current),
        }
    }

    pub(crate) async fn submit(&self, wanted: Option<Experiment>) -> Result<Experiment, Rejection> {
        let Some(wanted) = wanted else {
            return Ok(lock(&self.current).clone());
        };
        // A node cannot stop itself, because its shutdown waits for this request.
        if wanted.stopped.contains(&self.node) {
            return Err(Rejection::InvalidArgument(format!(
                "{} cannot stop itself; send the request to another node",
                self.node
            )));
        }
        let (done, result) = oneshot::channel();
        let _ = self.cluster.send((wanted.clone(), done));
        result
            .await
            .map_err(|_| Rejection::Draining)?
            .map_err(Rejection::InvalidArgument)?;
        Ok(wanted)
    }
}

pub(crate) fn lock(current: &Mutex<Experiment>) -> MutexGuard<'_, Experiment> {
    current.lock().unwrap_or_else(PoisonError::into_inner)
}
