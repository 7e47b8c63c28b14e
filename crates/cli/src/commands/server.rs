//! `quorate server`

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{ArgMatches, Command};
use quorate_server::config::{KEYS, Key};
use quorate_server::{NodeConfig, RunningNode, RunningNodes};
use tracing::{error, info};

use crate::failure::Failure;
use crate::logging;
use crate::output::{self, Format};
use crate::runtime;

/// Run one node, or all nodes of a machine
///
/// Reads the configuration file, then QUORATE_… environment variables, then the flags. Later values
/// override earlier ones. On SIGTERM or SIGINT the node accepts no new requests, answers those in
/// progress, closes its files and exits. A second signal ends it at once, without losing
/// acknowledged writes.
///
/// If the file has a table [nodes.NAME] for each node of a machine, one process runs all of them.
/// If one of them cannot run, for example because a file is corrupt, the others go on. `quorate
/// status` then says why, and the process starts it as soon as it can run.
#[derive(clap::Args)]
pub(crate) struct ServerArgs {
    /// The configuration, which `quorate init` writes
    #[arg(long, value_name = "FILE")]
    config: PathBuf,

    /// Check whether the node could start with this configuration, explain the configuration, and
    /// exit
    #[arg(long)]
    check_config: bool,

    #[command(flatten)]
    keys: ConfigFlags<false>,
}

/// A flag for each key of the configuration, generated from the server's table. With `GATEWAY`,
/// only for the keys that a gateway without a node has too.
pub(super) struct ConfigFlags<const GATEWAY: bool>(pub(super) BTreeMap<String, String>);

impl<const GATEWAY: bool> ConfigFlags<GATEWAY> {
    fn keys() -> impl Iterator<Item = &'static Key> {
        KEYS.iter().filter(|key| !GATEWAY || key.is_for_gateways())
    }
}

impl<const GATEWAY: bool> clap::Args for ConfigFlags<GATEWAY> {
    fn augment_args(command: Command) -> Command {
        let flags = Self::keys().map(|key| {
            let help = match key.default {
                Some(default) => format!(
                    "{} [default: {default}] [env: {}]",
                    key.meaning,
                    key.variable()
                ),
                None => format!("{} [env: {}]", key.meaning, key.variable()),
            };
            clap::Arg::new(key.name)
                .long(key.name.replace('_', "-"))
                .value_name("VALUE")
                .help(help)
                .help_heading("Keys of the configuration")
        });
        command.args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const GATEWAY: bool> clap::FromArgMatches for ConfigFlags<GATEWAY> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = Self::keys().filter_map(|key| {
            let value = matches.get_one::<String>(key.name)?;
            Some((key.name.to_owned(), value.clone()))
        });
        Ok(ConfigFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl ServerArgs {
    pub(crate) fn run(self, format: Format, log: &str) -> Result<(), Failure> {
        let configs =
            NodeConfig::load_all(&self.config, environment(), self.keys.0).map_err(Failure::new)?;
        if self.check_config {
            let checked = configs.iter().map(NodeConfig::check);
            let explained: Result<Vec<String>, _> =
                checked.map(|c| c.map(|c| c.to_string())).collect();
            let explained = explained.map_err(Failure::new)?.join("\n\n");
            return match format {
                Format::Json => {
                    output::json(&serde_json::json!({ "valid": true, "explained": explained }))
                }
                Format::Table => output::lines(explained.trim_end()),
            };
        }
        logging::start(log, configs[0].log_format)?;
        run_nodes(configs)
    }
}

/// The environment variables that are valid UTF-8. No valid setting needs the others.
pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Runs the nodes until they have ended. On SIGHUP they read their certificate files again.
fn run_nodes(configs: Vec<NodeConfig>) -> Result<(), Failure> {
    let count = configs.len();
    runtime::block_on(async move {
        let stop = runtime::stop_signal()?;
        let mut reload = runtime::reload_signal()?;
        let mut nodes = RunningNodes::start(configs).map_err(|error| match count {
            1 => Failure::new(error.source),
            _ => Failure::new(error),
        })?;
        let mut stop = std::pin::pin!(stop);
        let signal = loop {
            tokio::select! {
                (node, ended) = nodes.wait_for_any() => {
                    if count > 1 {
                        error!(node, "the node has ended, so the others of this process end too");
                    }
                    return ended.and(nodes.stop()).map_err(Failure::new);
                }
                _ = reload.recv() => nodes.iter().for_each(RunningNode::reload),
                signal = &mut stop => break signal,
            }
        };
        info!(signal, "closing");
        let again = runtime::stop_signal()?;
        nodes.request_stop();
        tokio::select! {
            ended = nodes.wait_for_all() => ended.map_err(Failure::new),
            signal = again => {
                // Exit here instead of returning, because dropping a node would wait for it.
                output::remark(&format!("error: {signal} before the node was closed"));
                std::process::exit(1);
            }
        }
    })
}
