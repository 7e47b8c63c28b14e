//! The membership record in a cluster's directory, and the node addresses in its `client.toml`.
//!
//! The running nodes decide who is a member. `members.json` caches their latest response, so that
//! tools know which nodes they may start while the whole cluster is stopped.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use quorate_protocol::{NodeLayoutStatus, read_text};
use quorate_report::{group_in_order, is_loopback};
use quorate_ring::{Layout, NodeId, NodeSpec};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::files::{InitError, io_error, node_url, read_json};

pub(super) const FILE: &str = "members.json";

/// Returns a node's entry in one of the lists of `client.toml`.
type AddressOf<'a> = &'a dyn Fn(&NodeSpec) -> String;

/// The latest known membership of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The version of the latest layout, which may not be current yet.
    pub version: u64,
    /// The nodes of the live layouts, including those that are joining or leaving, except dead
    /// ones. Ascending by id.
    pub members: Vec<NodeSpec>,
    /// The nodes that have left or were declared dead. Ascending by id.
    pub removed: Vec<NodeSpec>,
    /// The current layout.
    current: Layout,
}

impl Membership {
    /// Reads the record in a cluster's directory. Without one, the first layout applies.
    ///
    /// # Errors
    ///
    /// If a file cannot be read.
    pub fn read(dir: &Path) -> Result<Membership, InitError> {
        let first: Layout = read_json(&dir.join("layout.json"))?;
        let path = dir.join(FILE);
        if !path.exists() {
            return Ok(Membership::from_layout(first));
        }
        let recorded: Membership = read_json(&path)?;
        if recorded.current.cluster() != first.cluster() {
            return Err(InitError::Options(format!(
                "cluster id in {} does not match layout.json; delete the stale file",
                path.display()
            )));
        }
        Ok(recorded)
    }

    fn from_layout(layout: Layout) -> Membership {
        Membership {
            version: layout.version(),
            members: layout.nodes().to_vec(),
            removed: Vec::new(),
            current: layout,
        }
    }

    /// Merges the responses of some nodes into the record in `dir`, and updates the addresses in
    /// `client.toml`. Returns the new record.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written. Each file is replaced atomically.
    pub fn update(dir: &Path, responses: &[NodeLayoutStatus]) -> Result<Membership, InitError> {
        let lock = File::open(dir).map_err(io_error("open", dir))?;
        lock.lock().map_err(io_error("lock", dir))?;
        let before = Membership::read(dir)?;
        let mut membership = before.clone();
        membership.merge(responses);
        let client = dir.join("client.toml");
        if membership != before {
            let json =
                serde_json::to_string(&membership).expect("layouts and nodes are serializable");
            replace_file_like(&dir.join(FILE), &format!("{json}\n"), &client)?;
        }
        let client = fs::canonicalize(&client).map_err(io_error("read", &client))?;
        let old = read_text(&client).map_err(io_error("read", &client))?;
        let new = membership.update_client(&old, &before).map_err(|error| {
            InitError::Options(format!("{} is invalid: {error}", client.display()))
        })?;
        if new != old {
            replace_file_like(&client, &new, &client)?;
        }
        Ok(membership)
    }

    /// The current layout.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.current
    }

    /// Whether this node is a member.
    #[must_use]
    pub fn is_member(&self, id: NodeId) -> bool {
        self.member(id).is_some()
    }

    fn member(&self, id: NodeId) -> Option<&NodeSpec> {
        self.members.iter().find(|node| node.id == id)
    }

    /// Whether this node has left or was declared dead.
    #[must_use]
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.iter().any(|node| node.id == id)
    }

    /// The median node count of the machines in a region, or of all machines if the region has
    /// none. A new machine should run as many nodes.
    #[must_use]
    pub fn nodes_per_machine(&self, region: &str) -> usize {
        let is_new_region = self.members.iter().all(|node| node.region != region);
        let nodes = self
            .members
            .iter()
            .filter(|node| is_new_region || node.region == region);
        let machines = group_in_order(nodes, |node| node.machine_name());
        let mut counts: Vec<usize> = machines.iter().map(Vec::len).collect();
        counts.sort_unstable();
        counts.get(counts.len() / 2).copied().unwrap_or(1)
    }

    /// Returns the layout through which a new node finds the cluster: `first`, or the current
    /// layout if `first` contains a removed or moved node. A pending layout would be unsafe,
    /// because the node would report it as current.
    pub(crate) fn layout_for_new_node(self, first: Layout) -> Layout {
        let is_stale = first.nodes().iter().any(|node| {
            let has_moved = self
                .member(node.id)
                .is_some_and(|new| new.quic != node.quic);
            has_moved || self.is_removed(node.id)
        });
        if is_stale && self.current.version() > first.version() {
            self.current
        } else {
            first
        }
    }

    /// Adopts the newest layouts in `responses`. Responses from removed nodes are ignored, because
    /// after a forced change the dead nodes may have chosen their own layouts.
    pub(super) fn merge(&mut self, responses: &[NodeLayoutStatus]) {
        let versions = |known: &NodeLayoutStatus| {
            (known.live.newest().version(), known.live.current.version())
        };
        let mut responses: Vec<_> = responses.iter().collect();
        responses.sort_by_key(|known| versions(known));
        for known in responses {
            if known.live.current.cluster() == self.current.cluster()
                && versions(known) > (self.version, self.current.version())
                && !self.removed.iter().any(|node| node.name == known.node)
            {
                self.adopt(known);
            }
        }
    }

    fn adopt(&mut self, known: &NodeLayoutStatus) {
        let live = &known.live;
        let in_layouts = live.all().rev().flat_map(Layout::nodes);
        let in_history = known.history.iter().rev().flat_map(|past| &past.nodes);
        let mut all: Vec<NodeSpec> = in_layouts
            .chain(in_history)
            .chain(&self.members)
            .chain(&self.removed)
            .cloned()
            .collect();
        // The sort is stable, so deduplication keeps the latest description of each node.
        all.sort_by_key(|node| node.id);
        all.dedup_by_key(|node| node.id);
        (self.members, self.removed) = all
            .into_iter()
            .partition(|node| live.node(node.id).is_some() && !live.is_dead(node.id));
        self.version = live.newest().version();
        self.current = live.current.clone();
    }

    /// Updates `endpoints` and `urls` in the text of a `client.toml`. Keeps all other text, and the
    /// addresses that belong to no node, such as that of a load balancer.
    fn update_client(&self, text: &str, before: &Membership) -> Result<String, toml::de::Error> {
        #[derive(Deserialize)]
        struct EndpointLists {
            endpoints: Spanned<Vec<String>>,
            urls: Option<Spanned<Vec<String>>>,
        }
        let EndpointLists { endpoints, urls } = toml::from_str(text)?;
        let mut edits: Vec<(Range<usize>, String)> = Vec::new();
        let moved = self.follow_moves(before, endpoints.get_ref(), &quic_address);
        let new = self.updated_endpoints(&moved);
        if new != *endpoints.get_ref() {
            let lines: String = new
                .iter()
                .map(|address| format!("    {address:?},\n"))
                .collect();
            edits.push((endpoints.span(), format!("[\n{lines}]")));
        }
        if let Some(urls) = urls {
            let moved = self.follow_moves(before, urls.get_ref(), &node_url);
            let new = self.updated_urls(&moved);
            if new != *urls.get_ref() {
                edits.push((urls.span(), format!("{new:?}")));
            }
        }
        edits.sort_by_key(|(span, _)| span.start);
        let mut text = text.to_owned();
        for (span, list) in edits.into_iter().rev() {
            text.replace_range(span, &list);
        }
        Ok(text)
    }

    /// Replaces the addresses that members had in `before` with their current ones.
    fn follow_moves(
        &self,
        before: &Membership,
        list: &[String],
        address: AddressOf<'_>,
    ) -> Vec<String> {
        list.iter()
            .map(|entry| {
                let old = before.find(entry, address);
                let new = old.and_then(|old| self.member(old.id));
                new.map_or_else(|| entry.clone(), address)
            })
            .collect()
    }

    /// Returns the updated endpoint list. The CLI uses the region of the first endpoint, so a node
    /// of that region is kept first.
    fn updated_endpoints(&self, old: &[String]) -> Vec<String> {
        let address = &quic_address;
        let mut new = self.update_list(old, address, self.members.iter());
        if let Some(first) = old.first().and_then(|first| self.find(first, address)) {
            let same_region = new.iter().position(|entry| {
                self.find(entry, address)
                    .is_some_and(|node| node.region == first.region)
            });
            if let Some(index) = same_region {
                new[..=index].rotate_right(1);
            }
        }
        new
    }

    /// Returns the updated URL list. Only nodes of one region that run on this machine are added.
    fn updated_urls(&self, old: &[String]) -> Vec<String> {
        let Some(listed) = old.iter().find_map(|entry| self.find(entry, &node_url)) else {
            return old.to_vec();
        };
        let in_region = self.members.iter().find(|n| n.region == listed.region);
        let region = in_region.or(self.members.first()).map(|node| &node.region);
        let wanted = self
            .members
            .iter()
            .filter(|node| Some(&node.region) == region && is_loopback(&node.quic));
        self.update_list(old, &node_url, wanted)
    }

    /// Removes the addresses of removed nodes from a list, and appends those of `wanted`.
    fn update_list<'a>(
        &self,
        old: &[String],
        address: AddressOf<'_>,
        wanted: impl Iterator<Item = &'a NodeSpec>,
    ) -> Vec<String> {
        let mut list = old.to_vec();
        list.retain(|entry| {
            self.find(entry, address)
                .is_none_or(|n| self.is_member(n.id))
        });
        for entry in wanted.map(address) {
            if !list.contains(&entry) {
                list.push(entry);
            }
        }
        list
    }

    /// The node with this address. A member may have taken over the address of a removed node.
    fn find(&self, entry: &str, address: AddressOf<'_>) -> Option<&NodeSpec> {
        let mut all = self.members.iter().chain(&self.removed);
        all.find(|node| address(node) == entry)
    }
}

fn quic_address(node: &NodeSpec) -> String {
    node.quic.clone()
}

/// Replaces a file atomically and durably, copying the owner and mode from the file `like`.
pub(super) fn replace_file_like(path: &Path, text: &str, like: &Path) -> Result<(), InitError> {
    let write = || -> std::io::Result<()> {
        let dir = path.parent().unwrap_or(Path::new("."));
        let like = fs::metadata(like)?;
        let mut temp_file = tempfile::NamedTempFile::new_in(dir)?;
        temp_file.write_all(text.as_bytes())?;
        // Ignore errors, because only root may change a file's owner.
        let _ = fchown(temp_file.as_file(), Some(like.uid()), Some(like.gid()));
        temp_file.as_file().set_permissions(like.permissions())?;
        temp_file.as_file().sync_all()?;
        temp_file.persist(path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(io_error("write", path))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_protocol::{BootstrapThrottle, LiveLayouts};
    use tempfile::TempDir;

    use super::*;
    use crate::setup::init::{InitOptions, init};

    /// A cluster with nodes 1 and 3 in `eu`, and node 2 in `us`.
    fn cluster() -> (TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        let options = InitOptions {
            nodes: 3,
            partitions: Some(16),
            regions: vec!["eu".to_owned(), "us".to_owned()],
            ..InitOptions::default()
        };
        init(dir.path(), &options).unwrap();
        let first = read_json(&dir.path().join("layout.json")).unwrap();
        (dir, first)
    }

    fn without(layout: &Layout, id: u64) -> Layout {
        let nodes = layout.nodes().iter().filter(|node| node.id.0 != id);
        layout.next(nodes.cloned().collect()).unwrap()
    }

    fn response(node: &str, layout: &Layout) -> NodeLayoutStatus {
        NodeLayoutStatus {
            node: node.to_owned(),
            live: LiveLayouts {
                current: layout.clone(),
                changes: Vec::new(),
                throttle: BootstrapThrottle::default(),
            },
            history: Vec::new(),
            keyspaces: Vec::new(),
        }
    }

    #[test]
    fn stale_or_divergent_layouts_do_not_restore_a_removed_node() {
        let (dir, first) = cluster();
        let members = |responses: &[NodeLayoutStatus]| {
            Membership::update(dir.path(), responses).unwrap();
            let recorded = Membership::read(dir.path()).unwrap();
            recorded
                .members
                .iter()
                .map(|node| node.id.0)
                .collect::<BTreeSet<_>>()
        };
        let own = without(&without(&first, 2), 3);
        let both = [
            response("node-1", &own),
            response("node-2", &without(&first, 1)),
        ];
        assert_eq!(members(&both), [2, 3].into());
        assert_eq!(members(&[response("node-3", &first)]), [2, 3].into());
        assert_eq!(members(&[]), [2, 3].into());
    }

    #[test]
    fn client_toml_lists_machine_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let options = InitOptions {
            nodes: 8,
            nodes_per_machine: 2,
            ..InitOptions::default()
        };
        init(dir.path(), &options).unwrap();
        let assert_ports = |ports: &[u16]| {
            let urls: Vec<String> = ports
                .iter()
                .map(|port| format!("http://127.0.0.1:{port}"))
                .collect();
            let text = fs::read_to_string(dir.path().join("client.toml")).unwrap();
            assert!(text.contains(&format!("\nurls = {urls:?}\n")), "{text}");
        };
        assert_ports(&[7400, 7399, 7398, 7397]);

        // A machine stays in the list until its last node has left.
        let first: Layout = read_json(&dir.path().join("layout.json")).unwrap();
        let second = without(&first, 1);
        Membership::update(dir.path(), &[response("node-3", &second)]).unwrap();
        assert_ports(&[7400, 7399, 7398, 7397]);
        Membership::update(dir.path(), &[response("node-3", &without(&second, 2))]).unwrap();
        assert_ports(&[7399, 7398, 7397]);
    }

    #[test]
    fn client_toml_keeps_its_region_and_the_edits_of_its_user() {
        let (dir, first) = cluster();
        let path = dir.path().join("client.toml");
        let edited = r#"# Mine.
urls = ["http://127.0.0.1:7401", "https://db.example.org"]
endpoints = ["127.0.0.1:7401", "127.0.0.1:7402", "balancer:7400"] # Mine too.
"#;
        fs::write(&path, edited).unwrap();
        Membership::update(dir.path(), &[response("node-2", &without(&first, 1))]).unwrap();
        let updated = r#"# Mine.
urls = ["https://db.example.org", "http://127.0.0.1:7403"]
endpoints = [
    "127.0.0.1:7403",
    "127.0.0.1:7402",
    "balancer:7400",
] # Mine too.
"#;
        assert_eq!(fs::read_to_string(&path).unwrap(), updated);
    }
}
