//! The files of a cluster's [first token](FirstToken).

use std::path::Path;
use std::{fs, io};

use quorate_access::FirstToken;

use super::files::{InitError, io_error, write};

/// The file with the token, relative to `client.toml`. It has the form of an HTTP header, for
/// `curl -H @FILE`. `client.toml` has no key for it, because clients reject unknown keys.
pub(crate) const TOKEN_FILE: &str = "client/token.header";

/// The file in the CA's directory with the hash, for the configurations that containers generate.
const HASH_FILE: &str = "first-token.hash";

/// Writes the token and its hash into a new cluster directory.
pub(crate) fn save(dir: &Path, first: &FirstToken, token: &str) -> Result<(), InitError> {
    let header = format!("Authorization: Bearer {token}\n");
    write(&dir.join(TOKEN_FILE), &header, 0o600)?;
    write(
        &dir.join("ca").join(HASH_FILE),
        &format!("{first}\n"),
        0o644,
    )
}

/// Whether a cluster directory was created with a first token, as since 0.4.0.
pub(crate) fn was_created(dir: &Path) -> bool {
    dir.join("ca").join(HASH_FILE).exists() || dir.join(TOKEN_FILE).exists()
}

/// Reads the hash from the CA's directory. A cluster from before 0.4.0 has none.
pub(crate) fn load(ca: &Path) -> Result<Option<FirstToken>, InitError> {
    let path = ca.join(HASH_FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(io_error("read", &path))?,
    };
    let first = text.trim().parse().map_err(|reason| {
        InitError::Options(format!("failed to parse {}: {reason}", path.display()))
    })?;
    Ok(Some(first))
}
