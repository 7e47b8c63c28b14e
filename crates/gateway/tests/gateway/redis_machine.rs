//! Redis frontends that share their state, each on its own thread and runtime, as in a server.
//!
//! `MSETNX` stands in for a script: it is an optimistic transaction too, but needs no child
//! process.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_access::{AuthError, Credential, Role, TokenHash};
use quorate_gateway::{
    AccessRules, Backend, BoxFuture, Call, Limits, RedisFrontend, SharedRedisState,
};
use quorate_protocol::{Consistency, KeyResponse, Rejection, Request, Response};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::access::grant;
use crate::common::Store;
use crate::redis::script_database;

const TIMEOUT: Duration = Duration::from_secs(20);
const UNKNOWN: &str = "-ERR outcome unknown";

/// How a node continues with a store request.
enum Step {
    Succeed,
    Conflict,
    Panic,
    /// Blocks the node's thread until the sender is dropped, and then succeeds.
    Hang(mpsc::Receiver<()>),
}

/// A store request that waits for the test's decision.
struct HeldRequest {
    /// The node and the keys, such as `a: {t}1 {t}2`.
    summary: String,
    step: oneshot::Sender<Step>,
}

impl HeldRequest {
    fn resume(self, step: Step) {
        assert!(self.step.send(step).is_ok());
    }

    /// Hangs the node until the returned sender is dropped.
    fn hang(self) -> mpsc::Sender<()> {
        let (release, released) = mpsc::channel();
        self.resume(Step::Hang(released));
        release
    }
}

/// A backend without keys. It holds all writes, and the reads of the key `{t}held`.
struct HoldingBackend {
    name: &'static str,
    store: Store,
    held: mpsc::Sender<HeldRequest>,
}

impl HoldingBackend {
    async fn hold(&self, keys: &[&str], success: Response) -> Response {
        let (step, decided) = oneshot::channel();
        let summary = format!("{}: {}", self.name, keys.join(" "));
        self.held.send(HeldRequest { summary, step }).unwrap();
        match decided.await.unwrap_or(Step::Succeed) {
            Step::Succeed => {}
            Step::Conflict => return Response::Rejected(Rejection::ConditionFailed(String::new())),
            Step::Panic => panic!("injected panic"),
            Step::Hang(released) => assert!(released.recv().is_err()),
        }
        success
    }
}

impl Backend for HoldingBackend {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| async move {
            match request {
                Request::Write(write) => {
                    let keys: Vec<&str> = write.keys.iter().map(|key| &*key.key).collect();
                    self.hold(&keys, Response::Keys(Vec::new())).await
                }
                Request::Get(get) if get.key == "{t}held" => {
                    self.hold(&["read"], KeyResponse::Absent.into()).await
                }
                Request::Get(_) => KeyResponse::Absent.into(),
                other => self.store.execute(header, other).await,
            }
        })
    }

    fn ready(&self) -> Result<(), String> {
        self.store.ready()
    }

    fn credential(&self, token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        self.store.credential(token)
    }
}

struct Machine {
    shared: SharedRedisState,
    held: mpsc::Sender<HeldRequest>,
    requests: mpsc::Receiver<HeldRequest>,
}

impl Machine {
    fn new() -> Machine {
        let (held, requests) = mpsc::channel();
        Machine {
            shared: SharedRedisState::default(),
            held,
            requests,
        }
    }

    fn start(&self, name: &'static str) -> Node {
        self.start_with(name, AccessRules::default())
    }

    fn start_with(&self, name: &'static str, rules: AccessRules) -> Node {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        let store = Store::default();
        runtime.block_on(script_database(&store, Consistency::Eventual));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let backend = Arc::new(HoldingBackend {
            name,
            store: store.clone(),
            held: self.held.clone(),
        });
        let shared = self.shared.clone();
        let (stop, stopped) = oneshot::channel();
        let serving = async move {
            let limits = Limits::default();
            let never = std::future::pending();
            let stats = Arc::default();
            let frontend = RedisFrontend::new(backend, limits, rules, stats, shared);
            tokio::select! {
                () = frontend.serve(listener.into(), None, Vec::new(), never) => {}
                _ = stopped => {}
            }
        };
        Node {
            store,
            address,
            stop,
            thread: std::thread::spawn(move || runtime.block_on(serving)),
        }
    }

    /// Waits for the next held request, and checks its summary.
    #[track_caller]
    fn expect(&self, summary: &str) -> HeldRequest {
        let request = self.requests.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(request.summary, summary);
        request
    }
}

struct Node {
    store: Store,
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Node {
    fn connect(&self) -> Client {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut client = Client(BufReader::new(stream));
        client.call("PING");
        client
    }

    /// Sends a transaction that sets this key on a new connection.
    fn submit(&self, key: &str) -> Client {
        let mut client = self.connect();
        client.send(&format!("MSETNX {key} v"));
        client
    }

    /// Like [`Node::submit`], but returns only once the transaction is queued.
    fn enqueue(&self, key: &str) -> Client {
        let client = self.submit(key);
        // The node has one thread, so it reads the transaction before these later commands.
        self.connect().call("PING");
        client
    }

    /// Drops the node's runtime with all its tasks.
    fn stop(self) {
        drop(self.stop);
        self.thread.join().unwrap();
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn send(&mut self, command: &str) {
        let line = format!("{command}\r\n");
        self.0.get_mut().write_all(line.as_bytes()).unwrap();
    }

    /// Reads one line of a reply.
    fn reply(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn call(&mut self, command: &str) -> String {
        self.send(command);
        self.reply()
    }

    /// Whether the client's credential has the script `return 1`.
    fn has_script(&mut self) -> bool {
        let exists = "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
        assert_eq!(self.call(exists), "*1");
        self.reply() == ":1"
    }
}

/// Makes `a` start a batch with its own transaction on `key`, and one of `b` on `{t}b`. Returns the
/// clients of both.
fn start_shared_batch(machine: &Machine, a: &Node, b: &Node, key: &str) -> [Client; 2] {
    let mut first = a.submit("{t}first");
    let commit = machine.expect("a: {t}first");
    let clients = [a.enqueue(key), b.enqueue("{t}b")];
    commit.resume(Step::Succeed);
    assert_eq!(first.reply(), ":1");
    clients
}

/// Checks that `b` runs the next batch, and that it has no earlier transaction.
fn assert_takes_over(machine: &Machine, b: &Node) {
    let mut later = b.submit("{t}later");
    machine.expect("b: {t}later").resume(Step::Succeed);
    assert_eq!(later.reply(), ":1");
}

#[test]
fn scripts_are_shared_per_credential_and_survive_a_restart() {
    let machine = Machine::new();
    let log_in = |node: &Node, name: &str| {
        let token = node.store.token(name, grant(&[Role::Read], None));
        let mut client = node.connect();
        assert_eq!(client.call(&format!("AUTH {token}")), "+OK");
        client
    };
    let a = machine.start("a");
    // The frontend caches this script, although it rejects two hash tags.
    log_in(&a, "shop").call("EVAL 'return 1' 2 a b");
    a.stop();

    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let mut shop = log_in(&b, "shop");
    let mut other = log_in(&b, "other");
    assert!(!other.has_script() && !b.connect().has_script());
    assert_eq!(other.call("SCRIPT FLUSH"), "+OK");
    assert!(shop.has_script());
    assert_eq!(log_in(&a, "shop").call("SCRIPT FLUSH"), "+OK");
    assert!(!shop.has_script());
}

#[test]
fn client_ids_are_unique_among_colocated_nodes() {
    let machine = Machine::new();
    let ids = ["a", "b"].map(|name| machine.start(name).connect().call("CLIENT ID"));
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn the_node_of_the_first_transaction_commits_those_of_its_colocated_nodes() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let [mut own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}a");
    let commit = machine.expect("a: {t}a {t}b");
    let mut later = [b.enqueue("{t}c"), a.enqueue("{t}d")];
    commit.resume(Step::Succeed);
    assert_eq!([own.reply(), colocated.reply()], [":1"; 2]);
    machine.expect("b: {t}c {t}d").resume(Step::Succeed);
    assert_eq!(later.each_mut().map(Client::reply), [":1"; 2]);
}

#[test]
fn a_transaction_is_authorized_by_its_own_node() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let enqueue = |node: &Node, token: &str, command: &str| {
        let mut client = node.connect();
        assert_eq!(client.call(&format!("AUTH {token}")), "+OK");
        client.send(command);
        node.connect().call("PING");
        client
    };
    let [token_a, token_b] = [&a, &b].map(|n| n.store.token("shop", grant(&[Role::Write], None)));
    let _first = enqueue(&a, &token_a, "MSETNX {t}first v");
    let commit = machine.expect("a: {t}first");
    let _own = enqueue(&a, &token_a, "MSETNX {t}a v");
    let mut revoked = enqueue(&b, &token_b, "SUNION {t}a {t}b");
    b.store.revoke("shop");
    commit.resume(Step::Succeed);
    machine.expect("a: {t}a").resume(Step::Succeed);
    assert!(revoked.reply().starts_with("-NOPERM "));
}

#[test]
fn a_batch_that_panics_never_runs_again() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let [_own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}a");
    machine.expect("a: {t}a {t}b").resume(Step::Panic);
    assert!(colocated.reply().starts_with(UNKNOWN));
    assert_takes_over(&machine, &b);
}

#[test]
fn the_batch_of_a_stopped_node_never_runs_again() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let [_own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}a");
    let _commit = machine.expect("a: {t}a {t}b");
    let _waiting = a.enqueue("{t}waiting");
    a.stop();
    assert!(colocated.reply().starts_with(UNKNOWN));
    assert_takes_over(&machine, &b);
}

#[test]
fn a_hung_node_is_evicted_and_does_not_commit_late() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let [mut own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}held");
    let read = machine.expect("a: read");
    let _waiting = a.enqueue("{t}waiting");
    let release = read.hang();
    assert!(colocated.reply().starts_with(UNKNOWN));
    assert_takes_over(&machine, &b);

    drop(release);
    assert!(own.reply().starts_with(UNKNOWN));
    let mut recovered = a.submit("{t}recovered");
    machine.expect("a: {t}recovered").resume(Step::Succeed);
    assert_eq!(recovered.reply(), ":1");
}

#[test]
fn a_node_that_hangs_before_its_turn_is_skipped() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let _first = b.submit("{t}first");
    let commit = machine.expect("b: {t}first");
    let mut waiting = a.enqueue("{t}a");
    let _other = a.submit("other");
    let release = machine.expect("a: other").hang();
    commit.resume(Step::Succeed);
    assert_takes_over(&machine, &b);

    drop(release);
    let reply = waiting.reply();
    assert!(reply.ends_with("no changes were applied"), "{reply}");
}

#[test]
fn a_slow_first_read_does_not_end_the_batch() {
    let machine = Machine::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| machine.start(name));
    let _clients = start_shared_batch(&machine, &a, &b, "{t}held");
    let read = machine.expect("a: read");
    // An eviction on another hash tag takes longer than a time slice.
    let _hung = c.submit("{u}c");
    let _release = machine.expect("c: {u}c").hang();
    let _later = b.submit("{u}b");
    machine.expect("b: {u}b").resume(Step::Succeed);

    read.resume(Step::Succeed);
    machine.expect("a: {t}b {t}held").resume(Step::Succeed);
}

#[test]
fn a_slow_batch_keeps_its_turn() {
    let machine = Machine::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| machine.start(name));
    let [_own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}a");
    let commit = machine.expect("a: {t}a {t}b");
    // Two evictions on another hash tag take longer than the lease.
    let _hung = c.submit("{u}c");
    let _release = machine.expect("c: {u}c").hang();
    let d = machine.start("d");
    let _hung = d.submit("{u}d");
    let _release = machine.expect("d: {u}d").hang();
    let _later = b.submit("{u}b");
    machine.expect("b: {u}b").resume(Step::Succeed);

    commit.resume(Step::Succeed);
    assert_eq!(colocated.reply(), ":1");
}

#[test]
fn a_node_that_is_not_ready_works_alone() {
    let machine = Machine::new();
    let [a, b] = ["a", "b"].map(|name| machine.start(name));
    let [_own, mut colocated] = start_shared_batch(&machine, &a, &b, "{t}a");
    let commit = machine.expect("a: {t}a {t}b");
    a.store.unready("isolated");
    commit.resume(Step::Conflict);
    machine.expect("a: {t}a").resume(Step::Succeed);
    let commit = machine.expect("b: {t}b");

    let mut alone = a.submit("{t}alone");
    machine.expect("a: {t}alone").resume(Step::Succeed);
    assert_eq!(alone.reply(), ":1");
    commit.resume(Step::Succeed);
    assert_eq!(colocated.reply(), ":1");
}

#[test]
fn a_node_without_scripting_runs_no_transactions_of_colocated_nodes() {
    let machine = Machine::new();
    let rules = AccessRules {
        rejects_scripts: true,
        ..AccessRules::default()
    };
    let a = machine.start_with("a", rules);
    let b = machine.start("b");
    let _first = a.submit("{t}a");
    let _commit = machine.expect("a: {t}a");
    assert_takes_over(&machine, &b);
}
