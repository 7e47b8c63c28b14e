//! The source of a script, its SHA-1 digest and its shebang flags.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;

use crate::Failure;

/// The maximum length of a first line that begins with `#!`, in bytes.
const SHEBANG_BYTES_MAX: usize = 256;

/// A client's Lua script. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Script(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    text: Bytes,
    digest: String,
    /// Where the Lua code begins in `text`.
    code_start: usize,
    may_write: bool,
}

impl Script {
    /// Parses the shebang and copies the text, so that the script does not pin a larger buffer. The
    /// text is not compiled here, because only child processes run Lua.
    ///
    /// # Errors
    /// [`Failure::Shebang`] if the shebang line, such as `#!lua flags=no-writes`, is invalid.
    pub fn new(text: Bytes) -> Result<Script, Failure> {
        let (code_start, may_write) = read_shebang(&text).map_err(Failure::Shebang)?;
        Ok(Script(Arc::new(Inner {
            digest: digest(&text),
            text: Bytes::copy_from_slice(&text),
            code_start,
            may_write,
        })))
    }

    /// The SHA-1 digest of the text in lower case, by which clients name the script.
    #[must_use]
    pub fn digest(&self) -> &str {
        &self.0.digest
    }

    /// The text, as the client has sent it.
    #[must_use]
    pub fn text(&self) -> &Bytes {
        &self.0.text
    }

    /// False if the script has the flag `no-writes`. The caller must reject its writes.
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.0.may_write
    }

    /// Returns the text without the shebang. The line break is kept, so that errors have the right
    /// line numbers.
    pub(crate) fn code(&self) -> &[u8] {
        &self.0.text[self.0.code_start..]
    }
}

pub(crate) fn digest(text: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, text);
    let mut digits = String::with_capacity(40);
    for byte in digest.as_ref() {
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}

/// Returns the length of the shebang, and whether the script may write. The error messages match
/// those of Redis.
fn read_shebang(text: &[u8]) -> Result<(usize, bool), String> {
    if !text.starts_with(b"#!") {
        return Ok((0, true));
    }
    let end = text
        .iter()
        .take(SHEBANG_BYTES_MAX)
        .position(|byte| *byte == b'\n')
        .ok_or("Invalid script shebang")?;
    let line = String::from_utf8_lossy(&text[..end]);
    let mut words = line.split_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("Unexpected engine in script shebang: {engine}"));
    }
    let mut may_write = true;
    for option in words {
        let flags = option
            .strip_prefix("flags=")
            .ok_or_else(|| format!("Unknown lua shebang option: {option}"))?;
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => may_write = false,
                // Ignore these flags: they concern Redis states and modes that Quorate does not
                // have.
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok((end, may_write))
}
