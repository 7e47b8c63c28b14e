//! The flows whose admission queues are full. The driver publishes them, so that the gateway can
//! shed their requests without a round trip to the driver.

use std::sync::{Arc, Mutex, MutexGuard};

use quorate_protocol::Flow;

/// A set of flows that the driver and the gateway share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SaturatedFlows(Arc<Mutex<Vec<Flow>>>);

impl SaturatedFlows {
    pub(crate) fn set(&self, flows: impl Iterator<Item = Flow>) {
        *self.lock() = flows.collect();
    }

    pub(crate) fn contains(&self, flow: Flow) -> bool {
        self.lock().contains(&flow)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Flow>> {
        self.0.lock().expect("lock poisoned")
    }
}
