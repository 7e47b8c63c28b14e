//! Finds out which nodes have a value in their files.

use std::process::Command;

use rand::RngExt as _;
use rand::distr::Alphanumeric;

use crate::binary::run;
use crate::cluster::Cluster;

/// The length of a mark. Other bytes cannot be equal to half of it by chance.
pub const MARK_BYTES: usize = 24;

/// Random letters and digits. Nodes compress their files, but they cannot compress such a text.
#[must_use]
pub fn random_text(bytes: usize) -> String {
    let characters = rand::rng().sample_iter(Alphanumeric).take(bytes);
    characters.map(char::from).collect()
}

/// The paths of the files of these nodes in which `grep` finds a mark.
///
/// # Panics
/// If `grep` cannot be started.
#[must_use]
pub fn files_with(cluster: &Cluster, nodes: &[u16], mark: &str) -> Vec<String> {
    let dir = |node| cluster.dir().join(format!("cluster/node-{node}"));
    let mut grep = Command::new("grep");
    // A block header of the write-ahead log can split a mark, so look for either half.
    let (first, second) = mark.split_at(mark.len() / 2);
    grep.args(["-rlaF", "-e", first, "-e", second]);
    // Running nodes delete files during the search, so the exit code means nothing.
    let found = run(grep.args(nodes.iter().map(dir)));
    found.text().lines().map(str::to_owned).collect()
}
