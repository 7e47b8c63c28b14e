//! Rejects flags that a command would otherwise ignore.
//!
//! Prefer clap's `conflicts_with` and `requires`. The rules here are those that clap cannot
//! express: they depend on a value, or must exempt environment variables, which users export once
//! for all commands.

use clap::ArgMatches;
use clap::parser::ValueSource;
use quorate_access::Role;
use url::Url;

use crate::commands::bench::{OperationMix, Protocol, WriteKind};
use crate::failure::Failure;
use crate::output::Format;

/// Returns a usage error for the first flag that has no effect.
pub(crate) fn check(mut matches: &ArgMatches) -> Result<(), Failure> {
    let mut command = Vec::new();
    while let Some((name, nested)) = matches.subcommand() {
        command.push(name);
        matches = nested;
    }
    let flags = Flags(matches);
    match command[..] {
        ["completions" | "gateway" | "lock"] => {
            flags.reject_json("this command does not support JSON output")
        }
        ["server"] if !flags.has("check_config") => {
            flags.reject_json("the log format is set by --log-format")
        }
        ["man"] if !flags.has("dir") => flags.reject_json("man pages do not support JSON output"),
        ["get"] if flags.has("file") => flags.reject_json("--file writes the raw value"),
        ["backup", "list" | "prune" | "verify"] | ["certificates", "create-ca"] => {
            flags.reject_connection()
        }
        ["certificates", "renew"] if flags.has("offline") => flags.reject_connection(),
        ["import"] if flags.has("check") => {
            flags.reject_connection()?;
            flags.reject(&["w", "pw", "dw", "timeout"], "--check is a dry run")
        }
        ["import"] if !flags.has("url") => {
            flags.reject(&["from_ca", "from_certificate"], "requires --from")?;
            if flags.has("dirs") || flags.has("key") {
                return Ok(());
            }
            flags.reject(&["value_bytes_max"], "requires --key, --dir or --from")
        }
        ["bench"] => check_bench(&flags),
        ["access", "create"] | ["certificates", "issue"] if flags.has("buckets") => {
            let roles = matches.get_many::<Role>("roles");
            if roles.is_some_and(|mut roles| roles.all(|role| *role == Role::Metrics)) {
                return Err(ignored_flag_error(
                    "--bucket",
                    "the metrics role is cluster-wide",
                ));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn check_bench(flags: &Flags<'_>) -> Result<(), Failure> {
    if let Some(url) = flags.0.get_one::<Url>("urls") {
        let reason = "--url selects the servers";
        if flags.has("endpoints") {
            return Err(ignored_flag_error("--endpoint", reason));
        }
        flags.reject(&["config", "client_region"], reason)?;
        if Protocol::of(url) != Some(Protocol::Http) {
            let ids = ["bucket", "r", "pr", "w", "pw", "dw"];
            flags.reject(&ids, "this protocol has no buckets or quorums")?;
        }
    }
    let mix = flags.0.get_one("mix");
    if flags.has("overwrite") || !mix.is_some_and(OperationMix::is_put_only) {
        return Ok(());
    }
    match flags.0.get_one("write_kind") {
        Some(WriteKind::New | WriteKind::IfAbsent) => flags.reject(
            &["r", "pr", "keys", "preload"],
            "this workload only writes new keys",
        ),
        Some(WriteKind::Increment) => flags.reject(
            &["r", "pr", "size", "preload"],
            "this workload only increments counters",
        ),
        _ => Ok(()),
    }
}

/// The flags of the innermost subcommand.
struct Flags<'a>(&'a ArgMatches);

impl Flags<'_> {
    /// Returns whether the argument with this id was passed on the command line.
    fn has(&self, id: &str) -> bool {
        self.0.value_source(id) == Some(ValueSource::CommandLine)
    }

    /// Rejects any of these arguments that was passed. Each id must match its flag's long name.
    fn reject(&self, ids: &[&str], reason: &str) -> Result<(), Failure> {
        match ids.iter().find(|id| self.has(id)) {
            Some(id) => Err(ignored_flag_error(
                &format!("--{}", id.replace('_', "-")),
                reason,
            )),
            None => Ok(()),
        }
    }

    fn reject_json(&self, reason: &str) -> Result<(), Failure> {
        if self.0.get_one("output") == Some(&Format::Json) {
            return Err(ignored_flag_error("-o json", reason));
        }
        Ok(())
    }

    fn reject_connection(&self) -> Result<(), Failure> {
        let reason = "this command does not connect to the cluster";
        if self.has("endpoints") {
            return Err(ignored_flag_error("--endpoint", reason));
        }
        self.reject(&["client_region"], reason)
    }
}

fn ignored_flag_error(flag: &str, reason: &str) -> Failure {
    Failure::Usage(format!("{flag} has no effect: {reason}; remove the flag"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    fn validate(line: &str) -> Result<(), String> {
        let parser = Cli::command().no_binary_name(true);
        let matches = parser.try_get_matches_from(line.split_whitespace());
        check(&matches.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_without_effect_are_rejected() {
        // Each line is valid without the part in brackets.
        for line in [
            "[-o json] gateway",
            "lock b k [-o json] -- true",
            "completions bash [-o json]",
            "server --config f [-o json]",
            "man [-o json]",
            "get b k --file f [-o json]",
            "backup list --from d [--endpoint h:1]",
            "backup verify --from d [--client-region eu]",
            "backup prune --from d --keep 1d [--endpoint h:1]",
            "certificates create-ca d [--endpoint h:1]",
            "certificates renew --offline [--endpoint h:1]",
            "certificates issue app d --role metrics [--bucket b]",
            "access create app --role metrics [--bucket b]",
            "import --from redis://h --check [--w all]",
            "import f [--from-ca f]",
            "import f [--value-bytes-max 9]",
            "bench --mix put [--r 1]",
            "bench --mix 1:0 [--keys 9]",
            "bench --mix put --write increment [--size 9]",
            "bench --url http://h [--endpoint h:1]",
            "bench --url redis://h [--w all]",
            "repair [--timeout 1h]",
        ] {
            let parts: Vec<_> = line.split(['[', ']']).collect();
            assert_eq!(validate(&[parts[0], parts[2]].concat()), Ok(()), "{line}");
            let error = validate(&parts.concat()).expect_err(line);
            assert!(
                error.contains(parts[1].split(' ').next().unwrap()),
                "{error}"
            );
        }
    }

    #[test]
    fn the_same_flags_are_accepted_where_they_apply() {
        for line in [
            "server --config f --check-config -o json",
            "man --dir d -o json",
            "certificates renew --endpoint h:1",
            "access create app --role metrics,read --bucket b",
            "import b --dir d --value-bytes-max 9",
            "import --from rediss://h --check --from-ca f --value-bytes-max 9",
            "bench --mix put --overwrite --keys 9",
            "bench --mix put --write blind --keys 9 --preload 0",
            "bench --url http://h --bucket b --w all",
        ] {
            assert_eq!(validate(line), Ok(()), "{line}");
        }
    }
}
