//! Clients that follow keys in the background: over HTTP, and with the Rust client.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use quorate_client::{Client, ClientConfig, Entry, Mirror, Object, Watch, WatchEvent};
use quorate_protocol::{
    Header, LongPoll, NotifyAction, NotifyCursor, NotifyRequest, Request, Response, Topic,
};
use quorate_tests::{Cluster, START_MAX, http, wait_until};
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

/// How long a change may take to arrive. It is less than the time after which a watcher reads by
/// itself.
pub(crate) const SOON: Duration = Duration::from_secs(25);
/// The pause before a client connects again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// The keys that have a value. A counter, set or map is its JSON. Other values are a list of texts.
pub(crate) type Values = BTreeMap<String, Json>;

/// The data a client has received.
#[derive(Clone, Default, Debug)]
pub(crate) struct ReceivedEvents {
    pub(crate) values: Values,
    /// Whether the present connection has sent all present values.
    pub(crate) is_ready: bool,
    /// How each connection has ended: "closed" by the server, "broken", or with a problem document.
    pub(crate) ends: Vec<String>,
    /// The id of the last event.
    id: Option<String>,
}

/// A client that follows a key or a prefix until it is dropped.
#[derive(Debug)]
pub(crate) struct Follower(Arc<Mutex<ReceivedEvents>>);

impl Follower {
    /// Follows a URL as `EventSource` does: it connects again, and sends the id of the last event.
    pub(crate) fn over_http(url: String, token: Option<&str>) -> Follower {
        let follower = Follower(Arc::default());
        let got = Arc::downgrade(&follower.0);
        let token = token.map(str::to_owned);
        thread::spawn(move || {
            while let Some(end) = read_stream(&url, token.as_deref(), &got) {
                update(&got, |got| {
                    got.is_ready = false;
                    got.ends.push(end);
                });
                thread::sleep(RECONNECT_PAUSE);
            }
        });
        follower
    }

    /// Follows a watch of the Rust client.
    pub(crate) fn of_watch(runtime: &Runtime, watch: impl FnOnce() -> Watch) -> Follower {
        let follower = Follower(Arc::default());
        let got = Arc::clone(&follower.0);
        let _entered = runtime.enter();
        let mut watch = watch();
        runtime.spawn(async move {
            loop {
                let event = watch.next().await.expect("the watch is open");
                let mut got = got.lock().unwrap();
                match event {
                    Ok(WatchEvent::Value { entry, .. }) => got.values.extend([of_entry(entry)]),
                    Ok(WatchEvent::Absent { key, .. }) => drop(got.values.remove(&key)),
                    Ok(WatchEvent::Ready { .. }) => got.is_ready = true,
                    Ok(other) => return got.ends.push(format!("unknown event: {other:?}")),
                    Err(error) => return got.ends.push(error.to_string()),
                }
            }
        });
        follower
    }

    pub(crate) fn got(&self) -> ReceivedEvents {
        self.0.lock().unwrap().clone()
    }

    /// Waits until the client has exactly these values.
    #[track_caller]
    pub(crate) fn expect(&self, values: &Json) {
        let has = |got: ReceivedEvents| got.is_ready && json!(got.values) == *values;
        assert!(wait_until(SOON, || has(self.got())), "{:?}", self.got());
    }

    /// Waits until the first connection has ended, and returns how.
    #[track_caller]
    pub(crate) fn end(&self, bound: Duration) -> String {
        let has_ended = wait_until(bound, || !self.got().ends.is_empty());
        assert!(has_ended, "{:?}", self.got());
        self.got().ends.remove(0)
    }
}

/// `None` if the follower was dropped.
fn update<T>(
    got: &Weak<Mutex<ReceivedEvents>>,
    change: impl FnOnce(&mut ReceivedEvents) -> T,
) -> Option<T> {
    Some(change(&mut got.upgrade()?.lock().unwrap()))
}

/// Reads the events of one connection. Returns how it has ended, or `None` if the follower was
/// dropped.
fn read_stream(
    url: &str,
    token: Option<&str>,
    got: &Weak<Mutex<ReceivedEvents>>,
) -> Option<String> {
    let mut request = http().get(url).config().timeout_global(None).build();
    request = request.header("Accept", "text/event-stream");
    if let Some(id) = update(got, |got| got.id.clone())? {
        request = request.header("Last-Event-ID", id);
    }
    if let Some(token) = token {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let mut body = match request.call() {
        Ok(response) if response.status() == 200 => response.into_body(),
        Ok(response) => return Some(response.into_body().read_to_string().unwrap_or_default()),
        Err(_) => return Some("broken".to_owned()),
    };
    // Keys that were deleted while the client was away get no event.
    update(got, |got| got.values.clear())?;
    let mut event = String::new();
    for line in BufReader::new(body.as_reader()).lines() {
        // A line is incomplete if the connection breaks.
        let Ok(line) = line else {
            return Some("broken".to_owned());
        };
        let (field, text) = line.split_once(": ").unwrap_or_default();
        let data = || serde_json::from_str::<Json>(text).unwrap();
        let key = || data()["key"].as_str().unwrap().to_owned();
        match (field, event.as_str()) {
            ("event", _) => event = text.to_owned(),
            ("id", _) => update(got, |got| got.id = Some(text.to_owned()))?,
            ("data", "value") => update(got, |got| got.values.extend([of_item(&data())]))?,
            ("data", "absent") => update(got, |got| drop(got.values.remove(&key())))?,
            ("data", "ready") => update(got, |got| got.is_ready = true)?,
            ("data", _) => return Some(text.to_owned()),
            _ => {}
        }
    }
    Some("closed".to_owned())
}

/// The key and the value of an event, or of an item in a listing.
fn of_item(item: &Json) -> (String, Json) {
    let value = match item["siblings"].as_array() {
        Some(siblings) => siblings.iter().map(|one| one["value"].clone()).collect(),
        None => item["value"].clone(),
    };
    (item["key"].as_str().unwrap().to_owned(), value)
}

fn of_entry(entry: Entry) -> (String, Json) {
    let value = match Object::try_from(entry.clone()) {
        Ok(found) => {
            let data = found.siblings.iter().map(|sibling| &sibling.value.data);
            data.map(|data| String::from_utf8_lossy(data)).collect()
        }
        Err(_) => entry.json().unwrap(),
    };
    (entry.key, value)
}

pub(crate) fn mirrored(mirror: &Mirror) -> Values {
    let entries = mirror.entries().expect("the mirror has not ended");
    entries.into_iter().map(of_entry).collect()
}

/// The URL of the keys with a prefix, at a node or gateway.
pub(crate) fn prefix_url(address: &str, bucket: &str, prefix: &str) -> String {
    format!("http://{address}/v1/buckets/{bucket}/keys?prefix={prefix}")
}

/// Reads the keys with a prefix from all their primaries. `None` if the read fails.
pub(crate) fn read_strictly(cluster: &Cluster, bucket: &str, prefix: &str) -> Option<Values> {
    let url = prefix_url(&cluster.address(1), bucket, prefix);
    let response = http().get(url + "&values=true&r=all&pr=all&limit=10000");
    let body = response.call().ok()?.body_mut().read_to_vec().ok()?;
    let listing: Json = serde_json::from_slice(&body).ok()?;
    Some(listing["items"].as_array()?.iter().map(of_item).collect())
}

/// A Rust client with this configuration, and the runtime of its tasks.
pub(crate) fn connect(config: impl AsRef<std::path::Path>) -> (Runtime, Client) {
    let runtime = Runtime::new().unwrap();
    let config = ClientConfig::load(config).unwrap();
    let client = runtime.block_on(Client::connect_timeout(config, START_MAX));
    (runtime, client.unwrap())
}

/// Begins a mirror, and waits until it has the present values.
pub(crate) fn mirror(runtime: &Runtime, client: &Client, bucket: &str, prefix: &str) -> Mirror {
    let bucket = client.bucket(bucket);
    let mirror = async { tokio::time::timeout(START_MAX, bucket.mirror(prefix)).await };
    runtime.block_on(mirror).expect("in time").unwrap()
}

/// Asks a node for the changes of these buckets, as a listener does.
pub(crate) async fn poll(
    client: &Client,
    node: usize,
    buckets: &[&str],
    position: Option<NotifyCursor>,
) -> Response {
    let request = NotifyRequest {
        node: client.layout().nodes()[node - 1].id,
        action: NotifyAction::LongPoll(LongPoll {
            listener: 1,
            topic: Topic::Changes,
            buckets: buckets.iter().map(ToString::to_string).collect(),
            position,
            age_ms: 0,
            wait_ms: 1_000,
        }),
    };
    let response = client.forward(Header::default(), Request::Notify(request));
    tokio::time::timeout(SOON, response).await.expect("in time")
}
