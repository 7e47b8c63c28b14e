//! Clusters at feature level 1, as they are during a rolling upgrade from 0.3.0.

use std::fs;
use std::path::Path;

use serde_json::Value as Json;

/// Lowers the feature level in all layout files of a cluster directory. Call it before the first
/// start of its nodes.
///
/// # Panics
/// If the directory differs from the one that `quorate init` writes.
pub fn set_first_feature_level(dir: &Path) {
    let entries = fs::read_dir(dir).expect("init created it");
    let dirs = entries.map(|entry| entry.expect("a readable entry").path());
    for dir in dirs.chain([dir.to_owned()]) {
        let file = dir.join("layout.json");
        if file.exists() {
            let text = fs::read(&file).expect("init wrote it");
            let mut layout: Json = serde_json::from_slice(&text).expect("a layout is JSON");
            layout["level"] = 1.into();
            fs::write(&file, layout.to_string()).expect("the layout can be written");
        }
    }
}
