//! The budgets of several clients that share a watcher.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_notify::{
    Budget, ClusterClient, Event, Target, Throttle, Watch, WatchError, WatchRegistry,
};
use quorate_protocol::{
    Header, KeyContent, KeyResponse, LiveValue, Rejection, Request, Response, SessionResponse,
    Value,
};
use tokio::time::timeout;

const VALUE_BYTES: usize = 100_000;

/// A client with a limit on its memory, and with so many requests left.
#[derive(Clone, Debug)]
struct Client {
    bytes_max: usize,
    requests: Arc<AtomicUsize>,
    charged_bytes: Arc<AtomicUsize>,
}

impl Budget for Client {
    fn resize(&mut self, bytes: usize) -> bool {
        bytes <= self.bytes_max
    }

    fn admit(&self) -> bool {
        let order = Ordering::Relaxed;
        let take = |left: usize| left.checked_sub(1);
        self.requests.try_update(order, order, take).is_ok()
    }

    fn charge(&self, bytes: usize) {
        self.charged_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Client {
    fn new(bytes_max: usize, requests: usize) -> Client {
        Client {
            bytes_max,
            requests: Arc::new(requests.into()),
            charged_bytes: Arc::default(),
        }
    }

    fn watch(&self, watches: &Arc<WatchRegistry>) -> Watch {
        watches.watch("b", Target::Key("k".to_owned()), || self.clone())
    }
}

/// The watches of a listener whose cluster responds only gets, always with the same value.
fn watches() -> Arc<WatchRegistry> {
    WatchRegistry::new(ClusterClient::new(async |header: Header, request| {
        let value = LiveValue {
            dot: "1".to_owned(),
            value: Value::new(vec![0; VALUE_BYTES]),
            expires_ms: None,
        };
        let siblings = vec![value];
        let context = Bytes::new();
        let found = KeyResponse::Found(KeyContent::Values { siblings, context }).into();
        match (request, header.session) {
            (Request::Get(_), None) => found,
            (Request::Get(_), _) => Response::InSession(SessionResponse::new(&found, Bytes::new())),
            _ => Response::Rejected(Rejection::NO_NODE),
        }
    }))
}

#[tokio::test]
async fn a_client_without_memory_ends_only_its_own_watch() {
    let watches = watches();
    let mut poor = Client::new(VALUE_BYTES, 100).watch(&watches);
    let mut rich = Client::new(2 * VALUE_BYTES, 100).watch(&watches);
    assert!(matches!(rich.next().await, Ok(Event::Key(_, Some(_)))));
    assert_eq!(poor.next().await, Err(WatchError::NoMemory));

    let mut heir = Client::new(VALUE_BYTES, 100).watch(&watches);
    assert!(matches!(heir.next().await, Ok(Event::Key(_, Some(_)))));
    assert_eq!(heir.next().await, Ok(Event::Ready));
    drop(rich);
    assert_eq!(heir.next().await, Err(WatchError::NoMemory));
}

#[tokio::test]
async fn a_watcher_reads_only_within_the_rates_of_one_of_its_clients() {
    let watches = watches();
    let throttled = Client::new(usize::MAX, 0);
    let other = Client::new(usize::MAX, 100);
    let mut watch = throttled.watch(&watches);
    assert!(
        timeout(Duration::from_millis(100), watch.next())
            .await
            .is_err()
    );
    let _other_watch = other.watch(&watches);
    assert!(matches!(watch.next().await, Ok(Event::Key(_, Some(_)))));
    // A check and a read
    assert!(other.charged_bytes.load(Ordering::Relaxed) >= 2 * VALUE_BYTES);
    assert_eq!(throttled.charged_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn many_tasks_with_one_throttle_get_one_time_slice_in_each_round() {
    let throttle = Arc::new(Throttle::default());
    let done = Arc::new(AtomicUsize::new(0));
    for _ in 0..500 {
        let throttle = Arc::clone(&throttle);
        let done = Arc::clone(&done);
        tokio::spawn(async move {
            throttle.acquire_time_slice(VALUE_BYTES).await;
            done.fetch_add(1, Ordering::Relaxed);
        });
    }
    let bystander = tokio::spawn(async move {
        let mut before = 0;
        while before < 500 {
            let now = done.load(Ordering::Relaxed);
            assert!(now - before < 10, "{before} to {now}");
            before = now;
            tokio::task::yield_now().await;
        }
    });
    bystander.await.unwrap();
}
