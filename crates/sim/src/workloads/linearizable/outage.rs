//! Checks that planned changes do not make linearizable buckets unavailable.

use crate::world::World;

/// How long all requests for an object may fail, in microseconds.
const OUTAGE_US_MAX: u64 = 3_000_000;

/// The failed requests for one object since its last successful one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outage {
    /// The start time of the first failed request.
    since: Option<u64>,
    is_reported: bool,
}

impl Outage {
    /// Records the completion of a request that began at `start`. `error` is set if it failed.
    pub(crate) fn record(&mut self, world: &mut World, start: u64, error: Option<&str>) {
        // A hanging disk also counts as a fault.
        let may_hang = world.faults.parked_us_max > OUTAGE_US_MAX;
        let is_calm = start >= world.fault_log.calm_from && !world.healing && !may_hang;
        let error = match error {
            Some(error) if is_calm => error,
            _ => {
                self.since = None;
                return;
            }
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
