//! The sizes of caches, buffers, queues and files, derived from the node's share of the machine's
//! resources.

use std::fmt;

use quorate_protocol::{DISK_BACKLOG_BYTES_MAX, DISK_BACKLOG_BYTES_MIN};

use super::{DiskReserve, NodeConfig};
use crate::host::open_files::FileDescriptorLimits;
use crate::host::resources::HostResources;

const MIB: usize = 1 << 20;

/// The memory set aside for the process and its queues. The block cache gets a quarter of the
/// remainder, and most of the rest is left to the page cache, which holds the compressed files.
const UNCACHED_BYTES: usize = 384 * MIB;
const BLOCK_CACHE_BYTES_MIN: usize = 16 * MIB;

/// The smallest share of the memory for which the automatic sizes are designed.
const AUTO_MEMORY_BYTES_MIN: usize = 512 * MIB;

/// The minimum size of the write buffers. With smaller ones, the database would have too many
/// files.
const WRITE_BUFFER_BYTES_MIN: usize = 4 * MIB;
/// The maximum size of the write buffers. After a crash, a node replays a write-ahead log of this
/// size before it is ready, which takes about 3 seconds.
const WRITE_BUFFER_BYTES_MAX: usize = 256 * MIB;
/// Limits the write buffers to this fraction of the disk. A flush or compaction writes up to ten
/// times their size before deleting anything, and that must fit into the disk reserve, which is a
/// quarter of a small disk.
const WRITE_BUFFER_DISK_DIVISOR: u64 = 64;

/// The memory budget per open database file. A file actually uses less than a tenth of this, mostly
/// for the top levels of its index and filter.
const MEMORY_PER_OPEN_FILE: usize = 256 << 10;

/// The maximum database file size. With larger files, only one compaction would fit into the disk
/// reserve.
const FILE_BYTES_MAX: usize = 128 * MIB;
/// A typical compaction rewrites this many files: one input file, plus the files that overlap it in
/// the next level.
const FILES_PER_COMPACTION: usize = 12;
/// The minimum number of concurrent compactions. With only one, level 0 fills up while a compaction
/// of a deeper level runs.
const COMPACTIONS_MIN: usize = 2;
/// This many compactions are enough to keep up with the database's single writer thread.
const COMPACTIONS_MAX: usize = 4;

/// The memory budget per QUIC client connection. A malicious connection can hold about a quarter of
/// this outside the shared buffers, in QUIC state and in its minimum window and buffers.
const MEMORY_PER_QUIC_CONNECTION: usize = 2 * MIB;
const QUIC_CONNECTIONS_MIN: usize = 256;

/// A node's resource sizes, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ResourceSizes {
    pub(super) machine: HostResources,
    nodes_on_machine: usize,
    /// The node's share of the memory.
    memory: usize,
    pub(crate) block_cache: usize,
    pub(crate) write_buffers: usize,
    /// The size of the cache that holds the last dot (write identifier) of each overwritten key.
    pub(crate) dot_cache: usize,
    /// The size of the cache of decoded large collections.
    pub(crate) record_cache: usize,
    /// The target size of a database file.
    pub(crate) file: usize,
    /// The maximum number of open database files.
    pub(crate) open_files: u32,
    /// The maximum number of concurrent compactions.
    pub(crate) compactions: usize,
    /// The default memory limit for HTTP request bodies, and separately for responses.
    pub(crate) http: usize,
    /// The memory limit for the values of in-flight requests.
    pub(crate) requests: usize,
    /// The memory limit for the disk write queue.
    pub(crate) disk_backlog: usize,
    /// The send queue limit per connection.
    pub(crate) send_queue: usize,
    /// The default limit on QUIC client connections.
    pub(crate) quic_connections: usize,
    /// The memory limit for large requests being received from QUIC clients, and separately for
    /// their unacknowledged responses.
    pub(crate) quic_buffers: usize,
    /// The total receive window of all QUIC clients.
    pub(crate) quic_windows: usize,
}

/// The sizing inputs other than host resources.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizingInputs {
    nodes_on_machine: usize,
    nodes_in_process: usize,
    disk_bytes: u64,
    memory: Option<usize>,
    block_cache: Option<usize>,
    block_cache_max: usize,
}

impl SizingInputs {
    pub(super) fn from_config(
        config: &NodeConfig,
        nodes_on_machine: usize,
        disk_bytes: u64,
    ) -> SizingInputs {
        SizingInputs {
            nodes_on_machine: nodes_on_machine.max(config.nodes_in_process),
            nodes_in_process: config.nodes_in_process,
            disk_bytes,
            memory: config.memory_bytes,
            block_cache: config.block_cache_bytes,
            block_cache_max: config.auto_cache_bytes_max,
        }
    }
}

impl ResourceSizes {
    pub(super) fn choose(machine: HostResources, inputs: SizingInputs) -> ResourceSizes {
        let nodes = inputs.nodes_on_machine;
        let disk_part = |divisor: u64| saturating_usize(inputs.disk_bytes / divisor);
        let share = saturating_usize(machine.memory_bytes) / nodes;
        let memory = inputs.memory.unwrap_or(share);
        let cache = (memory.saturating_sub(UNCACHED_BYTES) / 4)
            .clamp(BLOCK_CACHE_BYTES_MIN, inputs.block_cache_max);
        let write_buffers = (memory / 8)
            .min(disk_part(WRITE_BUFFER_DISK_DIVISOR))
            .clamp(WRITE_BUFFER_BYTES_MIN, WRITE_BUFFER_BYTES_MAX);
        let allowed =
            FileDescriptorLimits::per_node(machine.open_files, inputs.nodes_in_process).database;
        let affordable = u32::try_from(memory / MEMORY_PER_OPEN_FILE).unwrap_or(u32::MAX);
        let open_files = allowed.min(affordable).max(1);
        // Files are memtable-sized, or larger if a full disk would otherwise exceed the open file
        // limit.
        let reserve = saturating_usize(DiskReserve::Auto.bytes_for(inputs.disk_bytes));
        let file = disk_part(u64::from(open_files) * nodes as u64)
            .min(FILE_BYTES_MAX)
            .min(reserve / (COMPACTIONS_MIN * FILES_PER_COMPACTION))
            .max(write_buffers / 4);
        let compactions = (machine.cores / nodes)
            .clamp(COMPACTIONS_MIN, COMPACTIONS_MAX)
            .min(reserve / (nodes * FILES_PER_COMPACTION * file))
            .max(1);
        ResourceSizes {
            machine,
            nodes_on_machine: nodes,
            memory,
            block_cache: inputs.block_cache.unwrap_or(cache),
            write_buffers,
            dot_cache: memory / 16,
            record_cache: memory / 10,
            file,
            open_files,
            compactions,
            http: default_http_memory(memory / 16),
            requests: (memory / 16).min(quorate_node::Limits::default().requests_bytes_max),
            disk_backlog: (memory / 16).clamp(DISK_BACKLOG_BYTES_MIN, DISK_BACKLOG_BYTES_MAX),
            send_queue: (memory / 16).max(32 * MIB),
            quic_connections: (memory / MEMORY_PER_QUIC_CONNECTION).max(QUIC_CONNECTIONS_MIN),
            quic_buffers: (memory / 16).max(64 * MIB),
            quic_windows: memory / 32,
        }
    }

    /// Returns a warning if the node's share of the machine's memory is below `required_bytes`.
    pub(super) fn memory_warning(&self, required_bytes: u64) -> Option<String> {
        let share = self.machine.memory_bytes / self.nodes_on_machine as u64;
        if share >= required_bytes {
            return None;
        }
        Some(format!(
            "not enough memory: {} MiB per node available, {} MiB required; add memory or run \
             fewer nodes on this machine",
            share >> 20,
            required_bytes >> 20
        ))
    }
}

impl NodeConfig {
    /// Returns the bytes of memory that this node needs, and the keys that raise this figure.
    pub(crate) fn required_memory(&self) -> (u64, Vec<&'static str>) {
        let backlog = self.notify_backlog_bytes;
        let sizes = [
            ("block_cache_bytes", self.block_cache_bytes),
            ("http_body_bytes_max", self.frontends.body_bytes_max),
            ("http_response_bytes_max", self.frontends.response_bytes_max),
            // The minimum share has room for a backlog of this size.
            (
                "notify_backlog_bytes",
                (backlog > 128 * MIB).then_some(backlog),
            ),
        ];
        let (keys, sizes): (Vec<&str>, Vec<usize>) = sizes
            .into_iter()
            .filter_map(|(key, size)| Some((key, size?)))
            .unzip();
        let explicit = sizes
            .into_iter()
            .fold(UNCACHED_BYTES, usize::saturating_add);
        let (bytes, keys) = match self.memory_bytes {
            Some(budget) if keys.is_empty() || budget >= explicit => (budget, vec!["memory_bytes"]),
            None if explicit <= AUTO_MEMORY_BYTES_MIN => (AUTO_MEMORY_BYTES_MIN, Vec::new()),
            _ => (explicit, keys),
        };
        (bytes as u64, keys)
    }
}

/// Returns the default memory limit for HTTP request bodies or responses, given the memory
/// available to each.
pub(super) fn default_http_memory(available: usize) -> usize {
    available.min(quorate_gateway::Limits::default().body_bytes_max)
}

pub(super) fn saturating_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Formats the sizes for the output of `--check-config`.
impl fmt::Display for ResourceSizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  machine      memory {} MiB, cores {}, nodes {}",
            self.machine.memory_bytes >> 20,
            self.machine.cores,
            self.nodes_on_machine
        )?;
        writeln!(
            f,
            "  memory       {} MiB for this node: block cache {} MiB, write buffers {} MiB",
            self.memory / MIB,
            self.block_cache / MIB,
            self.write_buffers / MIB
        )?;
        write!(
            f,
            "  database     file size {} MiB, max open files {}, concurrent compactions {}",
            self.file / MIB,
            self.open_files,
            self.compactions
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn inputs(nodes: usize, disk_bytes: u64) -> SizingInputs {
        SizingInputs {
            nodes_on_machine: nodes,
            nodes_in_process: nodes,
            disk_bytes,
            memory: None,
            block_cache: None,
            block_cache_max: usize::MAX,
        }
    }

    fn choose(memory_bytes: u64, cores: usize, inputs: SizingInputs) -> ResourceSizes {
        let machine = HostResources {
            memory_bytes,
            cores,
            open_files: 1 << 20,
        };
        ResourceSizes::choose(machine, inputs)
    }

    /// The expected sizes match the table in `docs/reference/configuration.md`.
    #[test]
    fn sizes_grow_with_the_machine() {
        let row = |memory, cores, disk| {
            let sizes = choose(memory, cores, inputs(1, disk));
            let bytes = [
                sizes.block_cache,
                sizes.write_buffers,
                sizes.http,
                sizes.file,
            ];
            (bytes.map(|b| b / MIB), sizes.open_files, sizes.compactions)
        };
        assert_eq!(row(GIB / 2, 1, 10 * GIB), ([32, 64, 32, 16], 2048, 2));
        assert_eq!(row(2 * GIB, 1, 100 * GIB), ([416, 256, 128, 64], 8192, 2));
        assert_eq!(
            row(16 * GIB, 4, 2000 * GIB),
            ([4000, 256, 256, 64], 65_536, 4)
        );
    }

    #[test]
    fn caches_and_queues_leave_an_eighth_of_the_memory() {
        for nodes in [1, 2, 8] {
            for share in [GIB / 2, GIB, 2 * GIB, 64 * GIB] {
                let s = choose(share * nodes as u64, 8, inputs(nodes, 1000 * GIB));
                let queues = 2 * s.http + s.requests + s.disk_backlog + 2 * s.send_queue;
                let caches = s.block_cache + s.dot_cache + s.record_cache;
                let all = (caches + s.write_buffers + queues) as u64;
                assert!(all <= share / 8 * 7, "{s:?}");
            }
        }
    }

    #[test]
    fn a_small_share_of_the_memory_gets_a_warning() {
        let warning = |nodes| choose(GIB, 1, inputs(nodes, GIB)).memory_warning(GIB / 2);
        assert_eq!(warning(2), None);
        let warning = warning(24).unwrap();
        assert!(warning.contains("42 MiB per node"), "{warning}");
    }

    #[test]
    fn compactions_fit_into_the_disk_reserve() {
        for disk in [GIB / 4, 4 * GIB, 16 * GIB, 100 * GIB, 10_000 * GIB] {
            for memory in [GIB / 2, 64 * GIB] {
                let s = choose(memory, 64, inputs(1, disk));
                let written = (s.compactions * FILES_PER_COMPACTION * s.file) as u64;
                assert!(written <= DiskReserve::Auto.bytes_for(disk), "{s:?}");
            }
        }
    }

    #[test]
    fn file_size_grows_to_respect_the_open_file_limit() {
        let sizes = choose(2 * GIB, 1, inputs(1, 1000 * GIB));
        assert_eq!((sizes.open_files, sizes.file), (8192, 125 * MIB));
    }
}
