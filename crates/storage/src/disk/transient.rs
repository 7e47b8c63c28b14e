//! Distinguishes transient failures from permanent ones. A full disk and too many open files are
//! transient, because the node can continue with the same disk.
//!
//! RocksDB reports a failure as text that contains the message of the operating system. This module
//! searches for these messages, because the text is all that remains after RocksDB has stopped its
//! background work.

use std::io;

use rustix::io::Errno;

/// The transient errors: the disk or the quota is full, a file would exceed its size limit, or no
/// file descriptors are left.
const TRANSIENT: [Errno; 5] = [
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::FBIG,
    Errno::MFILE,
    Errno::NFILE,
];

/// Whether the cause of a failed write, sync or open is transient. `reason` is the message of a
/// [`CommitEvent::DiskFailed`](crate::CommitEvent::DiskFailed), an
/// [`OpenError`](super::OpenError) or an I/O error.
///
/// After a transient failure the database can be closed and opened again. The new open recovers
/// from the log, as after a crash. After any other failure, do not trust the disk.
#[must_use]
pub fn is_transient(reason: &str) -> bool {
    TRANSIENT
        .iter()
        .any(|errno| reason.contains(&strerror(*errno)))
}

/// Returns the C library's message for an error number. RocksDB uses the same messages.
fn strerror(errno: Errno) -> String {
    let text = io::Error::from(errno).to_string();
    match text.split_once(" (os error") {
        Some((message, _)) => message.to_owned(),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_a_temporary_error_and_a_broken_one_is_not() {
        for (reason, expected) in [
            (
                "IO error: No space left on device: While appending to file: db/8.log",
                true,
            ),
            (
                "IO error: While open a file for random read: db/8.log: Too many open files",
                true,
            ),
            (
                "IO error: While appending to file: db/8.log: File too large",
                true,
            ),
            (
                "IO error: While fdatasync: db/8.log: Input/output error",
                false,
            ),
            ("Corruption: block checksum mismatch", false),
        ] {
            assert_eq!(is_transient(reason), expected, "{reason}");
        }
        assert!(is_transient(&io::Error::from(Errno::NOSPC).to_string()));
        assert!(!is_transient(&io::Error::from(Errno::IO).to_string()));
    }
}
