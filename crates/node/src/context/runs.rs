//! Remembers the order in which the runs of a peer have started. A *run* lasts from the start of a
//! node to its stop, and has a random id.

/// The ids of the last two runs of a peer that have reported to this process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerRuns {
    current: Option<u128>,
    previous: Option<u128>,
}

impl PeerRuns {
    /// Records a report of `run`. Returns the run that it directly follows.
    pub(crate) fn record(&mut self, run: u128) -> Option<u128> {
        // A delayed report must not give the previous run another successor.
        if self.previous == Some(run) {
            return None;
        }
        if self.current != Some(run) {
            self.previous = self.current.replace(run);
        }
        self.previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_one_successor() {
        let mut runs = PeerRuns::default();
        let answers = [1, 2, 2, 1, 3, 2].map(|run| runs.record(run));
        assert_eq!(answers, [None, Some(1), Some(1), None, Some(2), None]);
    }
}
