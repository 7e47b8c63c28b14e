//! `quorate cluster`: stages, plans and applies topology changes, and shows the progress of the
//! rebalance.

mod add;
mod apply;
mod cleanups;
mod dead;
mod disk_space;
mod history;
mod keyspace_plan;
mod losses;
mod machines;
mod misplaced;
mod move_nodes;
mod move_plan;
mod outage;
mod plan;
mod progress;
mod recovery;
mod refresh;
mod replica_counts;
mod sessions;
mod stage;
mod staged;
mod stranded;
mod throttle;
mod upgrade;

pub(crate) use add::add;
use clap::Subcommand;
pub(crate) use machines::{MACHINE_PREFIX, bare_machine_name, nodes_named, remark_if_ambiguous};
pub(crate) use progress::{is_finished, read_progress};
use quorate_client::Client;
use quorate_ring::NodeSpec;
pub(crate) use stage::stage_with_override;

use crate::failure::Failure;
use crate::output::Format;

/// Manage cluster membership and topology
///
/// Stage one or more changes (join, leave, replace, weight, relocate, or `quorate keyspace alter`),
/// review them (plan), then commit (apply) or discard them (revert). No data moves until the
/// changes are applied. The cluster stays online while it rebalances.
///
/// If a node and a machine have the same name, NAME means the node, and machine:NAME the machine.
#[derive(clap::Args)]
pub(crate) struct ClusterAdminArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand)]
enum ClusterCommand {
    Join(stage::JoinArgs),
    Leave(stage::LeaveArgs),
    Replace(stage::ReplaceArgs),
    Weight(stage::WeightArgs),
    Relocate(stage::PlacementArgs),
    Move(move_nodes::MoveArgs),
    Plan(plan::PlanArgs),
    Apply(apply::ApplyArgs),
    Revert(stage::RevertArgs),
    History(history::HistoryArgs),
    Progress(progress::ProgressArgs),
    Refresh(refresh::RefreshArgs),
    DeclareDead(dead::DeclareDeadArgs),
    Pause(throttle::PauseArgs),
    Resume(throttle::ResumeArgs),
    Upgrade(upgrade::UpgradeArgs),
}

impl ClusterAdminArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.command {
            ClusterCommand::Join(join) => join.run(format),
            ClusterCommand::Leave(leave) => leave.run(format),
            ClusterCommand::Replace(replace) => replace.run(format),
            ClusterCommand::Weight(weight) => weight.run(format),
            ClusterCommand::Relocate(relocate) => relocate.run(format),
            ClusterCommand::Move(nodes) => nodes.run(format),
            ClusterCommand::Plan(plan) => plan.run(format),
            ClusterCommand::Apply(apply) => apply.run(format),
            ClusterCommand::Revert(revert) => revert.run(format),
            ClusterCommand::History(history) => history.run(format),
            ClusterCommand::Progress(progress) => progress.run(format),
            ClusterCommand::Refresh(refresh) => refresh.run(format),
            ClusterCommand::DeclareDead(dead) => dead.run(format),
            ClusterCommand::Pause(pause) => pause.run(format),
            ClusterCommand::Resume(resume) => resume.run(format),
            ClusterCommand::Upgrade(upgrade) => upgrade.run(format),
        }
    }
}

/// Returns all nodes in the live layouts, plus those staged to join.
pub(crate) async fn all_nodes(client: &Client) -> Result<Vec<NodeSpec>, Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let mut nodes = machines::live_nodes(&known.live);
    let staged = staged::StagedChanges::read(client).await?;
    for spec in staged.joining() {
        if !nodes.iter().any(|known| known.id == spec.id) {
            nodes.push(spec);
        }
    }
    nodes.sort_by_key(|spec| spec.id);
    Ok(nodes)
}
