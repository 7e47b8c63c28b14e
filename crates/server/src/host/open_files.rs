//! The file descriptor limit, and its division among the nodes of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// With a lower limit a node does not start. A large database has hundreds of files, and every
/// client needs a socket.
const LIMIT_MIN: u64 = 1024;
/// With a lower limit a node logs a warning, because it would reject many HTTP clients.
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
    pub(crate) fn of(limit: u64, nodes: usize) -> FileDescriptorLimits {
        let own = limit / nodes.max(1) as u64;
        FileDescriptorLimits {
            database: u32::try_from(own / 2).unwrap_or(u32::MAX),
            http: usize::try_from(own / 4).unwrap_or(usize::MAX).max(1),
        }
    }
}

/// Raises the limit as far as possible without privileges, and returns it.
pub(crate) fn highest_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // `None` means no limit.
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let now = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    now.unwrap_or(u64::MAX)
}

/// Like [`highest_limit`], and checks that the limit is high enough for a node.
///
/// # Errors
///
/// The limit, if it is too low.
pub(crate) fn raise() -> Result<u64, u64> {
    let now = highest_limit();
    if now < LIMIT_MIN {
        return Err(now);
    }
    if now < LIMIT_RECOMMENDED {
        tracing::warn!(
            limit = now,
            "open file limit is low, HTTP connections may be rejected; raise it with `ulimit \
             -n` or LimitNOFILE="
        );
    }
    Ok(now)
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
                FileDescriptorLimits::of(limit, nodes),
                FileDescriptorLimits { database, http }
            );
        }
    }
}
