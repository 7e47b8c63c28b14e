//! Shared helpers: commands, a gateway, nodes for Redis clients, and clients with tokens.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use quorate_tests::{Cluster, Process, START_MAX, free_address, http, is_ok, wait_until};

/// How long a gateway may take to become ready.
const READY_MAX: Duration = Duration::from_secs(20);

/// Runs a command whose arguments contain no spaces, and expects this exit code. Returns all that
/// it has printed.
#[track_caller]
pub(crate) fn run(cluster: &Cluster, code: i32, line: &str) -> String {
    let done = cluster
        .cli(&line.split(' ').collect::<Vec<_>>())
        .expect(code);
    format!("{}{}", done.text(), done.stderr)
}

#[track_caller]
pub(crate) fn assert_says(text: &str, words: &str) {
    assert!(text.contains(words), "{words:?} is not in {text}");
}

/// Waits until the log has `words` at least `count` times, and returns it. Nodes write their logs
/// in the background, so a line can appear after the response to its request.
#[track_caller]
pub(crate) fn await_log(process: &Process, words: &str, count: usize) -> String {
    let is_logged = wait_until(START_MAX, || process.log().matches(words).count() >= count);
    let log = process.log();
    assert!(is_logged, "{words:?} is not {count} times in {log}");
    log
}

/// Starts a gateway with a client certificate of its own, and returns its address.
pub(crate) fn start_gateway(cluster: &Cluster, roles: &[&str], more: &[&str]) -> (Process, String) {
    let dir = cluster.dir().join("gateway");
    let files = dir.to_str().expect("a text");
    let mut issue = vec!["certificates", "issue", "gateway", files];
    issue.extend(roles.iter().flat_map(|role| ["--role", role]));
    cluster.ok(&issue);
    let address = free_address();
    let mut gateway = quorate_tests::quorate_command();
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

/// Creates the first Redis database, with transactions across hash tags.
pub(crate) fn allow_non_atomic_multi(cluster: &Cluster) {
    run(
        cluster,
        0,
        "bucket create redis-0 --kind redis --non-atomic-multi true",
    );
}

/// Sends these commands, and returns all replies.
pub(crate) fn call_redis(address: &str, commands: &str) -> String {
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(START_MAX)).unwrap();
    let commands = format!("{commands}QUIT\r\n");
    client.write_all(commands.as_bytes()).unwrap();
    std::io::read_to_string(client).unwrap()
}

/// Creates a credential that may read and write all buckets. Returns its token.
pub(crate) fn create_token(cluster: &Cluster, name: &str) -> String {
    let created = cluster.ok(&["access", "create", name, "--role", "write"]);
    created.text().trim().to_owned()
}

/// An HTTP client of one node, with a token and a keep-alive connection. Paths begin with the
/// bucket. A request returns its status, or the error as text.
pub(crate) struct TokenClient {
    agent: ureq::Agent,
    buckets_url: String,
    authorization: String,
}

impl TokenClient {
    pub(crate) fn new(cluster: &Cluster, node: u16, token: &str) -> TokenClient {
        TokenClient {
            agent: http(),
            buckets_url: format!("{}/v1/buckets", cluster.origin(node)),
            authorization: format!("Bearer {token}"),
        }
    }

    pub(crate) fn get(&self, path: &str) -> Result<u16, String> {
        let request = self.agent.get(format!("{}/{path}", self.buckets_url));
        status_of(request.header("authorization", &self.authorization).call())
    }

    pub(crate) fn put(&self, path: &str) -> Result<u16, String> {
        let request = self
            .agent
            .put(format!("{}/{path}", self.buckets_url))
            .header("authorization", &self.authorization);
        status_of(request.send("v"))
    }
}

/// Reads the whole body, because the agent would otherwise close the connection.
fn status_of(
    response: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
) -> Result<u16, String> {
    let mut response = response.map_err(|error| error.to_string())?;
    let body = response.body_mut().read_to_vec();
    body.map_err(|error| error.to_string())?;
    Ok(response.status().as_u16())
}
