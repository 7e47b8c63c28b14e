//! Tests combinations of workloads and faults that no profile has.

use super::Simulation;
use super::setup::Setup;
use crate::REQUESTS_SUCCEEDED;
use crate::checkers::add_checkers;
use crate::fault_model::FaultModel;
use crate::faults::cuts::MinorityPartitionFault;
use crate::faults::restarts::RollingRestartFault;
use crate::history::Operation;
use crate::profile::Profile;
use crate::random::{SharedRng, stream};
use crate::workloads::linearizable::LinearizableWorkload;
use crate::workloads::registers::RegisterWorkload;
use crate::workloads::transfers::TransferWorkload;
use crate::world::actors::Fault;

const SEED: u64 = 0;

/// Runs register and Redis clients under one fault, which must increment the counter `injected`.
/// Linearizable clients trigger scripted faults, which otherwise start on a timer.
fn assert_workloads_pass_under(fault: impl Fault, injected: &str, has_linearizable: bool) {
    let profile = Profile {
        nodes: (3, 3),
        partitions: 1,
        operations: (20, 20),
        ..Profile::SHORT
    };
    let Setup { mut world, mix, .. } = Setup::draw(SEED, &profile);
    world.faults = FaultModel::none();
    world.scope.is_calm = false;
    let actors = &mut world.actors;
    add_checkers(actors, &mix.keys);
    actors.add_workload(RegisterWorkload::new(&mix));
    actors.add_workload(
        (0..100)
            .find_map(|seed| TransferWorkload::draw(seed, false))
            .unwrap(),
    );
    if has_linearizable {
        actors.add_workload(LinearizableWorkload::new(SharedRng::new(stream(SEED, 1))));
    }
    actors.add_fault(fault);
    world.boot();
    world.run_for(4_000_000);
    let report = Simulation {
        seed: SEED,
        world,
        mix,
    }
    .finish();

    assert_eq!(report.violations, Vec::<String>::new());
    let has = |name| report.counts.get(name).is_some_and(|count| *count > 0);
    assert!(
        has(injected) && has("transfers: done"),
        "{:?}",
        report.counts
    );
    assert_eq!(has(REQUESTS_SUCCEEDED), has_linearizable);
    assert!(report.history.iter().any(Operation::acknowledged));
}

fn minority_partition_fault() -> MinorityPartitionFault {
    MinorityPartitionFault::new(SharedRng::new(stream(SEED, 2)))
}

#[test]
fn a_scripted_fault_starts_without_a_workload_trigger() {
    assert_workloads_pass_under(minority_partition_fault(), "cut link", false);
}

#[test]
fn a_scripted_fault_starts_on_a_workload_trigger() {
    assert_workloads_pass_under(minority_partition_fault(), "cut link", true);
}

#[test]
fn restarts_compose_with_mixed_workloads() {
    assert_workloads_pass_under(RollingRestartFault, "restart", true);
}
