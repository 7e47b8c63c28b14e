//! Fault injection: a node's handle to the development cluster that runs it in the same process.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_gateway::Experiment;
use quorate_protocol::Rejection;
use tokio::sync::{mpsc, oneshot};

/// An experiment that a node was asked for, and the channel for its result.
pub(crate) type ExperimentRequest = (Experiment, oneshot::Sender<Result<(), String>>);

/// Sends the experiments that a node is asked for to its [`DevCluster`](crate::DevCluster).
#[derive(Clone, Debug)]
pub(crate) struct FaultInjectionClient {
    node: String,
    cluster: mpsc::UnboundedSender<ExperimentRequest>,
    /// The experiment under way.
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
        let impossible = |why: String| Rejection::InvalidArgument(why);
        // A node cannot stop itself, because its shutdown waits for this request.
        if wanted.stopped.contains(&self.node) {
            return Err(impossible(format!(
                "{} cannot stop itself; send the request to another node",
                self.node
            )));
        }
        let (done, result) = oneshot::channel();
        let _ = self.cluster.send((wanted.clone(), done));
        let result = result.await;
        result
            .map_err(|_| Rejection::Draining)?
            .map_err(impossible)?;
        Ok(wanted)
    }
}

pub(crate) fn lock(current: &Mutex<Experiment>) -> MutexGuard<'_, Experiment> {
    current.lock().unwrap_or_else(PoisonError::into_inner)
}
