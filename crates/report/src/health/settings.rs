//! Checks the settings that must match on all nodes.

use std::collections::BTreeMap;

use quorate_protocol::ClusterStatus;

use crate::machines::MachineMap;
use crate::warning::{Warning, WarningCode};

/// Returns one warning per setting that differs between nodes. Each warning names the nodes that do
/// not use the most common value.
pub(super) fn mismatch_warnings(status: &ClusterStatus, machines: &MachineMap) -> Vec<Warning> {
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for node in &status.nodes {
        for (setting, value) in &node.cluster_settings {
            let values = settings.entry(setting).or_default();
            values.entry(value).or_default().push(&node.name);
        }
    }
    let mut warnings = Vec::new();
    for (setting, values) in settings {
        let mut groups: Vec<(&str, Vec<&str>)> = values.into_iter().collect();
        groups.sort_by_key(|(_, nodes)| nodes.len());
        let Some(((common_value, _), minorities @ [_, ..])) = groups.split_last() else {
            continue;
        };
        let differences: Vec<String> = minorities
            .iter()
            .map(|(value, nodes)| format!("{value} on {}", machines.names(nodes).join(", ")))
            .collect();
        let nodes: Vec<&str> = minorities
            .iter()
            .flat_map(|(_, nodes)| nodes.iter().copied())
            .collect();
        let message = format!(
            "Setting `{setting}` differs between nodes: {}; {common_value} elsewhere. Use the \
             same value on all nodes, and restart them one at a time.",
            differences.join("; ")
        );
        warnings.push(Warning::new(WarningCode::SettingsMismatch, message).with_nodes(&nodes));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{assert_warning, first_layout, status};

    #[test]
    fn a_differing_setting_names_the_minority() {
        let layout = first_layout(&["eu"; 3]);
        let mut status = status(&layout);
        for (node, value) in status.nodes.iter_mut().zip(["false", "true", "false"]) {
            node.cluster_settings = [("auto_create_buckets", value), ("max_siblings", "64")]
                .map(|(setting, value)| (setting.to_owned(), value.to_owned()))
                .into();
        }
        assert_warning(
            &mismatch_warnings(&status, &MachineMap::from_specs(layout.nodes())),
            WarningCode::SettingsMismatch,
            &["node-2"],
            &["`auto_create_buckets`", "true on node-2; false elsewhere"],
        );
    }
}
