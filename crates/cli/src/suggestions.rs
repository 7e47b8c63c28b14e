//! Suggestions for unknown subcommands.
//!
//! Clap's fuzzy matching is too loose for short words: for `cluster add`, it suggests unrelated
//! commands. This module suggests synonyms first, and similar names only for likely typos.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use quorate_protocol::escape;

/// For each command, the synonyms that users of other databases may try. `*` matches any word that
/// is not a typo of an existing command.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("access", &["auth", "role", "token", "user"]),
    ("access create", &["access add", "access grant"]),
    (
        "access revoke",
        &["access delete", "access remove", "certificates revoke"],
    ),
    ("backup", &["snapshot"]),
    ("backup create", &["backup run", "backup save"]),
    ("backup prune", &["backup delete", "backup remove"]),
    ("bucket create", &["bucket add", "bucket new"]),
    (
        "bucket drop",
        &["bucket delete", "bucket remove", "bucket rm"],
    ),
    ("bucket list", &["bucket ls"]),
    ("bucket show", &["bucket get", "bucket info"]),
    ("bucket update", &["bucket alter", "bucket set"]),
    ("bucket create --keyspace", &["keyspace create"]),
    ("certificates", &["certs", "certificates list"]),
    ("cluster", &["layout", "member", "node"]),
    ("cluster apply", &["cluster commit"]),
    ("cluster join", &["cluster add", "cluster add-node"]),
    (
        "cluster leave",
        &[
            "decommission",
            "cluster decommission",
            "cluster delete",
            "cluster remove",
            "cluster remove-node",
            "cluster rm",
        ],
    ),
    ("cluster revert", &["cluster cancel", "cluster clear"]),
    (
        "counter add",
        &[
            "incr",
            "increment",
            "counter decr",
            "counter decrement",
            "counter incr",
            "counter increment",
        ],
    ),
    ("counter delete", &["counter reset"]),
    ("delete", &["del", "remove", "rm"]),
    ("export", &["dump"]),
    ("get", &["cat", "read"]),
    ("init", &["cluster create", "cluster init"]),
    ("list", &["keys", "ls", "range", "scan"]),
    ("map update", &["map put", "map set"]),
    ("put", &["insert", "write", "set *"]),
    ("repair", &["cluster repair"]),
    ("keyspace alter", &["keyspace update"]),
    ("server", &["run", "start"]),
    ("set get", &["set list", "set members"]),
    (
        "status",
        &[
            "health",
            "info",
            "nodes",
            "cluster health",
            "cluster info",
            "cluster list",
            "cluster members",
            "cluster nodes",
            "cluster show",
            "cluster status",
        ],
    ),
    ("--version", &["version"]),
];

/// Turns the help or version into a usage error if the user has not asked for it. The parser reads
/// a key such as `-h7Qz` as `-h` and further flags.
pub(crate) fn reject_accidental_help(error: Error, arguments: &[OsString]) -> Error {
    let (short, long) = match error.kind() {
        ErrorKind::DisplayHelp => ("-h", "--help"),
        ErrorKind::DisplayVersion => ("-V", "--version"),
        _ => return error,
    };
    let mut options = arguments
        .iter()
        .map(|argument| argument.to_string_lossy())
        .filter(|argument| argument.starts_with(short) || argument == long);
    match options.next() {
        Some(option) if option != short && option != long => {
            let message = format!(
                "unexpected argument '{}'; to pass it as a value, put -- before it\n",
                escape(&option)
            );
            Error::raw(ErrorKind::UnknownArgument, message)
        }
        _ => error,
    }
}

/// Replaces the suggestions of an unknown-subcommand error. Other errors pass unchanged.
pub(crate) fn add_suggestions(mut error: Error, root: &Command, arguments: &[OsString]) -> Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand).cloned()
    else {
        return error;
    };
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    // Commands are nested at most two levels deep.
    let mut preceding = arguments.iter().take_while(|argument| **argument != *word);
    let group = preceding.find_map(|argument| root.find_subcommand(argument));
    let prefix = group.map_or(String::new(), |group| format!("{} ", group.get_name()));

    let mut commands = synonyms(&format!("{prefix}{word}"));
    if commands.is_empty() && group.is_none() {
        let groups = root
            .get_subcommands()
            .filter(|command| command.find_subcommand(&word).is_some());
        commands.extend(groups.map(|group| format!("{} {word}", group.get_name())));
    }
    if commands.is_empty() {
        let names = group
            .unwrap_or(root)
            .get_subcommands()
            .map(Command::get_name);
        let similar = names.filter(|name| is_typo(&word, name));
        commands.extend(similar.map(|name| format!("{prefix}{name}")));
    }
    if commands.is_empty() {
        commands = synonyms(&format!("{prefix}*"));
    }

    let tip = if commands.is_empty() {
        format!("see `quorate {prefix}--help` for available commands")
    } else {
        format!(
            "did you mean `quorate {}`?",
            commands.join("` or `quorate ")
        )
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(vec![tip.into()]),
    );
    error
}

fn synonyms(guess: &str) -> Vec<String> {
    let rows = SYNONYMS
        .iter()
        .filter(|(_, guesses)| guesses.contains(&guess));
    rows.map(|(command, _)| (*command).to_owned()).collect()
}

/// Whether `word` abbreviates `name`, or differs by at most one edit per four letters.
fn is_typo(word: &str, name: &str) -> bool {
    let word = word.to_lowercase();
    (word.len() >= 3 && name.starts_with(&word))
        || strsim::osa_distance(&word, name) <= (name.len() / 4).max(1)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    fn parse_error(line: &str) -> Error {
        let arguments: Vec<_> = line.split(' ').map(OsString::from).collect();
        let parser = Cli::command().no_binary_name(true);
        let error = parser.try_get_matches_from(&arguments).unwrap_err();
        add_suggestions(error, &Cli::command(), &arguments)
    }

    #[test]
    fn every_synonym_suggests_an_existing_command() {
        for (command, guesses) in SYNONYMS {
            let value = if command.contains(" --") { " x" } else { "" };
            let help = parse_error(&format!("{command}{value} --help"));
            assert_eq!(help.exit_code(), 0, "{help}");
            for guess in *guesses {
                let text = parse_error(guess).to_string();
                assert!(text.contains(&format!("`quorate {command}`?")), "{text}");
            }
        }
    }

    #[test]
    fn unrelated_commands_are_not_suggested() {
        for (line, tip) in [
            ("-o json cluster add node-4", "`quorate cluster join`?"),
            ("cluster jion", "`quorate cluster join`?"),
            ("set ad", "`quorate set add`?"),
            ("restore backup", "`quorate backup restore`?"),
            ("cluster rebalance", "`quorate cluster --help`"),
        ] {
            let text = parse_error(line).to_string();
            assert!(text.contains(tip), "{text}");
            assert_eq!(text.matches("tip:").count(), 1, "{text}");
        }
    }
}
