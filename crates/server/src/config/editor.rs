//! Adds nodes to an existing configuration file, and keeps its settings and comments.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml_edit::{DocumentMut, Item, RawString, Table, value};

use super::key::Scope;
use super::sources::{load_text, read_file};
use super::{ConfigError, KEYS, NodeConfig};

/// The keys that name the files in a node's directory.
const FILE_KEYS: [(&str, &str); 6] = [
    ("layout", "layout.json"),
    ("node", "node.json"),
    ("secret", "secret"),
    ("ca", "ca.pem"),
    ("certificate", "node.pem"),
    ("key", "node.key"),
];

/// A configuration file in memory, with one `[nodes.NAME]` table per node.
pub(crate) struct ConfigEditor {
    path: PathBuf,
    document: DocumentMut,
}

impl ConfigEditor {
    /// Reads a valid file, and moves the settings of single nodes from the top level into the
    /// nodes' tables, so that a new node does not inherit them.
    pub(crate) fn open(path: &Path) -> Result<ConfigEditor, ConfigError> {
        let syntax_error = |reason: String| ConfigError::Syntax {
            path: path.to_owned(),
            reason,
        };
        let text = read_file(path)?;
        load_text(path, &text, [], BTreeMap::new())?;
        let document = text.parse::<DocumentMut>();
        let mut editor = ConfigEditor {
            path: path.to_owned(),
            document: document.map_err(|error| syntax_error(error.to_string()))?,
        };
        let is_single_node = !editor.document.contains_key("nodes");
        if is_single_node {
            editor.create_node_table();
        }
        let tables = editor.document["nodes"].as_table();
        if !tables.is_some_and(|nodes| nodes.iter().all(|(_, node)| node.is_table())) {
            let reason = "cannot edit inline tables; write one [nodes.NAME] table per node";
            return Err(syntax_error(reason.to_owned()));
        }
        let keys: Vec<String> = editor
            .document
            .iter()
            .map(|(key, _)| key.to_owned())
            .filter(|key| is_unique(key) || (is_single_node && !is_inherited(key)))
            .collect();
        for key in keys {
            editor.move_into_node_tables(&key);
        }
        Ok(editor)
    }

    /// Replaces the `name` key with an empty table, which takes over its comments.
    fn create_node_table(&mut self) {
        let (key, name) = self
            .document
            .remove_entry("name")
            .expect("a valid file names its node");
        let mut table = Table::new();
        let above = key.leaf_decor().prefix().and_then(RawString::as_str);
        let above = above.unwrap_or_default().trim_start();
        table.decor_mut().set_prefix(format!("\n{above}"));
        if let Some(beside) = name.as_value().and_then(|name| name.decor().suffix()) {
            table.decor_mut().set_suffix(beside.clone());
        }
        let name = match name.as_integer() {
            Some(number) => number.to_string(),
            None => name.as_str().unwrap_or_default().to_owned(),
        };
        let mut nodes = Table::new();
        nodes.set_implicit(true);
        nodes.insert(&name, Item::Table(table));
        self.document.insert("nodes", Item::Table(nodes));
    }

    fn move_into_node_tables(&mut self, key: &str) {
        let Some((formatted, item)) = self.document.remove_entry(key) else {
            return;
        };
        let tables = self.nodes().iter_mut();
        for table in tables.filter_map(|(_, node)| node.as_table_mut()) {
            if !table.contains_key(key) {
                table.insert_formatted(&formatted, item.clone());
            }
        }
    }

    fn nodes(&mut self) -> &mut Table {
        let nodes = self.document["nodes"].as_table_mut();
        nodes.expect("checked when the file was opened")
    }

    fn node(&mut self, name: &str) -> &mut Table {
        let node = self.nodes()[name].as_table_mut();
        node.expect("checked when the file was opened")
    }

    /// Turns the client addresses of `node` into those of its machine, unless that has its own.
    pub(crate) fn share_addresses(&mut self, node: &NodeConfig) {
        if node.machine.http.is_none() {
            self.share_address(&node.name, "http_listen");
            if node.machine.admin.is_none() {
                self.share_address(&node.name, "admin_listen");
            }
        }
        if node.machine.redis.is_none() {
            self.share_address(&node.name, "redis_listen");
        }
    }

    fn share_address(&mut self, node: &str, key: &str) {
        let Some((old, address)) = self.node(node).remove_entry(key) else {
            return;
        };
        let new = toml_edit::Key::new(format!("machine_{key}"));
        let new = new.with_leaf_decor(old.leaf_decor().clone());
        self.document.insert_formatted(&new, address);
    }

    /// Adds a node with the settings of `template`, and with another QUIC port. Its files are in
    /// the directory `name`.
    pub(crate) fn add_node(&mut self, name: &str, template: &str, port: u16) {
        let source = self.node(template);
        let data_dir = source["data_dir"].as_str().unwrap_or_default();
        let mut table = Table::new();
        table["data_dir"] = value(adjacent_data_dir(data_dir, template, name));
        for key in ["quic_listen", "advertise"] {
            let address = source.get(key).and_then(Item::as_str);
            if let Some((host, _)) = address.and_then(|address| address.rsplit_once(':')) {
                table[key] = value(format!("{host}:{port}"));
            }
        }
        for (key, file) in FILE_KEYS {
            table[key] = value(format!("{name}/{file}"));
        }
        for (key, item) in source.iter().filter(|(key, _)| is_inherited(key)) {
            table[key] = item.clone();
        }
        self.nodes().insert(name, Item::Table(table));
    }

    /// Parses the edited file as a server would, but without environment variables and flags.
    pub(crate) fn configs(&self) -> Result<Vec<NodeConfig>, ConfigError> {
        load_text(&self.path, &self.text(), [], BTreeMap::new())
    }

    pub(crate) fn text(&self) -> String {
        self.document.to_string()
    }
}

fn is_unique(name: &str) -> bool {
    KEYS.iter()
        .any(|key| key.name == name && key.scope == Scope::Unique)
}

/// Whether a new node takes this setting from an existing one. One CA node per machine is enough.
fn is_inherited(name: &str) -> bool {
    !is_unique(name) && name != "ca_dir" && FILE_KEYS.iter().all(|(key, _)| *key != name)
}

/// Returns a data directory for the node `name` beside `existing`, which belongs to `template`.
fn adjacent_data_dir(existing: &str, template: &str, name: &str) -> String {
    let existing = existing.trim_end_matches('/');
    let path = Path::new(existing);
    let adjacent = match path.parent() {
        Some(parent) if parent.ends_with(template) && path.ends_with("data") => {
            parent.with_file_name(name).join("data")
        }
        _ if path.ends_with(template) => path.with_file_name(name),
        _ => return format!("{existing}-{name}"),
    };
    adjacent.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_data_directories_are_beside_the_existing_one() {
        for (existing, expected) in [
            ("a/data", "b/data"),
            ("/ssd/a/data/", "/ssd/b/data"),
            ("/ssd/a", "/ssd/b"),
            ("/ssd/quorate", "/ssd/quorate-b"),
            ("/a/ssd/data", "/a/ssd/data-b"),
        ] {
            assert_eq!(adjacent_data_dir(existing, "a", "b"), expected);
        }
    }
}
