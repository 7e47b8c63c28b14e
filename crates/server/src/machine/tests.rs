//! Three machines of three real nodes in this process, with faults on single threads.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use quorate_gateway::{Backend, BackendRequest, Call, MetricsFormat, RequestSource};
use quorate_protocol::{Flow, Get, Header, Options, Rejection, Request, Response};
use quorate_ring::{NodeId, NodeSpec};
use quorate_rocks::RocksEngine;
use quorate_storage::CommitEvent;
use quorate_tests::{RedisClient, free_address, http, wait_until};
use tempfile::TempDir;

use super::Machine;
use super::routing::RoutingBackend;
use crate::config::NodeConfig;
use crate::node::event::{Event, InjectedFault};
use crate::node::handle::NodeHandle;
use crate::observe::metrics::Scrape;
use crate::setup::init::init_with_nodes;

/// The time limit for any condition, on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

const NODES_PER_MACHINE: u64 = 3;

struct Cluster {
    machines: Vec<Machine>,
    _dir: TempDir,
}

impl Cluster {
    fn start() -> Cluster {
        let nodes = (1..=3 * NODES_PER_MACHINE).map(|id| {
            let machine = format!("machine-{}", id.div_ceil(NODES_PER_MACHINE));
            NodeSpec {
                id: NodeId(id),
                name: format!("node-{id}"),
                region: "eu".to_owned(),
                zone: machine.clone(),
                weight: 1,
                quic: free_address(),
                http: free_address(),
                machine: Some(machine),
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let files = dir.path().join("cluster");
        init_with_nodes(&files, nodes.collect()).unwrap();
        quorate_tests::remove_first_token(&files);
        quorate_tests::add_node_ports(&files);
        let start = |machine| {
            let flags = [
                ("machine_http_listen", "127.0.0.1:0"),
                ("machine_redis_listen", "127.0.0.1:0"),
                ("durability", "os"),
            ];
            let flags = BTreeMap::from(flags.map(|(k, v)| (k.to_owned(), v.to_owned())));
            let file = files.join(format!("machine-{machine}.toml"));
            let open = quorate_tests::OPEN_SETTINGS.map(|(k, v)| (k.to_owned(), v.to_owned()));
            Machine::start(
                &RocksEngine,
                NodeConfig::load_all(&file, open, flags).unwrap(),
            )
            .unwrap()
        };
        let cluster = Cluster {
            machines: (1..=3).map(start).collect(),
            _dir: dir,
        };
        for machine in &cluster.machines {
            let address = machine.addresses().http.unwrap();
            await_status(address, "/readyz?all", 200);
        }
        cluster
    }

    /// The first machine's HTTP address.
    fn http(&self) -> SocketAddr {
        self.machines[0].addresses().http.unwrap()
    }

    /// The own HTTP address of a node of the first machine.
    fn node_http(&self, position: usize) -> SocketAddr {
        self.machines[0].nodes()[position].addresses().http.unwrap()
    }

    fn node(&self, position: usize) -> Arc<NodeHandle> {
        self.machines[0].shared.slots[position].handle().unwrap()
    }

    /// Blocks a node's thread until a value is sent. Dropping the sender makes it panic.
    fn stall(&self, position: usize) -> mpsc::Sender<()> {
        let (resume, resumed) = mpsc::channel();
        let (report, stalled) = mpsc::channel();
        let fault = InjectedFault(Box::new(move || {
            report.send(()).unwrap();
            resumed.recv().expect("injected panic");
        }));
        self.node(position).events.push(Event::Run(fault));
        stalled.recv_timeout(BOUND).unwrap();
        resume
    }

    fn fail_disk(&self, position: usize) {
        let node = self.node(position);
        node.events
            .push(Event::Commit(CommitEvent::DiskFailed("injected".into())));
        assert!(wait_until(BOUND, || !node.readiness.is_ready()));
    }

    /// Returns a key of an ungrouped bucket that node `from` hands to node `to`.
    fn key_of(&self, bucket: &str, from: usize, to: usize) -> String {
        let node = self.node(from);
        let position = |key: &str| {
            node.routes
                .borrow()
                .find(bucket, key)
                .map(|route| route.position)
        };
        let mut keys = (0..10_000).map(|number| format!("key-{number}"));
        keys.find(|key| position(key).unwrap_or(from) == to)
            .unwrap()
    }

    /// Returns a node's backend.
    fn backend(&self, position: usize) -> RoutingBackend {
        RoutingBackend::new(self.node(position), self.machines[0].shared.slots.clone())
    }

    /// Sums the series of a node whose names begin with `name`.
    fn metric(&self, position: usize, name: &str) -> u64 {
        let mut scrape = Scrape::default();
        scrape.add_node(None, Some(&self.node(position).metrics), true);
        let text = scrape.encode(MetricsFormat::OpenMetrics);
        let series = text.lines().filter(|line| line.starts_with(name));
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum()
    }

    fn forwarded(&self) -> u64 {
        (0..3)
            .map(|node| self.metric(node, "quorate_requests_forwarded_total"))
            .sum()
    }
}

/// Returns the status and the body of a GET on a new connection.
fn get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let request = http().get(format!("http://{address}{path}"));
    let request = request
        .config()
        .timeout_global(Some(Duration::from_secs(5)))
        .build();
    let mut response = request.call().ok()?;
    Some((
        response.status().as_u16(),
        response.body_mut().read_to_string().ok()?,
    ))
}

#[track_caller]
fn await_status(address: SocketAddr, path: &str, status: u16) -> String {
    let mut last = None;
    let has_status = wait_until(BOUND, || {
        last = get(address, path);
        last.as_ref().is_some_and(|(found, _)| *found == status)
    });
    assert!(has_status, "{path}: {last:?}");
    last.unwrap().1
}

fn call(backend: &RoutingBackend, flow: Flow, key: &str, timeout_ms: u32) -> Response {
    let origin = RequestSource {
        flow,
        ..RequestSource::default()
    };
    let header = Header {
        timeout_ms,
        ..Header::default()
    };
    let request = Request::Get(Get::new("b", key, Options::default()));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let (request, response) = BackendRequest::new(header, request);
    let requests = vec![request];
    let response = async {
        backend.call(Call { origin, requests }).await;
        response.await
    };
    let response = async { tokio::time::timeout(BOUND, response).await };
    runtime
        .unwrap()
        .block_on(response)
        .expect("every request ends")
}

#[test]
fn requests_reach_a_replica_without_forwarding() {
    let cluster = Cluster::start();
    let agent = http();
    let buckets = format!("http://{}/v1/buckets", cluster.http());
    let created = agent
        .put(format!("{buckets}/grouped"))
        .content_type("application/json")
        .send(r#"{"group_by": "/"}"#);
    assert!(created.unwrap().status().is_success());
    for bucket in ["plain", "grouped"] {
        for numbers in [0..10, 10..20, 20..30] {
            // A busy test machine can make a colocated node unresponsive, so allow several short
            // attempts.
            let is_direct = wait_until(BOUND, || {
                let before = cluster.forwarded();
                let all_succeed = numbers.clone().all(|number| {
                    let url = format!("{buckets}/{bucket}/keys/{number}/item");
                    let put = agent.put(&url).send("value").unwrap();
                    put.status().is_success()
                        && agent.get(&url).call().unwrap().status().as_u16() <= 300
                });
                all_succeed && cluster.forwarded() == before
            });
            assert!(is_direct, "{bucket}: {numbers:?}");
        }
    }
}

/// Increments counters through node 0 while `fault` strikes node 1, and checks their values.
fn count_during(cluster: &Cluster, fault: impl FnOnce(&dyn Fn())) {
    let buckets = format!("http://{}/v1/buckets", cluster.node_http(0));
    let created = http()
        .put(format!("{buckets}/counters"))
        .content_type("application/json")
        .send(r#"{"kind": "counter"}"#);
    assert!(created.unwrap().status().is_success());
    let url = format!(
        "{buckets}/counters/crdt/{}",
        cluster.key_of("counters", 0, 1)
    );
    let acknowledged = AtomicU64::new(0);
    let unknown = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let started = Instant::now();
    let increment = || {
        let agent = http();
        while !is_done.load(Relaxed) && started.elapsed() < 2 * BOUND {
            let request = agent.post(format!("{url}?timeout=500ms"));
            let response = request
                .content_type("application/json")
                .send(r#"{"increment": 1}"#);
            let mut response = response.expect("every request gets a response");
            let body = response.body_mut().read_to_string().unwrap();
            if response.status().is_success() {
                acknowledged.fetch_add(1, Relaxed);
            } else if body.contains(r#""may_have_written":true"#) {
                unknown.fetch_add(1, Relaxed);
            }
        }
    };
    let await_progress = || {
        let before = acknowledged.load(Relaxed);
        assert!(wait_until(BOUND, || acknowledged.load(Relaxed) > before + 20));
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(increment);
        }
        await_progress();
        fault(&await_progress);
        await_progress();
        is_done.store(true, Relaxed);
    });
    let path = &url[url.find("/v1").unwrap()..];
    let body = await_status(cluster.node_http(0), &format!("{path}?r=all"), 200);
    let value = serde_json::from_str::<serde_json::Value>(&body).unwrap()["value"].as_u64();
    let acknowledged = acknowledged.into_inner();
    let possible = acknowledged..=acknowledged + unknown.into_inner();
    assert!(
        possible.contains(&value.unwrap()),
        "{body} is not in {possible:?}"
    );
}

#[test]
#[ignore = "slow"]
fn no_increment_applies_twice_if_a_colocated_node_panics_or_reopens() {
    let cluster = Cluster::start();
    let await_restart = |before: &Arc<NodeHandle>| {
        let node = &cluster.machines[0].shared.slots[1];
        let is_new = || node.handle().is_some_and(|now| !Arc::ptr_eq(&now, before));
        assert!(wait_until(BOUND, is_new));
        await_status(cluster.http(), "/readyz?all", 200);
    };
    count_during(&cluster, |await_progress| {
        let first = cluster.node(1);
        drop(cluster.stall(1));
        await_restart(&first);
        assert!(!first.readiness.is_ready());
        await_progress();
        let second = cluster.node(1);
        second.events.push(Event::Reopen);
        await_restart(&second);
    });
}

#[test]
#[ignore = "slow"]
fn a_hung_colocated_node_is_bypassed_and_fails_the_probes() {
    let cluster = Cluster::start();
    count_during(&cluster, |await_progress| {
        let resume = cluster.stall(1);
        // On a busy machine, another node may be named first.
        let is_named =
            || await_status(cluster.http(), "/readyz?all", 503).contains("node-2: not responding");
        assert!(wait_until(BOUND, is_named));
        await_progress();
        await_status(cluster.http(), "/readyz", 200);
        await_status(cluster.node_http(0), "/healthz", 200);
        let hung = await_status(cluster.http(), "/healthz", 503);
        assert!(hung.contains("node-2: event loop has hung"), "{hung}");
        let metrics = await_status(cluster.http(), "/metrics", 200);
        let of_hung_node: Vec<&str> = metrics
            .lines()
            .filter(|line| line.contains(r#"node="node-2""#))
            .collect();
        assert_eq!(of_hung_node, [r#"quorate_ready{node="node-2"} 0"#]);
        resume.send(()).unwrap();
        await_status(cluster.http(), "/healthz", 200);
    });
}

#[test]
#[ignore = "slow"]
fn a_stopping_machine_refuses_connections_even_if_a_node_hangs() {
    let cluster = Cluster::start();
    let resume = cluster.stall(1);
    cluster.machines[0].request_stop();
    let is_refused = wait_until(BOUND, || TcpStream::connect(cluster.http()).is_err());
    resume.send(()).unwrap();
    assert!(is_refused);
}

/// Runs `test` while a node's thread is stalled, but looks responsive to its colocated nodes.
fn while_stalled(cluster: &Cluster, position: usize, test: impl FnOnce(&NodeHandle)) {
    let node = cluster.node(position);
    let resume = cluster.stall(position);
    node.record_heartbeat(Instant::now() + 2 * BOUND);
    test(&node);
    resume.send(()).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_request_to_a_silent_colocated_node_ends_at_its_deadline() {
    let cluster = Cluster::start();
    let key = cluster.key_of("b", 0, 1);
    while_stalled(&cluster, 1, |_| {
        let is_timeout = || {
            let response = call(&cluster.backend(0), Flow::default(), &key, 100);
            matches!(response, Response::QuorumTimeout(t) if t.timed_out && t.needed == 1)
        };
        assert!(wait_until(BOUND, is_timeout));
    });
}

#[test]
#[ignore = "slow"]
fn a_read_returns_to_its_own_node_if_the_colocated_node_hangs_or_drains() {
    let cluster = Cluster::start();
    let backend = cluster.backend(0);
    let key = cluster.key_of("b", 0, 1);
    let requests = || cluster.metric(0, "quorate_requests_total");
    let before = requests();
    let resume = cluster.stall(1);
    cluster.node(1).record_heartbeat(Instant::now());
    call(&backend, Flow::default(), &key, 30_000);
    assert_eq!(requests(), before + 1);
    resume.send(()).unwrap();

    // The request is queued behind the panic, so the colocated node rejects it when it restarts.
    let key = cluster.key_of("b", 0, 2);
    let panic = cluster.stall(2);
    cluster.node(2).record_heartbeat(Instant::now() + BOUND);
    std::thread::scope(|scope| {
        let read = scope.spawn(|| call(&backend, Flow::default(), &key, 30_000));
        wait_until(BOUND, || {
            cluster.node(0).has_hand_overs() || read.is_finished()
        });
        drop(panic);
    });
    assert_eq!(requests(), before + 2);
}

#[test]
#[ignore = "slow"]
fn an_overloaded_node_sheds_only_its_own_keys() {
    let cluster = Cluster::start();
    let flow = Flow::for_client("busy", false);
    let hot = cluster.key_of("b", 0, 0);
    let cold = cluster.key_of("b", 0, 1);
    while_stalled(&cluster, 0, |node| {
        node.saturated_flows.set([flow].into_iter());
        node.readiness.set(Ok(()));
        for backend in [cluster.backend(0), cluster.backend(2)] {
            assert!(!backend.would_shed(flow));
            let is_shed =
                || call(&backend, flow, &hot, 1_000) == Response::Rejected(Rejection::Overloaded);
            assert!(wait_until(BOUND, is_shed));
            let is_served = || matches!(call(&backend, flow, &cold, 1_000), Response::Keys(_));
            assert!(wait_until(BOUND, is_served));
        }
    });
}

#[test]
#[ignore = "slow"]
fn an_unready_node_hands_over_nothing_and_gives_up_its_connections() {
    let cluster = Cluster::start();
    let redis = cluster.machines[0].addresses().redis.unwrap().to_string();
    let connect = || {
        let mut client = RedisClient::connect(&redis);
        assert_eq!(client.call(&["PING"]), "+PONG");
        client
    };
    let open = |position: usize| {
        let slot = &cluster.machines[0].shared.slots[position];
        slot.frontend_stats.redis.connections().open()
    };
    let mut clients = Vec::new();
    let is_spread = wait_until(BOUND, || {
        clients.push(connect());
        (0..3).all(|position| open(position) > 0)
    });
    assert!(is_spread);

    let key = cluster.key_of("b", 0, 1);
    let lost = open(0);
    cluster.fail_disk(0);
    let requests = || cluster.metric(0, "quorate_requests_total");
    let before = requests();
    call(&cluster.backend(0), Flow::default(), &key, 1_000);
    assert_eq!(requests(), before + 1);

    assert!(wait_until(BOUND, || open(0) == 0));
    let count = clients.len();
    clients.retain_mut(|client| client.try_call(&["PING"]).is_ok());
    assert_eq!(clients.len(), count - lost);
    await_status(cluster.http(), "/readyz", 200);

    // With no ready node, the address still serves.
    cluster.fail_disk(1);
    cluster.fail_disk(2);
    let unready = await_status(cluster.http(), "/readyz", 503);
    assert!(unready.contains("node-3: disk failed"), "{unready}");
    await_status(cluster.http(), "/healthz", 200);
    let ping = RedisClient::connect(&redis).call(&["PING"]);
    assert_eq!(ping, "-LOADING disk failed: injected");
}
