//! The resources of the machine or container, and the number of nodes that share them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_report::is_same_host;
use quorate_ring::NodeSpec;
use quorate_trust::replace_file;
use tokio::sync::watch;

use super::open_files;

/// The assumed memory size if detection fails.
const MEMORY_BYTES_UNKNOWN: u64 = 2 << 30;

/// The file in the data directory that stores the number of nodes on this machine. The current
/// layout is in the database, but a node needs the number before it can open the database.
const NODES_FILE: &str = "NODES_ON_MACHINE";

/// The resources that this process may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HostResources {
    /// The machine's memory, or the lowest cgroup memory limit of this process.
    pub(crate) memory_bytes: u64,
    /// The number of usable cores, taking cgroup limits into account.
    pub(crate) cores: usize,
    /// The open file limit.
    pub(crate) open_files: u64,
}

impl HostResources {
    pub(crate) fn read() -> HostResources {
        HostResources {
            memory_bytes: memory_bytes(|path| fs::read_to_string(path).ok()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            open_files: open_files::raise_to_maximum(),
        }
    }

    fn capacity(&self) -> usize {
        let gibibytes = usize::try_from(self.memory_bytes >> 30).unwrap_or(usize::MAX);
        self.cores.min(gibibytes).max(1)
    }
}

/// The number of nodes that this host should run: one per usable core, and at most one per GiB of
/// memory. The cgroup limits of this process apply.
#[must_use]
pub fn host_capacity() -> usize {
    HostResources::read().capacity()
}

/// Returns the size of the file system that holds `dir`, which need not exist yet, or `u64::MAX` if
/// unknown.
pub(crate) fn disk_bytes(dir: &Path) -> u64 {
    let dir = std::path::absolute(dir).unwrap_or_default();
    let disk = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok());
    disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
}

/// The memory that this process may use. `read` returns the text of a file.
fn memory_bytes(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let installed = text("/proc/meminfo").lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        Some(kib.trim().parse::<u64>().ok()?.saturating_mul(1024))
    });
    let files = limit_files(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"));
    // An unlimited cgroup reports "max" or a huge number.
    let limits = files
        .iter()
        .filter_map(|file| read(file)?.trim().parse().ok());
    limits.fold(installed.unwrap_or(MEMORY_BYTES_UNKNOWN), u64::min)
}

/// Returns the memory limit files of this process's cgroup and its ancestors, for cgroups v1 and
/// v2. See `man 7 cgroups` and `man 5 proc_pid_mountinfo` for the input formats.
fn limit_files(groups: &str, mounts: &str) -> Vec<PathBuf> {
    mounts
        .lines()
        .filter_map(|line| limit_files_in_mount(groups, line))
        .flatten()
        .collect()
}

/// Returns the limit files for one `mountinfo` line, or `None` if it is not a memory cgroup mount.
fn limit_files_in_mount(groups: &str, mount_line: &str) -> Option<Vec<PathBuf>> {
    let (mount, file_system) = mount_line.split_once(" - ")?;
    let mut fields = mount.split(' ').skip(3);
    let root = fields.next()?;
    let mount_point = Path::new(fields.next()?);
    let list_contains = |list: &str, name| list.split(',').any(|item| item == name);
    let (controller, names): (_, &[_]) = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"]),
        ["cgroup", _, options] if list_contains(options, "memory") => {
            ("memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        list_contains(controllers, controller).then_some(Path::new(group))
    })?;
    // Make the cgroup path relative to the mount's root, which in a container is often the
    // container's own cgroup.
    let group_dir = mount_point.join(group.strip_prefix(root).unwrap_or(Path::new("")));
    let files = group_dir
        .ancestors()
        .take_while(|dir| dir.starts_with(mount_point))
        .flat_map(|dir| names.iter().map(|name| dir.join(name)))
        .collect();
    Some(files)
}

/// The number of nodes on the machine of `own`, including `own`. Nodes share a machine if the
/// layout says so, or if their addresses have the same host.
fn count_nodes(own: &NodeSpec, nodes: &[NodeSpec]) -> usize {
    let is_colocated = |node: &&NodeSpec| {
        node.machine_name() == own.machine_name() || is_same_host(&node.quic, &own.quic)
    };
    let colocated = nodes.iter().filter(is_colocated).chain([own]);
    colocated.map(|node| node.id).collect::<BTreeSet<_>>().len()
}

/// Returns the number of nodes on this machine as saved by the last run. If none was saved, counts
/// them in `initial_nodes`, the nodes of the initial layout.
pub(crate) fn load_node_count(
    data_dir: &Path,
    own: &NodeSpec,
    initial_nodes: &[NodeSpec],
) -> usize {
    let saved = fs::read_to_string(data_dir.join(NODES_FILE))
        .ok()
        .and_then(|text| text.trim().parse().ok());
    saved.unwrap_or_else(|| count_nodes(own, initial_nodes))
}

/// Saves the number of nodes on this machine for the next start, whenever it changes.
pub(crate) async fn save_node_count(
    data_dir: PathBuf,
    own: NodeSpec,
    mut saved: usize,
    mut members: watch::Receiver<Vec<NodeSpec>>,
) {
    while members.changed().await.is_ok() {
        let nodes = count_nodes(&own, &members.borrow_and_update());
        if nodes == saved {
            continue;
        }
        let file = data_dir.join(NODES_FILE);
        let save = move || replace_file(&file, format!("{nodes}\n").as_bytes(), 0o600);
        let node = &own.name;
        match tokio::task::spawn_blocking(save).await {
            Ok(Ok(())) => {
                saved = nodes;
                tracing::info!(
                    node,
                    nodes,
                    "number of nodes on this machine changed; restart to recalculate the memory \
                     budget"
                );
            }
            Ok(Err(error)) => {
                tracing::warn!(node, %error, "failed to save per-machine node count");
            }
            // The node is shutting down.
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::NodeId;

    use super::*;

    const V1: &str = "30 25 0:26 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      31 25 0:27 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory";
    const V2: &str = "29 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    /// Returns the usable memory on a machine with 16 GiB. `limits` are files under
    /// `/sys/fs/cgroup`.
    fn memory(groups: &str, mounts: &str, limits: &[(&str, &str)]) -> u64 {
        memory_bytes(|path| {
            let text = match path.to_str()? {
                "/proc/meminfo" => "MemTotal:       16777216 kB\nMemFree:  12 kB",
                "/proc/self/cgroup" => groups,
                "/proc/self/mountinfo" => mounts,
                path => {
                    let name = path.strip_prefix("/sys/fs/cgroup/")?;
                    limits.iter().find(|(file, _)| *file == name)?.1
                }
            };
            Some(format!("{text}\n"))
        })
    }

    #[test]
    fn lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        assert_eq!(memory("", "", &[]), 16 << 30);
        assert_eq!(memory("0::/a", V2, &[("a/memory.max", "max")]), 16 << 30);
        assert_eq!(memory("0::/", V2, &[("memory.max", "500")]), 500);
        assert_eq!(memory("0::/a", V2, &[("a/memory.high", "400")]), 400);
        let nested = [
            ("a/b/memory.max", "700"),
            ("a/memory.max", "600"),
            ("c/memory.max", "1"),
        ];
        assert_eq!(memory("0::/a/b", V2, &nested), 600);

        let groups = "5:cpu:/c\n4:memory:/a/b\n0::/";
        let unlimited = ("memory/a/b/memory.limit_in_bytes", "9223372036854771712");
        assert_eq!(memory(groups, V1, &[unlimited]), 16 << 30);
        let parent = ("memory/a/memory.limit_in_bytes", "300");
        assert_eq!(memory(groups, V1, &[unlimited, parent]), 300);
        let container_mount = "31 25 0:27 /a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory";
        let own = ("memory/b/memory.limit_in_bytes", "200");
        assert_eq!(memory(groups, container_mount, &[own]), 200);
    }

    #[test]
    fn capacity_is_one_node_per_core_and_gibibyte() {
        let capacity = |cores, mebibytes: u64| {
            let host = HostResources {
                memory_bytes: mebibytes << 20,
                cores,
                open_files: 1024,
            };
            host.capacity()
        };
        assert_eq!(capacity(16, 65_536), 16);
        assert_eq!(capacity(16, 8_000), 7);
        assert_eq!(capacity(4, 512), 1);
    }

    fn node(id: u64, host: &str, machine: Option<&str>) -> NodeSpec {
        NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "local".to_owned(),
            zone: "a".to_owned(),
            weight: 1,
            quic: format!("{host}:740{id}"),
            http: format!("{host}:740{id}"),
            machine: machine.map(str::to_owned),
        }
    }

    #[test]
    fn nodes_are_colocated_by_machine_name_or_host() {
        let nodes = [
            node(1, "db1", None),
            node(2, "10.0.0.1", Some("node-1")),
            node(3, "db2", None),
            node(4, "db3", None),
            node(5, "db3", None),
            node(6, "127.0.0.1", None),
            node(7, "127.0.0.2", None),
        ];
        let counts = nodes.each_ref().map(|own| count_nodes(own, &nodes));
        assert_eq!(counts, [2, 2, 1, 2, 2, 2, 2]);
        let joining = node(8, "db3", None);
        assert_eq!(count_nodes(&joining, &nodes), 3);
    }

    #[tokio::test]
    async fn node_count_is_saved_for_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let first = [node(1, "db1", None), node(2, "db2", None)];
        let own = &first[0];
        assert_eq!(load_node_count(dir.path(), own, &first), 1);
        let (members, changes) = watch::channel(Vec::new());
        members.send_replace(vec![first[1].clone(), node(3, "db1", None)]);
        drop(members);
        save_node_count(dir.path().to_owned(), own.clone(), 1, changes).await;
        assert_eq!(load_node_count(dir.path(), own, &first), 2);
    }
}
