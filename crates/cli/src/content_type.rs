//! Guesses the media type of a file from its name.

/// Returns the media type for a file name, or `None` if unknown. The list is deliberately limited
/// to text and formats that browsers can display. For other types, set the media type explicitly.
pub(crate) fn guess(name: &str) -> Option<&'static str> {
    let (_, extension) = name.rsplit_once('.')?;
    Some(match extension.to_ascii_lowercase().as_str() {
        "html" | "htm" => "text/html",
        "css" => "text/css",
        "js" | "mjs" => "text/javascript",
        "md" => "text/markdown",
        "csv" => "text/csv",
        "txt" | "rs" | "c" | "h" | "cc" | "cpp" | "hpp" | "py" | "sh" | "s" | "asm" => "text/plain",
        "json" => "application/json",
        "toml" => "application/toml",
        "yaml" | "yml" => "application/yaml",
        "xml" => "application/xml",
        "pdf" => "application/pdf",
        "wasm" => "application/wasm",
        "gz" => "application/gzip",
        "zip" => "application/zip",
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "svg" => "image/svg+xml",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::guess;

    #[test]
    fn uses_the_last_extension_case_insensitively() {
        assert_eq!(guess("a/b.tar.GZ"), Some("application/gzip"));
        assert_eq!(guess("README"), None);
        assert_eq!(guess("lib.rs"), Some("text/plain"));
        assert_eq!(guess(".gitignore"), None);
    }
}
