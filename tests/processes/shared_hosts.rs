//! Two names or addresses of one host. The hosts are network namespaces, so they have the same
//! kernel, boot id, machine id and host name, like containers or cloned virtual machines.

use std::path::Path;
use std::process::Command;

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, CommandOutput, Process, START_MAX, run, wait_until};
use serde_json::{Value, json};

use crate::common::assert_says;

/// Creates the first host, `db1`, with `$1` as its `/etc/hosts`.
const FIRST_HOST: &str = r#"
    echo 10.9.0.1 db1 >"$1"
    mount --bind "$1" /etc/hosts
    ip link set lo up
    ip link add name eth0 type veth peer name eth1
    ip address add 10.9.0.1/24 dev eth0
    ip link set eth0 up"#;

/// Creates a second host with three addresses. `$1` is the process id of the first host.
const SECOND_HOST: &str = r#"
    nsenter --target "$1" --net ip link set eth1 netns $$
    ip link set lo up
    for address in 2 3 4; do ip address add 10.9.0.$address/24 dev eth1; done
    ip link set eth1 up"#;

/// A process that keeps the namespaces of a host alive.
struct Host(Process);

impl Host {
    fn start(unshare: &mut Command, script: &str, argument: &str, dir: &Path, name: &str) -> Host {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin {script}; echo up; exec sleep 600");
        unshare.args(["sh", "-ec", &script, "sh", argument]);
        let process = Process::start(unshare, dir, name);
        assert!(
            wait_until(START_MAX, || process.stdout() == "up\n"),
            "this test needs user namespaces and iproute2: {}",
            process.log()
        );
        Host(process)
    }

    /// Returns a command that runs `inner` on this host.
    fn command(&self, inner: &Command) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.0.id().to_string()])
            .args(["--user", "--preserve-credentials", "--mount", "--net"])
            .arg(inner.get_program())
            .args(inner.get_args());
        for (name, value) in inner.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
    }

    fn cli(&self, cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(&cluster.command(arguments)))
    }

    fn start_node(&self, cluster: &mut Cluster, number: u16) {
        let mut server = self.command(&cluster.server(number));
        cluster.start_node_as(number, &mut server);
    }
}

/// Waits until a command's `shared_host` warnings name exactly these groups of nodes.
#[track_caller]
fn await_shared_hosts(command: impl Fn() -> CommandOutput, expected: &Value) {
    let is_expected = || {
        let output = command();
        if output.code != Some(0) {
            return false;
        }
        let report = output.json();
        let groups: Value = report["warnings"]
            .as_array()
            .expect("a list")
            .iter()
            .filter(|warning| warning["code"] == "shared_host")
            .map(|warning| warning["nodes"].clone())
            .collect();
        groups == *expected
    };
    assert!(wait_until(BOUND, is_expected), "{:?}", command());
}

#[test]
#[ignore = "needs user namespaces"]
fn status_and_plan_report_a_host_with_several_names() {
    let options = ["--host", "db1,10.9.0.1,10.9.0.2", "--partitions", "16"];
    let mut cluster = Cluster::init_as(3, 2, &options);
    let dir = cluster.dir().to_owned();
    let hosts_file = dir.join("hosts").display().to_string();
    let mut unshare = Command::new("unshare");
    let db1 = Host::start(unshare.arg("-rmn"), FIRST_HOST, &hosts_file, &dir, "db1");
    let mut unshare = db1.command(Command::new("unshare").arg("-n"));
    let db1_process = db1.0.id().to_string();
    let db2 = Host::start(&mut unshare, SECOND_HOST, &db1_process, &dir, "db2");

    db1.start_node(&mut cluster, 1);
    db1.start_node(&mut cluster, 2);
    db2.start_node(&mut cluster, 3);
    await_shared_hosts(
        || db1.cli(&cluster, &["status", "-o", "json"]),
        &json!([["node-1", "node-2"]]),
    );
    assert_says(
        db1.cli(&cluster, &["status", "--check"]).expect(1).text(),
        "warning[shared_host]: Replicas may share host db1 (also 10.9.0.1): node-1, node-2",
    );

    // Once node 3 is replaced, only the joining nodes know that they share a host.
    let fourth = cluster.enroll_as(4, &["--host", "10.9.0.3"]);
    let fifth = cluster.enroll_as(5, &["--host", "10.9.0.4"]);
    db2.start_node(&mut cluster, 4);
    db2.start_node(&mut cluster, 5);
    cluster.kill_node(3);
    let plan = || {
        let mut plan = cluster.command(&["cluster", "plan", "-o", "json", "--dead", "node-3"]);
        plan.arg("--join").arg(&fourth).arg("--join").arg(&fifth);
        run(&mut db1.command(&plan))
    };
    await_shared_hosts(plan, &json!([["node-1", "node-2"], ["node-4", "node-5"]]));
}

#[test]
#[ignore = "needs user namespaces"]
fn the_ipv6_wildcard_serves_ipv4_despite_bindv6only() {
    let mut cluster = Cluster::init(1);
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "--net"]);
    let script = "\nip link set lo up; echo 1 >/proc/sys/net/ipv6/bindv6only";
    let host = Host::start(&mut unshare, script, "", cluster.dir(), "host");
    let mut server = cluster.server(1);
    server
        .env("QUORATE_HTTP_LISTEN", "[::]:8080")
        .env("QUORATE_HTTP_AUTHENTICATION", "token")
        .env("QUORATE_HTTP_INSECURE", "true");
    cluster.start_node_as(1, &mut host.command(&server));
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--noproxy", "*", "http://127.0.0.1:8080/healthz"]);
    let responds = || host.command(&curl).output().unwrap().status.success();
    assert!(wait_until(START_MAX, responds), "{}", cluster.node(1).log());
}
