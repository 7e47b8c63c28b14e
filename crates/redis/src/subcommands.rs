//! Predicts from its name alone whether Quorate would reject a command.

use crate::{Command, rejected};

/// Partially supported commands, with the subcommands that always work.
const IN_PART: &[(&str, &str)] = &[
    (
        "client",
        "getname id info list no-evict no-touch setinfo setname",
    ),
    ("command", "count docs info list"),
    ("config", "get resetstat rewrite"),
    ("function", "flush"),
    ("pubsub", "channels numpat numsub"),
    ("script", "exists flush load"),
];

/// Returns the reason why Quorate would reject a command from another server's command statistics,
/// or `None` if it is supported. Both names must be lowercase.
#[must_use]
pub fn rejection_reason(name: &str, subcommand: Option<&str>) -> Option<&'static str> {
    if Command::find_by_name(name.as_bytes()).is_none() {
        let known = rejected::find(name.as_bytes());
        return Some(known.map_or("unsupported command", |(_, reason)| reason));
    }
    let working = IN_PART.iter().find(|(command, _)| *command == name);
    match (name, subcommand.zip(working)) {
        ("config", Some(("set", _))) => {
            Some("settings that affect command behavior cannot be changed")
        }
        (_, Some((subcommand, (_, supported))))
            if !supported
                .split(' ')
                .any(|candidate| candidate == subcommand) =>
        {
            Some("unsupported subcommand")
        }
        _ => None,
    }
}
