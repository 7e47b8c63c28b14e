//! The file descriptor limit, and its division among the nodes of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The minimum open file limit. A node refuses to start with less, because a large database has
/// hundreds of files and every client needs a socket.
const LIMIT_MIN: u64 = 1024;
/// The recommended open file limit. With less, a node logs a warning, because it would reject many
/// HTTP clients.
const LIMIT_RECOMMENDED: u64 = 4096;

/// The limits for one node. The remaining descriptors are for QUIC, logs, and the database's other
/// files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileDescriptorLimits {
    /// The maximum number of open database files.
    pub(crate) database: u32,
    /// The maximum number of HTTP connections.
    pub(crate) http: usize,
}

impl FileDescriptorLimits {
    /// Divides the process's limit among its nodes. Each node uses half of its share for the
    /// database and a quarter for HTTP. HTTP connections can therefore never prevent the database
    /// from opening a file.
    pub(crate) fn per_node(limit: u64, nodes: usize) -> FileDescriptorLimits {
        let share = limit / nodes.max(1) as u64;
        FileDescriptorLimits {
            database: u32::try_from(share / 2).unwrap_or(u32::MAX),
            http: usize::try_from(share / 4).unwrap_or(usize::MAX).max(1),
        }
    }
}

/// Raises the limit as far as possible without privileges, and returns it.
pub(crate) fn raise_to_maximum() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // `None` means no limit.
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let effective = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    effective.unwrap_or(u64::MAX)
}

/// Like [`raise_to_maximum`], and checks that the limit is high enough for a node.
///
/// # Errors
///
/// Returns the limit as the error if it is below [`LIMIT_MIN`].
pub(crate) fn raise_and_check() -> Result<u64, u64> {
    let effective = raise_to_maximum();
    if effective < LIMIT_MIN {
        return Err(effective);
    }
    if effective < LIMIT_RECOMMENDED {
        tracing::warn!(
            limit = effective,
            "open file limit is low, HTTP connections may be rejected; raise it with `ulimit \
             -n` or LimitNOFILE="
        );
    }
    Ok(effective)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_connections_leave_enough_files_for_the_database() {
        for (limit, nodes, database, http) in [
            (1024, 1, 512, 256),
            (1100, 3, 183, 91),
            (524_288, 1, 262_144, 131_072),
            (u64::MAX, 1, u32::MAX, usize::MAX / 4),
        ] {
            assert_eq!(
                FileDescriptorLimits::per_node(limit, nodes),
                FileDescriptorLimits { database, http }
            );
        }
    }
}
