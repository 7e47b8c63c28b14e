//! A cluster of `quorate server` processes in a temporary directory.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::binary::{CommandOutput, quorate_command, run};
use crate::http;
use crate::open::{OPEN_SETTINGS, remove_first_token, without_open_settings};
use crate::ports::{add_node_ports, free_address, free_base_port};
use crate::process::{BOUND, Process, wait_until};

/// A cluster whose nodes are processes. Dropping it ends them. It is [open](OPEN_SETTINGS),
/// unless [`Cluster::init_with_defaults`] has created it.
#[derive(Debug)]
pub struct Cluster {
    // Declared first, because the processes must end before the directory is deleted.
    nodes: Vec<Option<Process>>,
    /// The number of nodes in the first layout.
    members: u16,
    host: String,
    base_port: u16,
    is_open: bool,
    dir: TempDir,
}

impl Cluster {
    /// Creates a cluster of `nodes` nodes, starts them, and waits until all are ready.
    ///
    /// # Panics
    /// If a node does not become ready.
    #[must_use]
    pub fn start(nodes: u16) -> Cluster {
        Cluster::start_with(nodes, |_, _| {})
    }

    /// Like [`Cluster::start`]. `settings` gets each node's number, and changes its command.
    ///
    /// # Panics
    /// If a node does not become ready.
    #[must_use]
    pub fn start_with(nodes: u16, settings: impl Fn(u16, &mut Command)) -> Cluster {
        let mut cluster = Cluster::init(nodes);
        cluster.start_all_with(settings);
        cluster
    }

    /// Like [`Cluster::start_with`], with a port for Redis clients on each node. Also returns their
    /// addresses.
    ///
    /// # Panics
    /// If a node does not become ready.
    #[must_use]
    pub fn start_for_redis(nodes: u16, settings: impl Fn(&mut Command)) -> (Cluster, Vec<String>) {
        let addresses: Vec<String> = (0..nodes).map(|_| free_address()).collect();
        let cluster = Cluster::start_with(nodes, |number, server| {
            settings(server.args(["--redis-listen", &addresses[usize::from(number) - 1]]));
        });
        (cluster, addresses)
    }

    /// Creates a cluster without starting its nodes.
    ///
    /// # Panics
    /// If `quorate init` fails.
    #[must_use]
    pub fn init(nodes: u16) -> Cluster {
        Cluster::init_with_capacity(nodes, 0)
    }

    /// Like [`Cluster::init`], and reserves ports for `room` more nodes that may be enrolled later.
    ///
    /// # Panics
    /// If `quorate init` fails.
    #[must_use]
    pub fn init_with_capacity(nodes: u16, room: u16) -> Cluster {
        Cluster::init_as(nodes, room, &[])
    }

    /// Like [`Cluster::init_with_capacity`], with additional arguments for `quorate init`.
    ///
    /// # Panics
    /// If `quorate init` fails.
    #[must_use]
    pub fn init_as(nodes: u16, room: u16, more: &[&str]) -> Cluster {
        Cluster::init_by(quorate_command(), nodes, room, more)
    }

    /// Like [`Cluster::init_as`], with another binary, for example that of an earlier version.
    ///
    /// # Panics
    /// If its `init` fails.
    #[must_use]
    pub fn init_by(init: Command, nodes: u16, room: u16, more: &[&str]) -> Cluster {
        let cluster = Cluster::run_init(init, nodes, room, more);
        remove_first_token(&cluster.path("cluster"));
        cluster
    }

    /// Like [`Cluster::init_as`], with the files and the settings that a user gets: clients need a
    /// [token](Cluster::first_token), and must create their buckets.
    ///
    /// # Panics
    /// If `quorate init` fails.
    #[must_use]
    pub fn init_with_defaults(nodes: u16, room: u16, more: &[&str]) -> Cluster {
        Cluster {
            is_open: false,
            ..Cluster::run_init(quorate_command(), nodes, room, more)
        }
    }

    fn run_init(mut init: Command, nodes: u16, room: u16, more: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().expect("a temporary directory");
        // Machines with several nodes count down from the base port.
        let machines_max = if more.contains(&"--nodes-per-machine") {
            u16::midpoint(nodes, room)
        } else {
            room / 2
        };
        let base_port = free_base_port(machines_max + nodes + room) + machines_max;
        let cluster = Cluster {
            nodes: (0..nodes + room).map(|_| None).collect(),
            members: nodes,
            host: "127.0.0.1".to_owned(),
            base_port,
            is_open: true,
            dir,
        };
        // Only this process shall receive Ctrl-C. It then removes the directory.
        init.process_group(0)
            .arg("init")
            .arg(cluster.path("cluster"))
            .args(["--nodes", &nodes.to_string()])
            .args(more);
        let _ = run(init.args(["--base-port", &base_port.to_string()])).expect(0);
        add_node_ports(&cluster.path("cluster"));
        cluster
    }

    /// A cluster that exists already, with its files in the folder `cluster` of this directory.
    #[must_use]
    pub fn existing(dir: TempDir, host: &str, base_port: u16, nodes: u16) -> Cluster {
        Cluster {
            nodes: (0..nodes).map(|_| None).collect(),
            members: nodes,
            host: host.to_owned(),
            base_port,
            is_open: true,
            dir,
        }
    }

    /// The temporary directory that contains the cluster's directory. It is deleted with the
    /// cluster.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The path of the clients' configuration.
    #[must_use]
    pub fn client_config(&self) -> PathBuf {
        self.path("cluster/client.toml")
    }

    /// The token that `quorate init` has created.
    ///
    /// # Panics
    /// If its file is missing or invalid.
    #[must_use]
    pub fn first_token(&self) -> String {
        let header = std::fs::read_to_string(self.path("cluster/client/token.header"));
        let header = header.expect("the token file");
        let token = header.trim_end().strip_prefix("Authorization: Bearer ");
        token.expect("an HTTP header").to_owned()
    }

    /// The path of a node's configuration. Nodes are numbered from 1.
    #[must_use]
    pub fn node_config(&self, number: u16) -> PathBuf {
        self.path(&format!("cluster/node-{number}.toml"))
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data_dir(&self, number: u16) -> PathBuf {
        self.path(&format!("cluster/node-{number}/data"))
    }

    /// Enrolls the next node, which is in no layout yet, and starts it. Returns the path of its
    /// `node.json`, which describes the node.
    ///
    /// # Panics
    /// If `quorate enroll` fails.
    pub fn enroll(&mut self, number: u16) -> PathBuf {
        let file = self.enroll_as(number, &[]);
        self.start_node(number);
        file
    }

    /// Enrolls the next node with additional arguments, and does not start it. Returns the path of
    /// its `node.json`.
    ///
    /// # Panics
    /// If `quorate enroll` fails.
    #[must_use]
    pub fn enroll_as(&self, number: u16, more: &[&str]) -> PathBuf {
        let dir = self.path("cluster");
        let name = format!("node-{number}");
        let mut enroll = quorate_command();
        enroll.arg("enroll").arg(&dir).args(["--name", &name]);
        let _ = run(enroll.args(more)).expect(0);
        dir.join(name).join("node.json")
    }

    /// The address where a node listens, both for QUIC and for HTTP.
    #[must_use]
    pub fn address(&self, number: u16) -> String {
        format!("{}:{}", self.host, self.base_port + number)
    }

    /// The HTTP address of a machine with several nodes. Such machines are numbered from 1, in the
    /// order of their creation.
    #[must_use]
    pub fn machine_address(&self, number: u16) -> String {
        format!("{}:{}", self.host, self.base_port + 1 - number)
    }

    /// The URL of a node.
    #[must_use]
    pub fn origin(&self, number: u16) -> String {
        format!("http://{}", self.address(number))
    }

    /// The URL of a key at a node.
    #[must_use]
    pub fn url(&self, number: u16, bucket: &str, key: &str) -> String {
        format!(
            "http://{}/v1/buckets/{bucket}/keys/{key}",
            self.address(number)
        )
    }

    /// The command that starts a node.
    #[must_use]
    pub fn server(&self, number: u16) -> Command {
        let mut server = quorate_command();
        server
            .arg("server")
            .arg("--config")
            .arg(self.node_config(number));
        if !self.is_open {
            without_open_settings(&mut server);
        }
        server
    }

    /// The command that runs a line of shell and then starts a node. The line can set resource
    /// limits and ignore signals, because both survive `exec`. The process id stays the same.
    #[must_use]
    pub fn server_after(&self, number: u16, line: &str) -> Command {
        let server = self.server(number);
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &format!("{line}; exec \"$@\""), "sh"])
            .arg(server.get_program())
            .args(server.get_args());
        if self.is_open {
            command.envs(OPEN_SETTINGS);
        }
        command
    }

    /// Starts the nodes of the first layout, and waits until all are ready.
    ///
    /// # Panics
    /// If a node does not become ready.
    pub fn start_all(&mut self) {
        self.start_all_with(|_, _| {});
    }

    /// Like [`Cluster::start_all`]. `settings` gets each node's number, and changes its command.
    ///
    /// # Panics
    /// If a node does not become ready.
    pub fn start_all_with(&mut self, settings: impl Fn(u16, &mut Command)) {
        for number in 1..=self.members {
            self.start_node_with(number, &settings);
        }
        self.await_all();
    }

    /// Starts a node and does not wait until it is ready.
    pub fn start_node(&mut self, number: u16) {
        self.start_node_as(number, &mut self.server(number));
    }

    /// Like [`Cluster::start_node`]. `settings` gets the node's number, and changes its command.
    pub fn start_node_with(&mut self, number: u16, settings: impl Fn(u16, &mut Command)) {
        let mut server = self.server(number);
        settings(number, &mut server);
        self.start_node_as(number, &mut server);
    }

    /// Starts a node with the given command and does not wait until it is ready.
    pub fn start_node_as(&mut self, number: u16, command: &mut Command) {
        let process = Process::start(command, self.dir.path(), &format!("node-{number}"));
        self.nodes[usize::from(number) - 1] = Some(process);
    }

    /// A node's process.
    ///
    /// # Panics
    /// If the node was not started.
    pub fn node(&mut self, number: u16) -> &mut Process {
        self.nodes[usize::from(number) - 1]
            .as_mut()
            .expect("the node was started")
    }

    /// Forgets a node whose process has ended by itself.
    pub fn forget_node(&mut self, number: u16) {
        self.nodes[usize::from(number) - 1] = None;
    }

    /// Ends a node with SIGTERM, and waits until it has ended.
    ///
    /// # Panics
    /// If it does not end within `bound`, or reports a failure.
    pub fn stop_node(&mut self, number: u16, bound: Duration) {
        self.node(number).stop(bound);
        self.forget_node(number);
    }

    /// Ends a node with SIGKILL.
    pub fn kill_node(&mut self, number: u16) {
        self.kill_nodes(&[number]);
    }

    /// Sends SIGKILL to all these nodes, and then waits until all of them have ended.
    pub fn kill_nodes(&mut self, numbers: &[u16]) {
        for number in numbers {
            self.node(*number).signal(Signal::KILL);
        }
        for number in numbers {
            let _ = self.node(*number).ended(Duration::from_secs(10));
            self.nodes[usize::from(*number) - 1] = None;
        }
    }

    /// Waits until every running node is ready.
    ///
    /// # Panics
    /// If a node does not become ready in time.
    pub fn await_all(&self) {
        for number in 1..=self.nodes.len() as u16 {
            if self.nodes[usize::from(number) - 1].is_some() {
                self.await_node(number);
            }
        }
    }

    /// Waits until a node is ready.
    ///
    /// # Panics
    /// If it does not become ready in time.
    pub fn await_node(&self, number: u16) {
        let address = self.address(number);
        let timeout = format!("{}s", crate::START_MAX.as_secs());
        self.ok(&["ready", "--endpoint", &address, "--timeout", &timeout]);
    }

    /// Whether each node of the first layout is connected to all others.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let others = Some(i64::from(self.members) - 1);
        (1..=self.members).all(|number| self.metric(number, "quorate_peers_up") == others)
    }

    /// The value of a node's metric that has no labels; `None` if the node does not respond.
    #[must_use]
    pub fn metric(&self, number: u16, name: &str) -> Option<i64> {
        self.metric_as(None, number, name)
    }

    /// Like [`Cluster::metric`], for a node that may ask for a token.
    #[must_use]
    pub fn metric_as(&self, token: Option<&str>, number: u16, name: &str) -> Option<i64> {
        let mut request = http().get(format!("{}/metrics", self.origin(number)));
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut response = request.call().ok()?;
        let text = response.body_mut().read_to_string().ok()?;
        let line = text
            .lines()
            .find(|line| line.split(' ').next() == Some(name))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    /// Waits until a node's metric has an expected value. Panics after [`BOUND`].
    #[track_caller]
    pub fn await_metric(&self, number: u16, name: &str, expected: impl Fn(i64) -> bool) {
        self.await_metric_as(None, number, name, expected);
    }

    /// Like [`Cluster::await_metric`], for a node that may ask for a token.
    #[track_caller]
    pub fn await_metric_as(
        &self,
        token: Option<&str>,
        number: u16,
        name: &str,
        expected: impl Fn(i64) -> bool,
    ) {
        let value = || self.metric_as(token, number, name);
        let is_reached = wait_until(BOUND, || value().is_some_and(&expected));
        assert!(is_reached, "node {number}: {name} is {:?}", value());
    }

    /// A CLI command for this cluster.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = quorate_command();
        command
            .args(arguments)
            .env("QUORATE_CONFIG", self.client_config());
        command
    }

    /// Runs a CLI command against this cluster.
    pub fn cli(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments))
    }

    /// Runs a CLI command that must succeed.
    ///
    /// # Panics
    /// If it fails.
    #[track_caller]
    pub fn ok(&self, arguments: &[&str]) -> CommandOutput {
        self.cli(arguments).expect(0)
    }
}
