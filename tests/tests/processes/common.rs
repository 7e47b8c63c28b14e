//! What several modules need: a gateway, and nodes for Redis clients.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, Process, START_MAX, free_address, is_ok, wait_until};

/// How long a gateway may take to become ready.
const READY_MAX: Duration = Duration::from_secs(20);

/// Starts a gateway with a client certificate of its own, and returns its address.
pub(crate) fn start_gateway(cluster: &Cluster, roles: &[&str], more: &[&str]) -> (Process, String) {
    let dir = cluster.dir().join("gateway");
    let files = dir.to_str().expect("a text");
    let mut issue = vec!["certificates", "issue", "gateway", files];
    issue.extend(roles.iter().flat_map(|role| ["--role", role]));
    cluster.ok(&issue);
    let address = free_address();
    let mut gateway = Command::new(quorate_tests::quorate());
    gateway.args(["gateway", "--http-listen", &address, "--config"]);
    gateway.arg(dir.join("client.toml")).args(more);
    let process = Process::start(&mut gateway, cluster.dir(), "gateway");
    let ready = format!("http://{address}/readyz");

    assert!(wait_until(READY_MAX, || is_ok(&ready)), "{}", process.log());
    (process, address)
}

/// Starts nodes with these options. Returns their addresses for Redis clients.
pub(crate) fn start_redis(nodes: u16, options: &[&str]) -> (Cluster, Vec<String>) {
    Cluster::start_for_redis(nodes, |server| {
        // The allocator keeps freed memory for a second. The peak of a request would then include
        // the memory of earlier ones, depending on the speed of the machine.
        server.env("MIMALLOC_PURGE_DELAY", "0").args(options);
    })
}

/// Sends these commands, and returns all replies.
pub(crate) fn ask_redis(address: &str, commands: &str) -> String {
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(START_MAX)).unwrap();
    let commands = format!("{commands}QUIT\r\n");
    client.write_all(commands.as_bytes()).unwrap();
    std::io::read_to_string(client).unwrap()
}
