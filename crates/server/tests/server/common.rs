//! A cluster of nodes in this process, and helpers for HTTP and native requests.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_ring::{NodeId, NodeSpec};
use quorate_rocks::RocksEngine;
use quorate_server::{InitReport, Machine, NodeConfig, RunningNode, StartError, init_with_nodes};
use quorate_tests::{OPEN_SETTINGS, free_address, remove_first_token};
use tempfile::TempDir;

/// The time limit for any condition of a healthy cluster, on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a condition holds.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(
            Instant::now() < deadline,
            "timed out while waiting for {what}"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Runs the future of a native client, with a time limit.
pub(crate) fn run<F: Future>(test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, test)
            .await
            .expect("the client's requests take too long")
    })
}

/// Describes a node with this id.
pub(crate) fn node(id: u64, quic: String, http: String) -> NodeSpec {
    let name = format!("node-{id}");
    NodeSpec {
        id: NodeId(id),
        region: "eu".into(),
        zone: name.clone(),
        name,
        weight: 1,
        quic,
        http,
        machine: None,
    }
}

/// Plans nodes on reserved ports.
pub(crate) fn plans(count: usize) -> Vec<NodeSpec> {
    (1..=count as u64)
        .map(|id| node(id, free_address(), free_address()))
        .collect()
}

/// Creates the files of a cluster without starting it.
pub(crate) fn made(count: usize) -> (TempDir, InitReport) {
    made_as(&plans(count))
}

fn made_as(plans: &[NodeSpec]) -> (TempDir, InitReport) {
    let dir = tempfile::tempdir().unwrap();
    let report = init_with_nodes(&dir.path().join("cluster"), plans.to_vec()).unwrap();
    remove_first_token(&dir.path().join("cluster"));
    (dir, report)
}

/// The environment of a node that requires no token, and creates buckets automatically.
pub(crate) fn open_environment() -> [(String, String); 2] {
    OPEN_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

pub(crate) fn load(file: &Path) -> NodeConfig {
    NodeConfig::load(file, open_environment(), BTreeMap::new()).unwrap()
}

/// Starts a machine with one node.
pub(crate) fn start_alone(config: NodeConfig) -> Result<Machine, StartError> {
    Machine::start(&RocksEngine, vec![config]).map_err(|error| error.source)
}

pub(crate) struct Cluster {
    // Declared before the directory, so that no file is open when the directory is removed.
    nodes: Vec<Option<Machine>>,
    pub(crate) report: InitReport,
    _dir: TempDir,
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) context: Option<String>,
    pub(crate) body: String,
}

impl Cluster {
    /// Starts a cluster, and waits until all nodes have connected with each other.
    pub(crate) fn start(count: usize) -> Self {
        Cluster::start_as(&plans(count))
    }

    /// Starts a cluster of the given nodes.
    pub(crate) fn start_as(plans: &[NodeSpec]) -> Self {
        Cluster::start_with(plans, "")
    }

    /// Like [`Cluster::start_as`], with these lines in the configuration of each node.
    pub(crate) fn start_with(plans: &[NodeSpec], settings: &str) -> Self {
        let (dir, report) = made_as(plans);
        for node in &report.nodes {
            let text = std::fs::read_to_string(&node.config).unwrap();
            std::fs::write(&node.config, format!("{settings}\n{text}")).unwrap();
        }
        Cluster::start_in(dir, report)
    }

    /// Starts a cluster at feature level 1, where nodes do not verify each other's addresses.
    pub(crate) fn start_at_first_level(count: usize) -> Self {
        let (dir, report) = made(count);
        quorate_tests::set_first_feature_level(report.client.parent().unwrap());
        Cluster::start_in(dir, report)
    }

    fn start_in(dir: TempDir, report: InitReport) -> Self {
        let count = report.nodes.len();
        let mut cluster = Cluster {
            nodes: (0..count).map(|_| None).collect(),
            report,
            _dir: dir,
        };
        for at in 0..count {
            cluster.start_node(at);
        }
        cluster.settle();
        cluster
    }

    pub(crate) fn start_node(&mut self, at: usize) {
        self.nodes[at] = Some(start_alone(load(self.config(at))).unwrap());
    }

    pub(crate) fn stop_node(&mut self, at: usize) {
        self.nodes[at].take().expect("it runs").stop().unwrap();
    }

    /// Stops all nodes. None of them may have failed.
    pub(crate) fn stop(mut self) {
        (0..self.nodes.len()).for_each(|at| self.stop_node(at));
    }

    pub(crate) fn node(&self, at: usize) -> &RunningNode {
        &self.nodes[at].as_ref().expect("it runs").nodes()[0]
    }

    pub(crate) fn config(&self, at: usize) -> &Path {
        &self.report.nodes[at].config
    }

    /// Waits until every running node reaches every replica of sixteen keys.
    pub(crate) fn settle(&self) {
        for at in (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some()) {
            for key in 0..16 {
                until("a node to reach all replicas", || {
                    let reply = self.get(at, &format!("settle/keys/{key}?r=all"));
                    reply.status == 404
                });
            }
        }
    }

    /// Sends a request to `/v1/buckets/` and `path` on a node.
    pub(crate) fn http(
        &self,
        at: usize,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Reply {
        let url = format!("http://{}/v1/buckets/{path}", self.report.nodes[at].http);
        send_request(method, &url, headers, body)
    }

    pub(crate) fn get(&self, at: usize, path: &str) -> Reply {
        self.http(at, "GET", path, &[], "")
    }

    pub(crate) fn put(&self, at: usize, path: &str, body: &str) -> Reply {
        self.http(at, "PUT", path, &[], body)
    }

    /// Gets a path that is not about a bucket.
    pub(crate) fn page(&self, at: usize, path: &str) -> Reply {
        let url = format!("http://{}{path}", self.report.nodes[at].http);
        send_request("GET", &url, &[], "")
    }

    pub(crate) fn ready(&self, at: usize) -> Reply {
        self.page(at, "/readyz")
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        ClientConfig::load(&self.report.client).unwrap()
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.client_config()).await.unwrap()
    }
}

pub(crate) fn send_request(method: &str, url: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    let agent: ureq::Agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_global(Some(TIMEOUT))
        .build()
        .into();
    let mut request = ureq::http::Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut response = agent.run(request.body(body.to_owned()).unwrap()).unwrap();
    let context = response.headers().get("Quorate-Context");
    Reply {
        status: response.status().as_u16(),
        context: context.map(|c| c.to_str().unwrap().to_owned()),
        body: response.body_mut().read_to_string().unwrap(),
    }
}

/// Replaces text in a file. The text must exist.
pub(crate) fn edit(file: &PathBuf, from: &str, to: &str) {
    let text = std::fs::read_to_string(file).unwrap();
    assert!(
        text.contains(from),
        "{} does not contain {from:?}",
        file.display()
    );
    std::fs::write(file, text.replace(from, to)).unwrap();
}
