//! `quorate cluster refresh`: updates the membership record and `client.toml` in a cluster's
//! directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use quorate_client::internal::SingleNode;
use quorate_client::{Client, ClientConfig, Error};
use quorate_protocol::KnownLayouts;
use quorate_ring::NodeSpec;
use quorate_server::Membership;
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// How long a node may take to respond. A stopped node costs this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of concurrent connections. Each one costs a socket, a handshake and two layouts.
const CONNECTIONS_MAX: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Update client.toml and the membership record in the cluster's directory, and list the nodes
///
/// --config must name the client.toml in the directory that `quorate init` created. The command
/// asks all nodes for their layouts, and records the latest membership in members.json. If no node
/// responds, it lists the recorded one. `apply`, `declare-dead` and `progress --follow` update
/// these files too, so run it after a change that was made with another client.toml.
///
/// STATE is member, enrolled (in no layout yet), removed, or draining (removed, but it still stores
/// hints). Removed nodes are contacted only if you name them with --endpoint.
#[derive(clap::Args)]
pub(crate) struct RefreshArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    node: NodeSpec,
    state: &'static str,
    /// `None` if the node was not contacted.
    reachable: Option<bool>,
    /// The name of the node's configuration, if the directory has it.
    config: Option<String>,
}

/// What a node has responded.
struct Response {
    node: SingleNode,
    layouts: Option<KnownLayouts>,
}

impl RefreshArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let file = self.cluster.file()?;
        let dir = cluster_dir(&file).ok_or_else(|| {
            Failure::new(format!(
                "not a cluster's directory: there is no layout.json and client.toml beside {}. Use \
                 the client.toml that `quorate init` wrote",
                file.display()
            ))
        })?;
        let config = self.cluster.load()?;
        let (version, rows) = runtime::block_on(refresh(&dir, &config))?;
        if format == Format::Json {
            return output::json(&json!({ "version": version, "nodes": rows }));
        }
        let mut table = output::table(&[
            "NAME",
            "STATE",
            "REACHABLE",
            "ADDRESS",
            "REGION",
            "ZONE",
            "WEIGHT",
            "CONFIG",
        ]);
        for row in &rows {
            table.add_row([
                row.node.name.as_str(),
                row.state,
                row.reachable
                    .map_or("-", |is_up| if is_up { "yes" } else { "no" }),
                &row.node.quic,
                &row.node.region,
                &row.node.zone,
                &row.node.weight.to_string(),
                row.config.as_deref().unwrap_or("-"),
            ]);
        }
        output::lines(&table.trim_fmt())
    }
}

/// The directory of this client configuration, if `quorate init` has created it.
fn cluster_dir(config: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(config).ok()?.parent()?.to_owned();
    let has = |name| dir.join(name).exists();
    (has("layout.json") && has("client.toml")).then_some(dir)
}

/// The name of the file in `dir` that configures this node or its machine.
fn config_of(dir: &Path, node: &NodeSpec) -> Option<String> {
    let names = [&*node.name, node.machine_name()].map(|name| format!("{name}.toml"));
    names.into_iter().find(|name| dir.join(name).exists())
}

/// Returns the latest layout version, and all nodes that the directory or the cluster knows.
async fn refresh(dir: &Path, config: &ClientConfig) -> Result<(u64, Vec<Row>), Failure> {
    let enrolled = quorate_server::enrolled(dir).map_err(Failure::new)?;
    let mut membership = Membership::update(dir, &[]).map_err(Failure::new)?;
    let mut asked = BTreeSet::new();
    let mut responses = Vec::new();
    // A response may name further members.
    loop {
        let candidates = enrolled.iter().filter(|n| !membership.is_removed(n.id));
        let candidates = candidates.filter(|node| config_of(dir, node).is_some());
        let addresses = candidates.chain(&membership.members).map(|node| &node.quic);
        let mut addresses = Vec::from_iter(addresses.chain(&config.endpoints).cloned());
        addresses.retain(|address| asked.insert(address.clone()));
        if addresses.is_empty() {
            break;
        }
        let requests = stream::iter(addresses).map(|address| query(config, address));
        let results: Vec<_> = requests.buffer_unordered(CONNECTIONS_MAX).collect().await;
        let mut layouts = Vec::new();
        for result in results {
            if let Some(response) = result? {
                layouts.extend(response.layouts);
                responses.push(response.node);
            }
        }
        membership = Membership::update(dir, &layouts).map_err(Failure::new)?;
    }

    let mut nodes = [&membership.members[..], &membership.removed, &enrolled].concat();
    nodes.sort_by_key(|node| node.id);
    nodes.dedup_by_key(|node| node.id);
    let mut rows = Vec::new();
    for node in nodes {
        let response = responses.iter().find(|other| other.id() == node.id);
        let state = match response {
            _ if membership.is_member(node.id) => "member",
            _ if !membership.is_removed(node.id) => "enrolled",
            Some(removed) if is_draining(removed).await => "draining",
            _ => "removed",
        };
        rows.push(Row {
            config: config_of(dir, &node),
            reachable: (response.is_some() || asked.contains(&node.quic))
                .then_some(response.is_some()),
            state,
            node,
        });
    }
    Ok((membership.version, rows))
}

/// `None` if the node is unreachable.
async fn query(config: &ClientConfig, address: String) -> Result<Option<Response>, Failure> {
    let node = match timeout(RESPONSE_TIMEOUT, SingleNode::connect(config, &address)).await {
        Ok(Ok(node)) => node,
        Ok(Err(Error::Unreachable { .. })) | Err(_) => return Ok(None),
        Ok(Err(error)) => return Err(Failure::new(error)),
    };
    let layouts = timeout(RESPONSE_TIMEOUT, node.layouts()).await;
    let layouts = layouts.ok().flatten();
    Ok(Some(Response { node, layouts }))
}

/// Whether a removed node may still store hints. Those for former members go to other replicas.
async fn is_draining(node: &SingleNode) -> bool {
    let Ok(Some(hints)) = timeout(RESPONSE_TIMEOUT, node.hints()).await else {
        return true;
    };
    !hints.is_empty()
}

/// Updates the cluster's directory, if the command uses its client.toml, once the cluster reports
/// this layout version or a later one. A failure is only printed, because the change has succeeded.
pub(super) async fn record_change(cluster: &ClusterArgs, client: &Client, version: u64) {
    let Some(dir) = cluster.file().ok().and_then(|file| cluster_dir(&file)) else {
        return;
    };
    let layouts = async {
        loop {
            match client.layouts().await {
                Ok(known) if known.live.newest().version() >= version => return known,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let reason = match timeout(RESPONSE_TIMEOUT, layouts).await {
        Ok(known) => match Membership::update(&dir, &[known]) {
            Ok(_) => return,
            Err(error) => error.to_string(),
        },
        Err(_) => "no node has reported the new layout".to_owned(),
    };
    output::remark(&format!(
        "cannot update the membership in {}: {reason}. Run `quorate cluster refresh`",
        dir.display()
    ));
}
