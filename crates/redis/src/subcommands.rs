//! Predicts from its name alone whether Quorate would reject a command.

use crate::{Command, rejected};

/// The commands that Quorate has only in part, with the subcommands that always work.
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

/// Why Quorate rejects a command that another server has counted. `None` if Quorate has it. Both
/// names are in small letters.
#[must_use]
pub fn rejection_of(name: &str, subcommand: Option<&str>) -> Option<&'static str> {
    if Command::named(name.as_bytes()).is_none() {
        let known = rejected::find(name.as_bytes());
        return Some(known.map_or("unsupported command", |(_, why)| why));
    }
    let working = IN_PART.iter().find(|(command, _)| *command == name);
    match (name, subcommand.zip(working)) {
        ("config", Some(("set", _))) => {
            Some("settings that affect command behavior cannot be changed")
        }
        (_, Some((subcommand, (_, all)))) if !all.split(' ').any(|one| one == subcommand) => {
            Some("unsupported subcommand")
        }
        _ => None,
    }
}
