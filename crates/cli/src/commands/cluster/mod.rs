//! `quorate cluster`: stages, plans and applies topology changes, and shows the progress of the
//! rebalance.

mod add;
mod apply;
mod cleanups;
mod dead;
mod disk_space;
mod history;
mod losses;
mod machines;
mod outage;
mod plan;
mod progress;
mod refresh;
mod set_plan;
mod stage;
mod staged;
mod stranded;
mod throttle;
mod upgrade;

pub(crate) use add::add;
use clap::Subcommand;
use quorate_client::Client;
use quorate_ring::NodeSpec;
pub(crate) use stage::stage_with;

use crate::failure::Failure;
use crate::output::Format;

/// Change the nodes of the cluster, and follow the change
///
/// Stage one or more changes (join, leave, replace, weight, place, or `quorate replica-set alter`),
/// look at the plan (plan), and apply them (apply). Nothing moves before that, and staged changes
/// can be removed (revert). While data moves, the cluster keeps serving requests.
#[derive(clap::Args)]
pub(crate) struct Cluster {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Join(stage::Join),
    Leave(stage::Leave),
    Replace(stage::Replace),
    Weight(stage::Weight),
    Place(stage::Place),
    Plan(plan::Plan),
    Apply(apply::Apply),
    Revert(stage::Revert),
    History(history::History),
    Progress(progress::Progress),
    Refresh(refresh::Refresh),
    Dead(dead::Dead),
    Pause(throttle::Pause),
    Resume(throttle::Resume),
    Upgrade(upgrade::Upgrade),
}

impl Cluster {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.command {
            Command::Join(join) => join.run(format),
            Command::Leave(leave) => leave.run(format),
            Command::Replace(replace) => replace.run(format),
            Command::Weight(weight) => weight.run(format),
            Command::Place(place) => place.run(format),
            Command::Plan(plan) => plan.run(format),
            Command::Apply(apply) => apply.run(format),
            Command::Revert(revert) => revert.run(format),
            Command::History(history) => history.run(format),
            Command::Progress(progress) => progress.run(format),
            Command::Refresh(refresh) => refresh.run(format),
            Command::Dead(dead) => dead.run(format),
            Command::Pause(pause) => pause.run(format),
            Command::Resume(resume) => resume.run(format),
            Command::Upgrade(upgrade) => upgrade.run(format),
        }
    }
}

/// All nodes of the live layouts, and the nodes that are staged to join.
pub(crate) async fn all_nodes(client: &Client) -> Result<Vec<NodeSpec>, Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let mut nodes = machines::live_nodes(&known.live);
    let staged = staged::Staged::read(client).await?;
    for spec in staged.joining() {
        if !nodes.iter().any(|known| known.id == spec.id) {
            nodes.push(spec);
        }
    }
    nodes.sort_by_key(|spec| spec.id);
    Ok(nodes)
}
