//! Checks that planned changes do not stop linearizable buckets.

use crate::world::World;

/// How long all requests for an object may fail, in microseconds.
const OUTAGE_US_MAX: u64 = 3_000_000;

/// The failed requests for one object since its last successful one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outage {
    /// When the first of them began.
    since: Option<u64>,
    is_reported: bool,
}

impl Outage {
    /// Notes the end of a request that began at `start`. `error` describes its failure.
    pub(crate) fn note(&mut self, world: &mut World, start: u64, error: Option<&str>) {
        // A disk that hangs counts as a fault, too.
        let may_hang = world.faults.parked_us_max > OUTAGE_US_MAX;
        let is_calm = start >= world.fault_log.calm_from && !world.healing && !may_hang;
        let Some(error) = error.filter(|_| is_calm) else {
            self.since = None;
            return;
        };
        let since = *self.since.get_or_insert(start);
        if world.now > since + OUTAGE_US_MAX && !self.is_reported {
            self.is_reported = true;
            world.violations.push(format!(
                "without any fault, all requests for a linearizable key fail from {since} to {}\
                 {error}",
                world.now
            ));
        }
    }
}
