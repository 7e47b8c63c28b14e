//! Whether a node or a gateway can serve requests.

use std::sync::{Arc, Mutex};

/// The last known readiness, or the reason against it. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Readiness(Arc<Mutex<Result<(), String>>>);

impl Readiness {
    pub(crate) fn new() -> Self {
        Readiness(Arc::new(Mutex::new(Err("starting".to_owned()))))
    }

    pub(crate) fn set(&self, ready: Result<(), String>) {
        *self.0.lock().expect("lock poisoned") = ready;
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.0.lock().expect("lock poisoned").is_ok()
    }

    pub(crate) fn get(&self) -> Result<(), String> {
        self.0.lock().expect("lock poisoned").clone()
    }
}
