//! Checks the file permissions of a node's data directory.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Returns the directory's mode if it grants any access to its group or to other users.
fn mode_if_shared(dir: &Path) -> Option<u32> {
    // Ignore metadata errors here, because opening the directory reports them.
    let mode = dir.metadata().ok()?.permissions().mode() & 0o777;
    (mode & 0o077 != 0).then_some(mode)
}

/// Warns if other users of the machine may be able to read the stored data.
pub(crate) fn warn_if_shared(node: &str, dir: &Path) {
    if let Some(mode) = mode_if_shared(dir) {
        tracing::warn!(
            node,
            data_dir = %dir.display(),
            mode = format!("{mode:04o}"),
            "data directory may be accessible to other users; restrict it with chmod 700"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use super::*;

    #[test]
    fn only_the_owner_may_have_permissions() {
        let dir = tempfile::tempdir().unwrap();
        for (mode, found) in [
            (0o700, None),
            (0o750, Some(0o750)),
            (0o701, Some(0o701)),
            (0o755, Some(0o755)),
        ] {
            fs::set_permissions(dir.path(), Permissions::from_mode(mode)).unwrap();
            assert_eq!(mode_if_shared(dir.path()), found);
        }
        assert_eq!(mode_if_shared(&dir.path().join("none")), None);
    }
}
