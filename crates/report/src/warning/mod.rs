//! Typed warnings, like Ceph's health checks. Programs match the code, and people read the message.

mod codes;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use codes::{Severity, WarningCode};

use crate::machines::{MachineMap, group_in_order};

/// A condition that an operator should know about.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Warning {
    /// The stable identifier of the condition.
    pub code: WarningCode,
    /// The severity of the condition.
    pub severity: Severity,
    /// The names of the affected nodes. Empty if the condition is not specific to a node.
    pub nodes: Vec<String>,
    /// A description for operators. It may change in any version, so do not parse it.
    pub message: String,
    /// Keeps warnings with the same code but different causes from being grouped.
    #[serde(skip)]
    cause: String,
}

impl Warning {
    /// Creates a warning. The message states the condition, then the facts, then one hint.
    #[must_use]
    pub fn new(code: WarningCode, message: impl Into<String>) -> Warning {
        Warning {
            code,
            severity: code.severity(),
            nodes: Vec::new(),
            message: message.into(),
            cause: String::new(),
        }
    }

    /// Creates a warning about one node.
    #[must_use]
    pub fn for_node(code: WarningCode, node: &str, message: String) -> Warning {
        Warning::new(code, message).with_nodes(&[node])
    }

    /// Sets the affected nodes.
    #[must_use]
    pub fn with_nodes(mut self, nodes: &[&str]) -> Warning {
        self.nodes = nodes.iter().map(|&node| node.to_owned()).collect();
        self
    }

    /// Restricts [grouping](Warning::group_by_machine) to warnings with an equal cause.
    #[must_use]
    pub fn with_cause(mut self, cause: &str) -> Warning {
        cause.clone_into(&mut self.cause);
        self
    }

    /// Merges single-node warnings that have the same code, cause and machine. The result keeps the
    /// position and message of the first one, and lists all nodes.
    #[must_use]
    pub fn group_by_machine(warnings: &[Warning], machines: &MachineMap) -> Vec<Warning> {
        let groups = group_in_order(
            warnings.iter().enumerate(),
            |&(index, warning)| match &warning.nodes[..] {
                [node] => Ok((warning.code, &warning.cause, machines.machine(node))),
                _ => Err(index),
            },
        );
        groups
            .into_iter()
            .map(|group| {
                let mut first = group[0].1.clone();
                if group.len() == 1 {
                    return first;
                }
                let nodes: Vec<_> = group
                    .iter()
                    .map(|(_, warning)| &*warning.nodes[0])
                    .collect();
                first.message += &format!(" Affects {}.", machines.names(&nodes).join(", "));
                first.with_nodes(&nodes)
            })
            .collect()
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]: {}", self.severity, self.code, self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::WarningCode::{DiskFull, DiskSlow, QuorumUnavailable};
    use super::*;

    #[test]
    fn grouping_uses_code_cause_and_machine_but_not_the_message() {
        let machines = MachineMap::new([("a", "db1"), ("b", "db1"), ("c", "db2")]);
        let on = |node, code| Warning::for_node(code, node, "Text.".to_owned());
        let mut warnings = vec![
            on("a", DiskFull),
            on("c", DiskFull),
            on("a", DiskSlow),
            on("b", DiskSlow).with_cause("other"),
            Warning::new(QuorumUnavailable, "Text."),
            Warning::new(QuorumUnavailable, "Text."),
        ];
        assert_eq!(Warning::group_by_machine(&warnings, &machines), warnings);
        warnings.push(Warning::for_node(DiskFull, "b", "Other text.".to_owned()));
        let grouped = Warning::group_by_machine(&warnings, &machines);
        assert_eq!(grouped[1..], warnings[1..6]);
        assert_eq!(grouped[0].nodes, ["a", "b"]);
        assert_eq!(
            grouped[0].to_string(),
            "critical[disk_full]: Text. Affects db1 (2 nodes)."
        );
    }
}
