//! What benchmarks need in addition to [`Cluster`], which starts and stops the server processes.

use std::process::Command;

use quorate_tests::{Cluster, quorate_command};

/// Creates a cluster with one process per machine, and starts the processes without waiting for
/// them. `configure` gets each server command, and returns the command to run. Also returns the
/// process ids.
pub fn start_machines(
    machines: u16,
    nodes_per_machine: u16,
    configure: impl Fn(Command) -> Command,
) -> (Cluster, Vec<u32>) {
    let options = ["--nodes-per-machine", &nodes_per_machine.to_string()];
    let mut cluster = Cluster::init_as(machines * nodes_per_machine, 0, &options);
    let mut pids = Vec::new();
    for machine in 1..=machines {
        let mut config = cluster.node_config(machine);
        if nodes_per_machine > 1 {
            config.set_file_name(format!("machine-{machine}.toml"));
        }
        let mut server = quorate_command();
        server.args(["server", "--config"]).arg(config);
        cluster.start_node_as(machine, &mut configure(server));
        pids.push(cluster.node(machine).id());
    }
    (cluster, pids)
}

/// Returns a `quorate` command that runs in the cluster's directory. Spaces separate the arguments.
pub fn command(cluster: &Cluster, arguments: &str) -> Command {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let mut command = cluster.command(&arguments);
    command.current_dir(cluster.dir());
    command
}
