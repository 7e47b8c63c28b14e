//! Roles, the audit log and revocation at a machine's addresses, where colocated nodes serve the
//! requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use quorate_tests::changes::complete;
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, RedisClient, free_address, http, quorate_command, wait_until};
use serde_json::{Value as Json, json};

use crate::common::{TokenClient, assert_says, create_token, run};
use crate::followers::Follower;

const NODES: u16 = 3;
/// In place of a node's number, this selects the machine's addresses.
const MACHINE: u16 = 0;
/// Enough keys that every node has some.
const KEYS: usize = 64;

/// Starts one machine that requires tokens. Returns its Redis address, and then those of its nodes.
fn start_machine() -> (Cluster, Vec<String>) {
    let count = NODES.to_string();
    let options = ["--nodes-per-machine", &count, "--partitions", "16"];
    let mut cluster = Cluster::init_as(NODES, 0, &options);
    assert_eq!(cluster.address(MACHINE), cluster.machine_address(1));
    let redis: Vec<String> = (0..=NODES).map(|_| free_address()).collect();
    let file = cluster.client_config().with_file_name("machine-1.toml");
    let mut config = std::fs::read_to_string(&file).unwrap();
    for (number, address) in redis.iter().enumerate().skip(1) {
        let table = format!("[nodes.node-{number}]\n");
        assert_says(&config, &table);
        config = config.replace(&table, &format!("{table}redis_listen = \"{address}\"\n"));
    }
    let settings: [&str; 4] = [
        &format!("machine_redis_listen = \"{}\"", redis[0]),
        r#"http_idle_timeout = "1h""#,
        r#"log_format = "json""#,
        &config,
    ];
    std::fs::write(&file, settings.join("\n")).unwrap();
    let mut server = quorate_command();
    server.env_remove("QUORATE_HTTP_AUTHENTICATION");
    cluster.start_node_as(1, server.args(["server", "--config"]).arg(file));
    (1..=NODES).for_each(|node| cluster.await_node(node));
    (cluster, redis)
}

fn create_token_with(cluster: &Cluster, name: &str, grant: &str) -> String {
    let mut arguments = vec!["access", "create", name];
    arguments.extend(grant.split(' '));
    cluster.ok(&arguments).text().trim().to_owned()
}

fn log_in(address: &str, token: &str) -> RedisClient {
    let mut client = RedisClient::connect(address);
    assert!(wait_until(BOUND, || client.call(&["AUTH", token]) == "+OK"));
    client
}

/// The body of a response, whatever its status.
fn get_text(cluster: &Cluster, node: u16, path: &str, token: &str) -> String {
    let request = http().get(format!("{}{path}", cluster.origin(node)));
    let response = request
        .header("authorization", format!("Bearer {token}"))
        .call();
    let text = response.and_then(|mut response| response.body_mut().read_to_string());
    text.unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn roles_apply_to_the_keys_of_all_colocated_nodes_and_denials_are_audited() {
    let (mut cluster, redis) = start_machine();
    let grant = "--role write --role buckets --bucket cart,redis-0";
    let shop = create_token_with(&cluster, "shop", grant);
    let reader = create_token_with(&cluster, "reader", "--role read");
    let monitor = create_token_with(&cluster, "monitor", "--role metrics");
    let http_shop = TokenClient::new(&cluster, MACHINE, &shop);
    let http_reader = TokenClient::new(&cluster, MACHINE, &reader);
    let mut redis_shop = log_in(&redis[0], &shop);
    let mut redis_reader = log_in(&redis[0], &reader);

    for number in 0..KEYS {
        let key = format!("k{number}");
        let path = format!("cart/keys/{key}");
        // A busy machine may time out, and a repeated put may leave two values.
        assert!(wait_until(BOUND, || http_shop.put(&path) == Ok(204)));
        let is_readable = || matches!(http_reader.get(&path), Ok(200 | 300));
        assert!(wait_until(BOUND, is_readable));
        assert_eq!(http_reader.put(&path), Ok(403));
        assert_eq!(http_shop.get(&format!("other/keys/{key}")), Ok(403));

        let is_written = || redis_shop.call(&["SET", &key, "v"]) == "+OK";
        assert!(wait_until(BOUND, is_written));
        let is_readable = || redis_reader.call(&["GET", &key]) == "v";
        assert!(wait_until(BOUND, is_readable));
        assert_says(&redis_reader.call(&["SET", &key, "w"]), "-NOPERM");
    }

    // The puts came over one connection, but every node has coordinated some.
    for node in 1..=NODES {
        let puts = format!(r#"{{node="node-{node}",operation="put",outcome="ok"}} "#);
        let has_puts = || {
            let metrics = get_text(&cluster, MACHINE, "/metrics", &monitor);
            let mut lines = metrics.lines();
            lines.any(|line| line.contains(&puts) && !line.ends_with(" 0"))
        };
        assert!(wait_until(BOUND, has_puts), "node {node}");
    }

    let process = cluster.node(1);
    for (credential, protocol, action, resource) in [
        ("reader", "http", "write", "cart"),
        ("shop", "http", "get", "other"),
        ("reader", "redis", "write", "redis-0"),
    ] {
        let is_entry = |line: &str| {
            let entry: Json = serde_json::from_str(line).unwrap_or_default();
            entry["target"] == "quorate_audit"
                && entry["address"] == "127.0.0.1"
                && entry["credential"] == credential
                && entry["protocol"] == protocol
                && entry["action"] == action
                && entry["resource"] == resource
                && entry["outcome"] == "forbidden"
        };
        let is_logged = wait_until(BOUND, || process.log().lines().any(is_entry));
        assert!(is_logged, "{credential}, {protocol}: {}", process.log());
    }
}

/// An HTTP connection. Unlike an agent, it never reconnects.
struct HttpConnection {
    stream: BufReader<TcpStream>,
    token: String,
}

impl HttpConnection {
    fn open(address: &str, token: &str) -> HttpConnection {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(BOUND)).unwrap();
        HttpConnection {
            stream: BufReader::new(stream),
            token: token.to_owned(),
        }
    }

    /// Reads a key of the bucket `cart`. Returns the status, or `None` if the connection is closed.
    fn get(&mut self, key: &str) -> Option<u16> {
        let request = format!(
            "GET /v1/buckets/cart/keys/{key} HTTP/1.1\r\n\
             host: localhost\r\nauthorization: Bearer {}\r\n\r\n",
            self.token
        );
        self.stream.get_mut().write_all(request.as_bytes()).ok()?;
        let mut lines = (&mut self.stream).lines().map_while(Result::ok);
        let status: u16 = lines.next()?.split(' ').nth(1)?.parse().ok()?;
        let mut length: usize = 0;
        for header in lines.take_while(|line| !line.is_empty()) {
            if let Some(value) = header.strip_prefix("content-length: ") {
                length = value.parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).ok()?;
        Some(status)
    }
}

/// One open connection of each kind, to a node or to the machine.
struct Connections {
    node: u16,
    http: HttpConnection,
    watch: Follower,
    redis: RedisClient,
    subscriber: RedisClient,
}

impl Connections {
    /// Connects to each node's own ports, and equally often to the machine's. The machine gives a
    /// connection to the node with the fewest, so each node gets some of these.
    fn open_all(cluster: &Cluster, redis: &[String], token: &str) -> Vec<Connections> {
        let targets = (1..=NODES).chain((1..=NODES).map(|_| MACHINE));
        let open = |node: u16| Connections::open(cluster, node, &redis[usize::from(node)], token);
        targets.map(open).collect()
    }

    fn open(cluster: &Cluster, node: u16, redis_address: &str, token: &str) -> Connections {
        let mut http = HttpConnection::open(&cluster.address(node), token);
        assert!(wait_until(BOUND, || http.get("k0") == Some(200)));
        let watch = Follower::over_http(cluster.url(node, "cart", "k0"), Some(token));
        watch.expect(&json!({"k0": ["v"]}));
        let mut redis = log_in(redis_address, token);
        assert!(wait_until(BOUND, || redis.call(&["GET", "k0"]) == "v"));
        let mut subscriber = log_in(redis_address, token);
        let is_subscribed = || subscriber.call(&["SUBSCRIBE", "news"]) == "*3 subscribe news :1";
        assert!(wait_until(BOUND, is_subscribed));
        Connections {
            node,
            http,
            watch,
            redis,
            subscriber,
        }
    }

    /// Checks that the token gives access to no node's keys. A removed node does not learn of the
    /// revocation, so it must reject every request.
    fn assert_revoked(mut self, removed: Option<u16>) {
        let node = self.node;
        let (status, error) = if removed == Some(node) {
            (503, "-LOADING")
        } else {
            (401, "-NOAUTH")
        };
        let mut is_rejected = |key: &str| {
            let response = self.http.get(key);
            let reply = self.redis.try_call(&["GET", key]).ok();
            response.is_none_or(|got| got == status) && reply.is_none_or(|r| r.starts_with(error))
        };
        assert!(wait_until(BOUND, || is_rejected("k0")), "node {node}");
        for number in 0..KEYS {
            assert!(is_rejected(&format!("k{number}")), "node {node}");
        }
        self.watch.end(BOUND);
        self.subscriber.wait_for_close();
    }
}

#[test]
#[ignore = "slow"]
fn a_revoked_token_stops_working_on_open_connections_also_of_a_removed_node() {
    let (cluster, redis) = start_machine();
    run(&cluster, 0, "put cart k0 v");
    let owner = create_token_with(&cluster, "owner", "--role write --role buckets");
    let mut client = log_in(&redis[0], &owner);
    let is_written = || client.call(&["SET", "k0", "v"]) == "+OK";
    assert!(wait_until(BOUND, is_written));
    drop(client);

    let token = create_token(&cluster, "first");
    let open = Connections::open_all(&cluster, &redis, &token);
    run(&cluster, 0, "access revoke first");
    for connections in open {
        connections.assert_revoked(None);
    }

    let token = create_token(&cluster, "second");
    let open = Connections::open_all(&cluster, &redis, &token);
    run(&cluster, 0, "cluster leave node-2");
    complete(&cluster);
    let is_removed = || get_text(&cluster, 2, "/readyz", &owner).contains("was removed");
    assert!(wait_until(2 * BOUND, is_removed));
    run(&cluster, 0, "access revoke second");
    for connections in open {
        connections.assert_revoked(Some(2));
    }

    let client = TokenClient::new(&cluster, MACHINE, &owner);
    assert!(wait_until(BOUND, || client.get("cart/keys/k0") == Ok(200)));
}
