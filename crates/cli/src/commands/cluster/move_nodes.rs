//! `quorate cluster move`: changes the addresses of nodes.
//!
//! Nodes refuse a peer that is not at its layout address, and a new layout needs a majority. So
//! the command first sends the new addresses to each node. The nodes then connect, and can vote.

use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_protocol::{ApplyLayoutRequest, Rejection, Request, Response};
use serde_json::json;
use tokio::time::sleep;

use super::move_plan::{Destination, MovePlan, PlannedNode};
use super::progress;
use super::refresh::update_cluster_dir;
use super::sessions::Sessions;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// How long the nodes may take to connect to each other and to choose the layout.
const VOTE_TIME_MAX: Duration = Duration::from_secs(30);
const VOTE_INTERVAL: Duration = Duration::from_millis(200);

/// Change the addresses of nodes
///
/// Other nodes refuse a node that is not at its layout address, because it may be a copy. Stop the
/// node, start it at its new address, and then run this command. It takes effect at once, without
/// `plan` and `apply`, and no data moves. If it is interrupted, repeat it.
///
/// The command fails while another process responds as the node at its old address. If all nodes
/// move, it does not contact the old addresses, so a copy of a whole cluster can become independent
/// while the original runs.
#[derive(clap::Args)]
pub(crate) struct MoveArgs {
    /// Node or machine, and its new QUIC address. For a machine, give its lowest port
    #[arg(required = true, value_name = "NAME=HOST:PORT", value_parser = Destination::parse)]
    destinations: Vec<Destination>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl MoveArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let config = self.cluster.load()?;
        runtime::block_on(async {
            let mut sessions = Sessions::new(&config)?;
            let plan = self.plan(&mut sessions).await?;
            check_cluster(&plan, &config)?;
            check_nodes(&plan, &mut sessions, &config).await?;
            let missed = announce(&plan, &mut sessions).await?;
            let version = match plan.request() {
                Some(request) => apply(request, &mut sessions).await?,
                None => plan.version(),
            };
            drop(sessions);

            // The endpoints in client.toml may be old addresses.
            let endpoints = plan.change().addresses.into_values().collect();
            let client = Client::connect_for_command(config.with(endpoints, None))
                .await
                .map_err(Failure::new)?;
            update_cluster_dir(&self.cluster, &client, version).await;
            if format == Format::Table {
                for node in plan.nodes.iter().filter(|node| node.is_named) {
                    output::line(&format!("{} is at {}", node.spec.name, node.address))?;
                }
            }
            if missed.is_empty() {
                return progress::follow(&self.cluster, &client, version, format).await;
            }
            output::remark(&format!(
                "The layout change completes once these nodes have learned of it: {}. If they \
                 cannot connect to any other node, repeat this command.",
                missed.join(", ")
            ));
            match format {
                Format::Json => output::json(&json!({ "version": version })),
                Format::Table => output::line(&format!("Layout version {version} committed.")),
            }
        })
    }

    /// Plans the move, and dials each member at its planned address. The endpoints in client.toml
    /// are not used, because they may be old addresses.
    async fn plan(&self, sessions: &mut Sessions) -> Result<MovePlan, Failure> {
        let destinations = self.destinations.iter().map(|it| &it.address);
        sessions.open(destinations).await;
        if let Some(reason) = sessions.first_error() {
            return Err(Failure::new(format!(
                "no node at the new address: {reason}\nStart the node there, and retry."
            )));
        }
        for session in sessions.all() {
            session.status().await.map_err(Failure::new)?;
        }
        if sessions.latest_layouts().await.is_none() {
            sessions.open(&self.cluster.endpoints).await;
        }
        let mut plan: Option<MovePlan> = None;
        // A node that was stopped for long may have missed layouts, so ask the other members too.
        loop {
            let known = sessions.latest_layouts().await.ok_or_else(|| {
                Failure::new(
                    "layout unknown: the named nodes have empty or restored data directories; \
                     name a running member with --endpoint, or see `quorate force-start --help`",
                )
            })?;
            if let Some(plan) = plan.take_if(|it| it.version() >= known.live.newest().version()) {
                // An endpoint may belong to the original of a copy, which must not get the layout.
                sessions.retain(|address| plan.nodes.iter().any(|node| node.address == address));
                return Ok(plan);
            }
            let next = plan.insert(MovePlan::new(&known, &self.destinations)?);
            let addresses = next.nodes.iter().map(|node| &node.address);
            sessions.open(addresses).await;
        }
    }
}

/// Checks that the nodes at the new addresses belong to the cluster that the configuration names. A
/// cluster and its copy accept the same credentials, and differ only in their addresses.
fn check_cluster(plan: &MovePlan, config: &ClientConfig) -> Result<(), Failure> {
    let is_endpoint = |address| config.endpoints.contains(address);
    let has_endpoint = plan
        .nodes
        .iter()
        .any(|node| is_endpoint(&node.spec.quic) || is_endpoint(&node.address));
    if has_endpoint {
        return Ok(());
    }
    let members: Vec<&str> = plan.nodes.iter().map(|node| &*node.spec.quic).collect();
    Err(Failure::new(format!(
        "the new address may belong to another copy of this cluster: its members are at {}, and \
         the configured endpoints are {}\nIf this is the right cluster, repeat the command with \
         --endpoint and the address of one of its members.",
        members.join(", "),
        config.endpoints.join(", ")
    )))
}

/// Checks that each named node runs at its new address, and no other process at its old one.
async fn check_nodes(
    plan: &MovePlan,
    sessions: &mut Sessions,
    config: &ClientConfig,
) -> Result<(), Failure> {
    let mut moving = Vec::new();
    let mut has_unmoved_peers = false;
    for node in plan.nodes.iter().filter(|node| node.is_named) {
        let session = sessions
            .node_at(node.spec.id, &node.address)
            .map_err(|reason| node_failure(node, &reason))?;
        let status = session
            .status()
            .await
            .map_err(|reason| node_failure(node, &reason))?;
        has_unmoved_peers |= status.has_unmoved_peers;
        if node.moves() {
            moving.push((node, status.run));
        }
    }
    // If all nodes have left their addresses, they may be a copy whose original still runs there.
    if moving.len() == plan.nodes.len() && !has_unmoved_peers {
        return Ok(());
    }
    let mut at_old_addresses = Sessions::new(config)?;
    let old_addresses = moving.iter().map(|(node, _)| &node.spec.quic);
    at_old_addresses.open(old_addresses).await;
    for (node, run) in moving {
        let Ok(session) = at_old_addresses.node_at(node.spec.id, &node.spec.quic) else {
            continue;
        };
        // One process may have both addresses, such as an IP address and a host name.
        if !session.status().await.is_ok_and(|old| old.run == run) {
            return Err(Failure::new(format!(
                "{} still responds at its old address {}; stop that process or, to separate a \
                 copy from its cluster, move all nodes at once",
                node.spec.name, node.spec.quic
            )));
        }
    }
    Ok(())
}

fn node_failure(node: &PlannedNode, reason: &str) -> Failure {
    Failure::new(format!(
        "failed to reach {} at {}: {reason}",
        node.spec.name, node.address
    ))
}

/// Sends the addresses to all members. Returns the names of those that did not receive them.
async fn announce(plan: &MovePlan, sessions: &mut Sessions) -> Result<Vec<String>, Failure> {
    let mut missed = Vec::new();
    for node in &plan.nodes {
        let announced = match sessions.node_at(node.spec.id, &node.address) {
            Ok(session) => session.announce(plan.change()).await,
            Err(reason) => Err(reason),
        };
        match announced {
            Ok(()) => {}
            Err(reason) if node.is_named => return Err(node_failure(node, &reason)),
            Err(_) => missed.push(node.spec.name.clone()),
        }
    }
    Ok(missed)
}

/// Proposes the layout through each node in turn, until enough nodes have connected to choose it.
/// Returns its version.
async fn apply(request: ApplyLayoutRequest, sessions: &mut Sessions) -> Result<u64, Failure> {
    let deadline = Instant::now() + VOTE_TIME_MAX;
    let mut reason = String::new();
    while Instant::now() < deadline {
        for session in sessions.all() {
            match session
                .call(Request::Apply(Box::new(request.clone())))
                .await
            {
                Ok(Response::Applied(version)) => return Ok(version),
                Ok(Response::Rejected(rejection @ Rejection::InvalidArgument(_))) => {
                    return Err(Failure::new(rejection));
                }
                Ok(Response::Rejected(rejection)) => reason = rejection.to_string(),
                Ok(Response::QuorumTimeout(timeout)) => reason = timeout.to_string(),
                Ok(_) => reason = "unexpected response".to_owned(),
                Err(error) => reason = error,
            }
        }
        sleep(VOTE_INTERVAL).await;
        // An attempt that failed may have succeeded nevertheless.
        if let Some(known) = sessions.latest_layouts().await
            && known.live.newest().version() >= request.version
        {
            let newest = known.live.newest();
            let nodes = &request.nodes;
            if nodes.iter().all(|node| newest.node(node.id) == Some(node)) {
                return Ok(newest.version());
            }
            reason = "another layout was applied meanwhile".to_owned();
            break;
        }
    }
    Err(Failure::new(format!(
        "failed to record the new addresses in the layout: {reason}\nStart a majority of the \
         nodes, and repeat the command."
    )))
}
