//! Runs operations over HTTP, the Rust client and the Redis protocol, and records their outcomes.
//!
//! All requests have the default options. If a response says that nothing was written, the client
//! records that, and the rules check it.

use std::time::{Duration, Instant};
use std::{io, thread};

use quorate_client::{Error, RejectionKind};
use quorate_tests::{RedisClient, wait_until};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;
use ureq::http::Response;
use ureq::{Agent, Body};

use super::BOUND;
use super::history::{Event, History, Key, Kind, Op, Outcome, Protocol, Time, Workload};

/// Longer than the timeouts of requests, so that clients get the errors of the nodes.
const TIMEOUT: Duration = Duration::from_secs(7);

const TRANSFER: &str = "redis.call('DECRBY', KEYS[1], ARGV[1]) \
                        return redis.call('INCRBY', KEYS[2], ARGV[1])";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end \
                       return redis.call('DEL', KEYS[1])";

/// The addresses of the nodes, followed by that of the gateway, and the Rust client.
pub(super) struct Endpoints {
    /// The numbers of the nodes, in the order of their addresses.
    pub(super) nodes: Vec<u16>,
    pub(super) http: Vec<String>,
    pub(super) redis: Vec<String>,
    pub(super) rust: quorate_client::Client,
    pub(super) runtime: Runtime,
}

/// A client that runs one operation at a time.
pub(super) struct Client<'a> {
    pub(super) endpoints: &'a Endpoints,
    pub(super) history: &'a History,
    pub(super) rng: ChaCha8Rng,
    agent: Agent,
    /// An index into the addresses.
    endpoint: usize,
    prefers_rust: bool,
}

impl<'a> Client<'a> {
    pub(super) fn new(endpoints: &'a Endpoints, history: &'a History, rng: ChaCha8Rng) -> Self {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            // Each request has its own connection. If that is rejected, the request was never sent.
            .max_idle_connections(0)
            .timeout_global(Some(TIMEOUT));
        let agent = config.build().into();
        let mut client = Client {
            endpoints,
            history,
            rng,
            agent,
            endpoint: 0,
            prefers_rust: false,
        };
        client.reroute();
        client
    }

    /// Another client with the same history.
    pub(super) fn fork(&mut self) -> Client<'a> {
        Client::new(
            self.endpoints,
            self.history,
            ChaCha8Rng::from_rng(&mut self.rng),
        )
    }

    /// Runs `work` with `count` new clients at the same time, and passes the index of each.
    pub(super) fn in_parallel<T: Send>(
        &mut self,
        count: usize,
        work: impl Fn(usize, &mut Client<'a>) -> T + Sync,
    ) -> Vec<T> {
        thread::scope(|scope| {
            let spawn = |index| {
                let mut client = self.fork();
                let work = &work;
                scope.spawn(move || work(index, &mut client))
            };
            let threads: Vec<_> = (0..count).map(spawn).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect()
        })
    }

    /// Chooses the endpoint and the protocol of the next operations.
    pub(super) fn reroute(&mut self) {
        self.endpoint = self.rng.random_range(0..self.endpoints.http.len());
        self.prefers_rust = self.rng.random_bool(0.4);
    }

    /// Sends the next operations to the endpoint with this index. `None` is the Rust client.
    pub(super) fn route_to(&mut self, endpoint: Option<usize>) {
        (self.endpoint, self.prefers_rust) = (endpoint.unwrap_or(0), endpoint.is_none());
    }

    /// Runs an operation, and records it.
    pub(super) fn run(&mut self, key: &Key, op: Op) -> Event {
        let start = Time::now();
        let (protocol, outcome) = match key.kind {
            Kind::Redis => (Protocol::Redis, self.over_redis(key, op)),
            _ if self.prefers_rust => (Protocol::Rust, self.over_rust(key, op)),
            _ => (Protocol::Http, self.over_http(key, op)),
        };
        let event = self.event(op, outcome, protocol, start);
        self.history.record(key, event.clone());
        event
    }

    /// Gets a register over HTTP, and replaces its value by `next` of it, if it is unchanged.
    /// Records both operations.
    pub(super) fn compare_and_set(&mut self, key: &Key, next: impl Fn(i64) -> i64) {
        let start = Time::now();
        let read = self.agent.get(self.url(key)).call();
        let etag = header(&read, "etag");
        let outcome = outcome_of_http(Op::Get, read);
        let event = self.event(Op::Get, outcome.clone(), Protocol::Http, start);
        self.history.record(key, event);
        let Outcome::Ok(values) = outcome else {
            return;
        };

        if self.rng.random_bool(0.3) {
            self.reroute();
        }
        let start = Time::now();
        let put = self.agent.put(self.url(key));
        let (from, put) = match (&values[..], etag) {
            ([], _) => (0, put.header("If-None-Match", "*")),
            ([value], Some(etag)) => (*value, put.header("If-Match", etag)),
            // The check reports siblings.
            _ => return,
        };
        let to = next(from);
        let op = Op::Swap { from, to };
        let response = put.send(padded(to));
        let token = header(&response, "quorate-fencing-token");
        let outcome = match outcome_of_http(op, response) {
            Outcome::Ok(_) => Outcome::Ok(token.as_deref().map(number).into_iter().collect()),
            other => other,
        };
        let event = self.event(op, outcome, Protocol::Http, start);
        self.history.record(key, event);
    }

    /// Reads a key, or the two accounts of transfers, from all primaries.
    pub(super) fn read_at_rest(&mut self, key: &Key) -> Event {
        let start = Time::now();
        let mut read = |key: &Key| {
            let mut outcome = Outcome::No;
            wait_until(BOUND, || {
                self.reroute();
                outcome = self.over_http(key, Op::ReadAtRest);
                matches!(outcome, Outcome::Ok(_))
            });
            match outcome {
                Outcome::Ok(values) => values,
                _ => panic!("{key:?} cannot be read after the faults: {outcome:?}"),
            }
        };
        let values = match key.workload {
            Workload::Transfer => key
                .accounts()
                .iter()
                .map(|key| read(key).iter().sum())
                .collect(),
            _ => read(key),
        };
        self.event(Op::ReadAtRest, Outcome::Ok(values), Protocol::Http, start)
    }

    /// Changes the properties of a bucket. No rule depends on the outcome.
    pub(super) fn change_bucket(&self, bucket: &str, properties: &Json) {
        let start = Time::now();
        let url = self.api(&format!("buckets/{bucket}"));
        let request = self.agent.put(url).content_type("application/json");
        let status = request
            .send(properties.to_string())
            .map(|response| response.status());
        self.history.note(
            start,
            &format!("bucket {bucket} {properties} -> {status:?}"),
        );
    }

    /// Measures how long a listing of a bucket takes now.
    pub(super) fn time_listing(&self, bucket: &str) -> Duration {
        let start = Instant::now();
        let url = self.api(&format!("buckets/{bucket}/keys"));
        let _ = self.agent.get(url).call();
        start.elapsed()
    }

    pub(super) fn url(&self, key: &Key) -> String {
        let route = match key.kind {
            Kind::MultiValue | Kind::Lww => "keys",
            _ => "crdt",
        };
        let name = key.name.replace('{', "%7B").replace('}', "%7D");
        self.api(&format!("buckets/{}/{route}/{name}", key.bucket))
    }

    fn api(&self, path: &str) -> String {
        let address = &self.endpoints.http[self.endpoint];
        format!("http://{address}/v1/{path}")
    }

    fn event(&self, op: Op, outcome: Outcome, protocol: Protocol, start: Time) -> Event {
        Event {
            op,
            outcome,
            protocol,
            node: self.endpoints.nodes.get(self.endpoint).copied(),
            start,
            end: Time::now(),
        }
    }

    fn over_http(&self, key: &Key, op: Op) -> Outcome {
        let agent = &self.agent;
        let url = &self.url(key);
        let post = |url: &str, body: Json| {
            agent
                .post(url)
                .content_type("application/json")
                .send(body.to_string())
        };
        let response = match op {
            Op::Get => agent.get(url).call(),
            Op::Explain => agent.get(format!("{url}?explain=true")).call(),
            Op::ReadAtRest => agent.get(format!("{url}?r=all&sloppy=false")).call(),
            Op::Put(value) => agent.put(url).send(padded(value)),
            Op::Delete => agent.delete(url).call(),
            Op::Add(element) => post(url, json!({"add": [element.to_string()]})),
            Op::Remove(element) => post(url, json!({"remove": [element.to_string()]})),
            Op::Increment(by) => post(url, json!({"increment": by})),
            Op::Transfer(amount) => {
                let change = |account: Key, by: i64| {
                    let Key { bucket, name, .. } = account;
                    json!({"op": "change", "bucket": bucket, "key": name, "increment": by})
                };
                let [from, to] = key.accounts();
                let ops = [change(from, -amount), change(to, amount)];
                post(&self.api("batch"), json!({"atomic": true, "ops": ops}))
            }
            Op::Acquire(owner) => agent
                .put(url)
                .header("If-None-Match", "*")
                .send(owner.to_string()),
            Op::Release(owner) => {
                let read = agent.get(url).call();
                let etag = read
                    .as_ref()
                    .ok()
                    .and_then(|read| read.headers().get("etag").cloned());
                match (outcome_of_http(Op::Get, read), etag) {
                    (Outcome::Ok(values), Some(etag)) if values == [owner] => {
                        agent.delete(url).header("If-Match", etag).call()
                    }
                    (Outcome::Ok(_), _) => return Outcome::No,
                    (failure, _) => return failure,
                }
            }
            Op::Balances | Op::Push(_) | Op::Pop => unreachable!("only for Redis clients"),
            Op::Swap { .. } => unreachable!("it needs the response to a get"),
        };
        outcome_of_http(op, response)
    }

    fn over_rust(&self, key: &Key, op: Op) -> Outcome {
        let bucket = self.endpoints.rust.bucket(&key.bucket);
        let name = &key.name;
        let request = async {
            match op {
                Op::Get => {
                    let siblings = bucket
                        .get(name)
                        .await?
                        .into_iter()
                        .flat_map(|found| found.siblings);
                    let values =
                        siblings.map(|one| number(&String::from_utf8_lossy(&one.value.data)));
                    return Ok(Outcome::Ok(values.collect()));
                }
                Op::Explain => {
                    let explained = bucket.get(name).explain().await;
                    explained.result?;
                    return Ok(node_number(explained.explanation.unwrap().coordinator()));
                }
                Op::Put(value) => _ = bucket.put(name, padded(value)).await?,
                Op::Delete => bucket.delete(name).await?,
                Op::Add(element) => _ = bucket.set(name).add(element.to_string()).await?,
                Op::Remove(element) => _ = bucket.set(name).remove(element.to_string()).await?,
                Op::Increment(by) => _ = bucket.counter(name).add(by).await?,
                Op::Transfer(amount) => {
                    let [from, to] = key.accounts().map(|key| bucket.counter(key.name));
                    bucket
                        .batch()
                        .write(from.add(-amount))
                        .write(to.add(amount))
                        .await?;
                }
                Op::Acquire(owner) => _ = bucket.put(name, owner.to_string()).if_absent().await?,
                Op::Release(owner) => match bucket
                    .get(name)
                    .await?
                    .as_ref()
                    .map(|found| &found.siblings[..])
                {
                    Some([one]) if one.value.data == owner.to_string() => {
                        bucket.delete(name).if_match(&one.dot).await?
                    }
                    _ => return Ok(Outcome::No),
                },
                Op::ReadAtRest | Op::Balances | Op::Push(_) | Op::Pop | Op::Swap { .. } => {
                    unreachable!("{op:?}")
                }
            }
            Ok::<_, Error>(Outcome::Ok(Vec::new()))
        };
        match self.endpoints.runtime.block_on(request) {
            Ok(outcome) => outcome,
            Err(error) if error.is_outcome_unknown() => Outcome::Unknown(error.to_string()),
            Err(error) if error.rejection() == Some(RejectionKind::ConditionFailed) => Outcome::No,
            Err(error) => Outcome::Rejected(error.to_string()),
        }
    }

    fn over_redis(&mut self, key: &Key, op: Op) -> Outcome {
        let (name, [from, to]) = (&key.name, key.accounts().map(|key| key.name));
        let commands = match op {
            Op::Get => format!("GET|{name}"),
            Op::Put(value) => format!("SET|{name}|{}", padded(value)),
            Op::Delete => format!("DEL|{name}"),
            Op::Add(element) => format!("SADD|{name}|{element}"),
            Op::Remove(element) => format!("SREM|{name}|{element}"),
            Op::Increment(by) => format!("INCRBY|{name}|{by}"),
            Op::Transfer(by) if self.rng.random() => format!("EVAL|{TRANSFER}|2|{from}|{to}|{by}"),
            Op::Transfer(by) => format!("MULTI;DECRBY|{from}|{by};INCRBY|{to}|{by};EXEC"),
            Op::Balances => format!("MGET|{from}|{to}"),
            Op::Acquire(owner) => format!("SET|{name}|{owner}|NX"),
            Op::Release(owner) => format!("EVAL|{RELEASE}|1|{name}|{owner}"),
            Op::Push(element) => format!("RPUSH|{name}|{element}"),
            Op::Pop => format!("LPOP|{name}"),
            Op::ReadAtRest | Op::Explain | Op::Swap { .. } => unreachable!("not for Redis clients"),
        };
        let select = match key.bucket.trim_start_matches("redis-") {
            "0" => String::new(),
            database => format!("SELECT|{database};"),
        };
        let address = &self.endpoints.redis[self.endpoint];
        let mut connection = match RedisClient::try_connect(address, TIMEOUT) {
            Ok(connection) => connection,
            Err(error) => return Outcome::Rejected(error.to_string()),
        };
        let mut reply = String::new();
        for command in format!("{select}{commands}").split(';') {
            reply = match connection.try_call(&command.split('|').collect::<Vec<_>>()) {
                Ok(reply) if reply.contains("outcome unknown") => return Outcome::Unknown(reply),
                Ok(reply) if reply.split(' ').any(is_error_code) => {
                    return Outcome::Rejected(reply);
                }
                Ok(reply) => reply,
                Err(error) => return Outcome::Unknown(error.to_string()),
            };
        }
        let words = reply
            .split(' ')
            .filter(|word| !word.starts_with(['*', '+', '$']));
        let numbers = words.map(|word| number(word.trim_start_matches(':')));
        match (op, reply.as_str()) {
            (Op::Acquire(_) | Op::Pop, "$-1") => Outcome::No,
            (Op::Delete | Op::Remove(_) | Op::Release(_), ":0") => Outcome::No,
            (Op::Release(_), _) => Outcome::Ok(Vec::new()),
            (Op::Transfer(_), _) => Outcome::Ok(numbers.rev().take(1).collect()),
            _ => Outcome::Ok(numbers.collect()),
        }
    }
}

fn header(response: &Result<Response<Body>, ureq::Error>, name: &str) -> Option<String> {
    let value = response.as_ref().ok()?.headers().get(name)?;
    Some(value.to_str().ok()?.to_owned())
}

fn is_error_code(word: &str) -> bool {
    word.strip_prefix('-')
        .is_some_and(|code| code.starts_with(char::is_uppercase))
}

/// The text of a value. Odd ones are so long that overwrites read the header of their record.
fn padded(value: i64) -> String {
    let width = if value % 2 == 0 { 1 } else { 300 };
    format!("{value:0width$}")
}

fn number(text: &str) -> i64 {
    text.parse()
        .unwrap_or_else(|_| panic!("no client has written {text:?}"))
}

fn node_number(name: &str) -> Outcome {
    Outcome::Ok(vec![number(name.trim_start_matches("node-"))])
}

/// The numbers in the response to a get of any kind.
fn numbers(value: &Json) -> Vec<i64> {
    match value {
        Json::String(text) => vec![number(text)],
        Json::Array(items) => items.iter().flat_map(numbers).collect(),
        Json::Object(members) => {
            let names = ["siblings", "value", "string", "set", "list"];
            numbers(
                names
                    .iter()
                    .find_map(|name| members.get(*name))
                    .expect("a value"),
            )
        }
        other => vec![number(&other.to_string())],
    }
}

fn outcome_of_http(op: Op, response: Result<Response<Body>, ureq::Error>) -> Outcome {
    if let (Op::Explain, Ok(response)) = (op, &response)
        && response.status() == 404
    {
        let explanation = response.headers()["quorate-explain"].as_bytes();
        let explanation: Json = serde_json::from_slice(explanation).unwrap();
        return node_number(explanation["coordinator"].as_str().unwrap());
    }
    let read = |mut response: Response<Body>| {
        Ok((
            response.status().as_u16(),
            response.body_mut().read_to_string()?,
        ))
    };
    let (status, body) = match response.and_then(read) {
        Ok(response) => response,
        Err(ureq::Error::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            return Outcome::Rejected(error.to_string());
        }
        Err(error) => return Outcome::Unknown(error.to_string()),
    };
    let body = serde_json::from_str(&body).unwrap_or(Json::String(body));
    let why = format!("{status} {}", body["detail"].as_str().unwrap_or_default());
    let is_read = matches!(op, Op::Get | Op::ReadAtRest);
    match status {
        200 | 300 if is_read => Outcome::Ok(numbers(&body)),
        404 if is_read => Outcome::Ok(Vec::new()),
        200 | 204 => Outcome::Ok(Vec::new()),
        412 => Outcome::No,
        400..500 | 503 | 507 => Outcome::Rejected(why),
        504 if body["may_have_written"] == false => Outcome::Rejected(why),
        _ => Outcome::Unknown(why),
    }
}
