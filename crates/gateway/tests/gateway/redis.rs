//! The Redis frontend: tokens, versions of the protocol, and malformed requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_access::Role;
use quorate_gateway::{
    AccessRules, Backend, BoxFuture, Call, Limits, RedisFrontend, RedisStats, SharedRedisState,
};
use quorate_protocol::{
    BucketAction, BucketRequest, Consistency, Header, KeyResponse, MissingBucketCause,
    MissingResource, QuorumTimeout, Rejection, Request, Response,
};
use quorate_redis::Reply;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::access::grant;
use crate::common::Store;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Frontend {
    store: Store,
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    ended: JoinHandle<()>,
}

impl Frontend {
    async fn start(requires_token: bool) -> Frontend {
        Frontend::with_limits(requires_token, Limits::default()).await
    }

    async fn with_limits(requires_token: bool, limits: Limits) -> Frontend {
        let store = Store::default();
        Frontend::serve(store.clone(), Arc::new(store), requires_token, limits).await
    }

    async fn serve(
        store: Store,
        backend: Arc<dyn Backend>,
        requires_token: bool,
        limits: Limits,
    ) -> Frontend {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let rules = AccessRules {
            requires_token,
            ..AccessRules::default()
        };
        let stops = async {
            let _ = stopped.await;
        };
        let stats = Arc::new(RedisStats::default());
        let frontend =
            RedisFrontend::new(backend, limits, rules, stats, SharedRedisState::default());
        let serving = async move {
            frontend
                .serve(listener.into(), None, Vec::new(), stops)
                .await
        };
        Frontend {
            store,
            address,
            stop,
            ended: tokio::spawn(serving),
        }
    }

    /// Sends these bytes, and returns all replies until the frontend closes the connection.
    async fn send_request(&self, commands: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(commands.as_bytes()).await.unwrap();
        read_to_end(&mut stream).await
    }
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut replies = String::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut replies)).await;
    let _ = read
        .expect("the frontend did not close the connection")
        .unwrap();
    replies
}

#[tokio::test]
async fn clients_need_a_token_with_the_right_role() {
    let frontend = Frontend::start(true).await;
    let rejected = frontend
        .send_request("PING\r\nGET a\r\nAUTH wrong\r\nQUIT\r\n")
        .await;
    let lines: Vec<&str> = rejected.lines().collect();
    assert_eq!(lines[..2], ["-NOAUTH Authentication required."; 2]);
    assert!(lines[2].starts_with("-WRONGPASS "), "{rejected}");

    let reader = frontend
        .store
        .token("reader", grant(&[Role::Read], Some("redis-0")));
    let commands =
        format!("AUTH {reader}\r\nGET a\r\nSELECT 1\r\nGET a\r\nRESET\r\nGET a\r\nQUIT\r\n");
    let replies = frontend.send_request(&commands).await;
    let lines: Vec<&str> = replies.lines().collect();
    assert_eq!(lines[..3], ["+OK", "$-1", "+OK"], "{replies}");
    assert!(lines[3].starts_with("-NOPERM "), "{replies}");
    assert_eq!(lines[4..6], ["+RESET", "-NOAUTH Authentication required."]);

    let hello = format!("HELLO 3 AUTH default {reader}\r\nGET a\r\nQUIT\r\n");
    let replies = frontend.send_request(&hello).await;
    assert!(replies.starts_with("%7\r\n"), "{replies}");
    assert!(replies.ends_with("_\r\n+OK\r\n"), "{replies}");
}

#[tokio::test]
async fn the_keys_of_a_pipeline_are_one_call() {
    let frontend = Frontend::start(false).await;
    let replies = frontend
        .send_request("MGET a b c\r\nGET d\r\nQUIT\r\n")
        .await;
    assert_eq!(replies, format!("*3\r\n{}+OK\r\n", "$-1\r\n".repeat(4)));
    assert_eq!(frontend.store.call_lengths(), [4]);
}

/// Makes the store respond to every request that `redis-0` exists.
pub(crate) async fn script_database(store: &Store, consistency: Consistency) {
    let bucket = "redis-0".to_owned();
    let action = BucketAction::Show;
    let show = Request::Bucket(BucketRequest { bucket, action });
    let Response::Bucket(mut bucket) = store.execute(Header::default(), show).await else {
        panic!("the store shows every bucket");
    };
    (bucket.created, bucket.kind) = (true, "redis".to_owned());
    bucket.consistency = consistency;
    store.script(Response::Bucket(bucket));
}

#[tokio::test]
async fn a_set_with_an_unknown_outcome_is_not_sent_again() {
    let frontend = Frontend::start(false).await;
    script_database(&frontend.store, Consistency::Eventual).await;
    let lost = Response::QuorumTimeout(QuorumTimeout::no_response(false, true));
    frontend.store.script_after(2, lost);

    let replies = frontend.send_request("SET k old\r\nQUIT\r\n").await;
    assert!(replies.starts_with("-ERR outcome unknown"), "{replies}");
    let calls = frontend.store.calls();
    assert_eq!(calls.iter().filter(|(_, sent)| sent.is_write()).count(), 1);
}

/// A frontend whose node responds to every request that `redis-0` is not created.
async fn without_database(accepts_writes: bool) -> Frontend {
    let frontend = Frontend::start(false).await;
    let bucket = "redis-0".to_owned();
    let action = BucketAction::Show;
    let show = Request::Bucket(BucketRequest { bucket, action });
    let Response::Bucket(mut bucket) = frontend.store.execute(Header::default(), show).await else {
        panic!("the store shows every bucket");
    };
    (bucket.created, bucket.accepts_writes) = (false, accepts_writes);
    frontend.store.script(Response::Bucket(bucket));
    frontend
}

/// A node with a replaced disk may not know that `redis-0` exists. An explicit creation by the
/// frontend would compete with the real bucket, and could supersede it.
#[tokio::test]
async fn the_first_write_creates_its_database_only_automatically() {
    let frontend = without_database(true).await;
    frontend.send_request("SET k v\r\nQUIT\r\n").await;
    let changes = frontend
        .store
        .calls()
        .into_iter()
        .filter_map(|(_, sent)| match sent {
            Request::Bucket(sent) if sent.action != BucketAction::Show => Some(sent.action),
            _ => None,
        });
    assert_eq!(
        changes.collect::<Vec<_>>(),
        [BucketAction::AutoCreateDatabase]
    );
}

#[tokio::test]
async fn a_write_does_not_create_a_dropped_database() {
    let frontend = without_database(false).await;
    // After two lookups, the node refuses the automatic creation.
    let dropped = MissingResource::Bucket("redis-0".to_owned(), MissingBucketCause::Dropped);
    let refusal = Response::Rejected(Rejection::NotFound(dropped));
    let lookups = frontend.store.calls().len() + 2;
    frontend.store.script_after(lookups, refusal);
    let replies = frontend.send_request("SET k v\r\nQUIT\r\n").await;
    assert!(replies.starts_with("-ERR bucket not found"), "{replies}");
    let calls = frontend.store.calls();
    let is_key_write = |(_, sent): &(Header, Request)| matches!(sent, Request::Write(_));
    assert!(!calls.iter().any(is_key_write), "{calls:?}");
}

#[tokio::test]
async fn strangers_cannot_send_much() {
    let frontend = Frontend::start(true).await;
    let replies = frontend
        .send_request("*2\r\n$4\r\nAUTH\r\n$1000000\r\n")
        .await;
    assert!(replies.starts_with("-ERR Protocol error"), "{replies}");
}

#[tokio::test]
async fn a_malformed_request_ends_only_its_connection() {
    let frontend = Frontend::start(false).await;
    for wrong in ["*1\r\n$-5\r\n", "*x\r\n", "*1\r\n:5\r\n", "*99999999\r\n"] {
        let replies = frontend.send_request(&format!("PING\r\n{wrong}")).await;
        let error = replies.strip_prefix("+PONG\r\n-ERR Protocol error");
        assert!(error.is_some(), "{wrong:?}: {replies}");
    }
    assert_eq!(
        frontend.send_request("PING\r\nQUIT\r\n").await,
        "+PONG\r\n+OK\r\n"
    );
}

#[tokio::test]
async fn idle_connections_close_when_the_frontend_stops() {
    let frontend = Frontend::start(false).await;
    let mut idle = TcpStream::connect(frontend.address).await.unwrap();
    idle.write_all(b"PING\r\n").await.unwrap();
    let mut pong = [0; 7];
    let _ = idle.read_exact(&mut pong).await.unwrap();
    frontend.stop.send(()).unwrap();
    assert_eq!(read_to_end(&mut idle).await, "");
    tokio::time::timeout(TIMEOUT, frontend.ended)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_new_token_applies_to_keys_that_were_used_before_it() {
    let frontend = Frontend::start(true).await;
    let reader = frontend.store.token("reader", grant(&[Role::Read], None));
    let other = frontend.store.token("other", grant(&[Role::Metrics], None));
    let commands = format!("AUTH {reader}\r\nGET p\r\nAUTH {other}\r\nGET p\r\nQUIT\r\n");
    let replies = frontend.send_request(&commands).await;
    assert!(
        replies.starts_with("+OK\r\n$-1\r\n+OK\r\n-NOPERM "),
        "{replies}"
    );
}

#[tokio::test]
async fn flushall_empties_nothing_unless_the_token_allows_all_of_it() {
    let frontend = Frontend::start(true).await;
    let token = frontend
        .store
        .token("one", grant(&[Role::Buckets], Some("redis-0")));
    let replies = frontend
        .send_request(&format!("AUTH {token}\r\nFLUSHALL\r\nQUIT\r\n"))
        .await;
    assert!(replies.starts_with("+OK\r\n-NOPERM "), "{replies}");
    assert_eq!(frontend.store.calls(), []);
}

#[tokio::test]
async fn a_revoked_token_loses_its_connection() {
    let frontend = Frontend::start(true).await;
    let token = frontend.store.token("shop", grant(&[Role::Write], None));
    let mut stream = TcpStream::connect(frontend.address).await.unwrap();
    stream
        .write_all(format!("AUTH {token}\r\n").as_bytes())
        .await
        .unwrap();
    stream.read_exact(&mut [0; 5]).await.unwrap();
    frontend.store.revoke("shop");
    stream.write_all(b"SCRIPT FLUSH\r\nPING\r\n").await.unwrap();
    let replies = read_to_end(&mut stream).await;
    assert!(
        replies.starts_with("-NOAUTH ") && replies.lines().count() == 1,
        "{replies}"
    );
}

#[tokio::test]
async fn scripts_need_a_role_and_belong_to_their_credential() {
    let frontend = Frontend::start(true).await;
    let metrics = frontend
        .store
        .token("metrics", grant(&[Role::Metrics], None));
    let replies = frontend
        .send_request(&format!("AUTH {metrics}\r\nEVAL 'return 1' 0\r\nQUIT\r\n"))
        .await;
    assert!(replies.starts_with("+OK\r\n-NOPERM "), "{replies}");

    let [shop, other] =
        ["shop", "other"].map(|n| frontend.store.token(n, grant(&[Role::Read], None)));
    // The frontend remembers this script, although it rejects two keys.
    let load = "EVAL 'return 1' 2 a b";
    let exists = "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let commands = format!(
        "AUTH {shop}\r\n{load}\r\nAUTH {other}\r\n{exists}\r\nSCRIPT FLUSH\r\n\
         AUTH {shop}\r\n{exists}\r\nQUIT\r\n"
    );
    let replies = frontend.send_request(&commands).await;
    assert!(
        replies.ends_with("*1\r\n:0\r\n+OK\r\n+OK\r\n*1\r\n:1\r\n+OK\r\n"),
        "{replies}"
    );
}

#[tokio::test]
async fn ping_fails_while_the_store_is_not_ready_also_without_a_token() {
    for requires_token in [false, true] {
        let frontend = Frontend::start(requires_token).await;
        frontend.store.unready("no other node is reachable");
        let replies = frontend.send_request("PING\r\nQUIT\r\n").await;
        assert!(
            replies.contains(" no other node is reachable\r\n"),
            "{replies}"
        );
    }
}

#[tokio::test]
async fn each_key_of_a_command_counts_for_the_rate() {
    let limits = Limits {
        requests_per_second_max: 10,
        ..Limits::default()
    };
    let frontend = Frontend::with_limits(true, limits).await;
    let token = frontend.store.token("shop", grant(&[Role::Read], None));
    let keys: String = (0..5_000).map(|number| format!(" {number}")).collect();
    let mut stream = TcpStream::connect(frontend.address).await.unwrap();
    stream
        .write_all(format!("AUTH {token}\r\nMGET{keys}\r\n").as_bytes())
        .await
        .unwrap();
    let began = std::time::Instant::now();
    while frontend.store.calls().len() < 12 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let allowed = 11.0 + 10.0 * began.elapsed().as_secs_f64();
    assert!(frontend.store.calls().len() as f64 <= allowed + 1.0);
}

/// Such a client once made the frontend keep 120 MiB, and then work for 5 s.
#[tokio::test]
async fn a_stranger_that_reads_no_replies_can_send_little() {
    let frontend = Frontend::start(true).await;
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4_096).unwrap();
    socket.set_send_buffer_size(4_096).unwrap();
    let mut stream = socket.connect(frontend.address).await.unwrap();
    let lines = "x\n".repeat(1 << 15);
    let mut sent = 0;
    let pause = Duration::from_millis(500);
    while let Ok(written) = tokio::time::timeout(pause, stream.write_all(lines.as_bytes())).await {
        written.unwrap();
        sent += lines.len();
        // The buffers of the system hold some megabytes.
        assert!(sent < 16 << 20);
    }
}

/// The test and the frontend share a thread. So the test counts how often the frontend lets it run.
#[tokio::test]
async fn long_work_is_done_in_slices() {
    let frontend = Frontend::start(false).await;
    let commands = format!(
        "MULTI\r\n{}EXEC\r\nQUIT\r\n",
        "CONFIG GET *a*b*c*d\r\n".repeat(900)
    );
    let commands = commands.replace("GET", &format!("GET{}", " ?*x".repeat(10)));
    let asking = frontend.send_request(&commands);
    let mut iterations = 0;
    let counting = async {
        loop {
            tokio::task::yield_now().await;
            iterations += 1;
        }
    };
    tokio::select! {
        _ = asking => {}
        () = counting => {}
    }
    assert!(iterations > 30, "{iterations}");
}

#[tokio::test]
async fn a_key_that_is_too_long_is_rejected_with_its_own_length() {
    let frontend = Frontend::start(false).await;
    let get = |bytes: usize| format!("GET \"{}\"\r\n", "\\xff".repeat(bytes));
    let replies = frontend
        .send_request(&format!("{}{}QUIT\r\n", get(511), get(512)))
        .await;
    assert!(
        replies.starts_with("$-1\r\n-ERR key too long: 512 bytes"),
        "{replies}"
    );
    assert!(replies.contains("or 511 for non-UTF-8"), "{replies}");
    assert!(matches!(frontend.store.calls()[..], [(_, Request::Get(_))]));
}

/// A backend whose only list has one element. Like a node, it checks the reply size before a pop.
struct OneElement {
    store: Store,
    element: Mutex<Reply>,
}

impl Backend for OneElement {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| async move {
            let Request::Write(write) = &request else {
                return self.store.execute(header, request).await;
            };
            let mut element = self.element.lock().unwrap();
            let size = element.size() as u64;
            let limit = write.options.response_bytes_max.unwrap().into();
            if size > limit {
                Response::Rejected(Rejection::TooLarge { size, limit })
            } else {
                let popped = std::mem::replace(&mut *element, Reply::Nil);
                Response::Keys(vec![KeyResponse::Replies(Reply::encode(&[popped]))])
            }
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test]
async fn a_pop_without_reply_memory_leaves_its_element() {
    for (bytes, fits) in [(10, true), (40_000, true), (200_000, false)] {
        let store = Store::default();
        script_database(&store, Consistency::Eventual).await;
        let backend = Arc::new(OneElement {
            store: store.clone(),
            element: Mutex::new(Reply::bulk("x".repeat(bytes))),
        });
        let limits = Limits {
            value_bytes_max: 4_096,
            response_bytes_max: 0,
            ..Limits::default()
        };
        let frontend = Frontend::serve(store, Arc::clone(&backend) as _, false, limits).await;
        let replies = frontend.send_request("LPOP k\r\nQUIT\r\n").await;
        let expected = if fits {
            &format!("${bytes}\r\n")
        } else {
            "-OOM "
        };
        assert!(replies.starts_with(expected), "{replies:.200}");
        assert_eq!(*backend.element.lock().unwrap() == Reply::Nil, fits);
    }
}

/// A backend without keys, whose certificate may only read.
struct ReadOnly(Store);

impl Backend for ReadOnly {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| async move {
            match request {
                Request::Write(_) => Response::Rejected(Rejection::PermissionDenied("no".into())),
                Request::Get(_) => KeyResponse::Absent.into(),
                other => self.0.execute(header, other).await,
            }
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test]
async fn a_read_only_gateway_does_not_split_a_linearizable_mget() {
    for (consistency, expected) in [
        (Consistency::Eventual, "*2"),
        (Consistency::Linearizable, "-NOPERM linearizable"),
    ] {
        let store = Store::default();
        script_database(&store, consistency).await;
        let backend = Arc::new(ReadOnly(store.clone()));
        let frontend = Frontend::serve(store, backend, false, Limits::default()).await;
        let commands = "GET {t}a\r\nGET {t}b\r\nMGET {t}a {t}b\r\nQUIT\r\n";
        let replies = frontend.send_request(commands).await;
        let lines: Vec<&str> = replies.lines().collect();
        assert_eq!(lines[..2], ["$-1"; 2], "{replies}");
        assert!(lines[2].starts_with(expected), "{replies}");
    }
}
