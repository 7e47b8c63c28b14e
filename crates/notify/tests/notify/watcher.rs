//! A watcher and its cursors, with a map in place of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_notify::{Cursor, Event, RequestToken, Target, WATCH_KEYS_MAX, WatchError, Watcher};
use quorate_protocol::{
    BucketKind, Header, KeyContent, KeyResponse, Listing, LiveValue, Rejection, Request, Response,
    SessionResponse, TypedValue, Value,
};

/// The keys of the cluster. A value is a number that grows with each write. A session is the
/// greatest number that it has seen, and a read of a smaller one is rejected.
#[derive(Default)]
struct Store {
    values: BTreeMap<String, u64>,
    expires_ms: Option<u64>,
    is_down: bool,
    requests: usize,
}

impl Store {
    fn content(&self, number: u64) -> KeyContent {
        let value = LiveValue {
            dot: number.to_string(),
            value: Value::new(number.to_string()),
            expires_ms: self.expires_ms,
        };
        let siblings = vec![value];
        let context = Bytes::new();
        KeyContent::Values { siblings, context }
    }

    fn respond(&mut self, header: &Header, request: &Request) -> Response {
        self.requests += 1;
        match request {
            _ if self.is_down => Response::Rejected(Rejection::NO_NODE),
            Request::Get(get) => {
                let number = self.values.get(&get.key).copied();
                let found = number.map(|number| KeyResponse::Found(self.content(number)));
                let response = found.unwrap_or(KeyResponse::Absent).into();
                let Some(sessions) = &header.session else {
                    return response;
                };
                let seen = number.map_or(Bytes::new(), |n| n.to_be_bytes().to_vec().into());
                if number.is_some() && sessions.iter().any(|session| *session > seen) {
                    Response::Rejected(Rejection::SessionNotSatisfied)
                } else {
                    Response::InSession(SessionResponse::new(&response, seen))
                }
            }
            Request::List(list) => {
                let all = self
                    .values
                    .iter()
                    .filter(|(key, _)| key.starts_with(&list.prefix));
                let rest = all.filter(|(key, _)| Some(*key) > list.after.as_ref());
                let page: Vec<_> = rest.take(list.limit as usize).collect();
                let last = page.get(list.limit as usize - 1);
                Response::Listed(Listing {
                    next: last.map(|(key, _)| (*key).clone()),
                    keys: page.iter().map(|(key, _)| (*key).clone()).collect(),
                    contents: page.iter().map(|(_, n)| self.content(**n)).collect(),
                    versions: Vec::new(),
                })
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A watcher with one client.
struct WatcherFixture {
    store: Store,
    watcher: Watcher,
    cursor: Cursor,
    now: Duration,
}

impl WatcherFixture {
    fn new(target: Target, values: &[(&str, u64)]) -> WatcherFixture {
        let mut store = Store::default();
        let values = values.iter().map(|&(key, number)| (key.to_owned(), number));
        store.values.extend(values);
        let mut watcher = Watcher::new("b".to_owned(), target);
        let now = Duration::ZERO;
        let cursor = Cursor::new(&mut watcher, now);
        WatcherFixture {
            store,
            watcher,
            cursor,
            now,
        }
    }

    /// A watcher whose client has got the present values.
    fn ready(target: Target, values: &[(&str, u64)]) -> WatcherFixture {
        let mut watched = WatcherFixture::new(target, values);
        assert_eq!(watched.events_within(0).last().unwrap(), "ready");
        watched.store.requests = 0;
        watched
    }

    /// Changes a key without a notification.
    fn set(&mut self, key: &str, number: Option<u64>) {
        match number {
            Some(number) => self.store.values.insert(key.to_owned(), number),
            None => self.store.values.remove(key),
        };
    }

    fn write(&mut self, key: &str, number: Option<u64>) {
        self.set(key, number);
        self.watcher.notify(self.now, key);
    }

    /// Sends the next request. The caller decides when the response arrives.
    fn send(&mut self) -> Option<(RequestToken, Response)> {
        let (ticket, header, request) = self.watcher.next_request(self.now)?;
        Some((ticket, self.store.respond(&header, &request)))
    }

    fn deliver(&mut self, ticket: RequestToken, response: Response) -> Result<(), WatchError> {
        let clock_ms = self.now.as_millis() as u64;
        self.watcher
            .on_response(self.now, clock_ms, ticket, response)
    }

    fn run(&mut self, ms: u64) -> Result<(), WatchError> {
        let end = self.now + Duration::from_millis(ms);
        while let Some(at) = self.watcher.wake_at().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            while let Some((ticket, response)) = self.send() {
                self.deliver(ticket, response)?;
            }
        }
        self.now = end;
        Ok(())
    }

    fn events_within(&mut self, ms: u64) -> Vec<String> {
        self.run(ms).unwrap();
        events(&mut self.cursor, &self.watcher)
    }
}

fn events(cursor: &mut Cursor, watcher: &Watcher) -> Vec<String> {
    let text = |event| match event {
        Event::Ready => "ready".to_owned(),
        Event::Key(key, content) => match content.as_ref().map(|shown| &shown.content) {
            Some(KeyContent::Values { siblings, .. }) => format!("{key}={}", siblings[0].dot),
            _ => format!("{key} absent"),
        },
    };
    std::iter::from_fn(|| cursor.next(watcher).map(text)).collect()
}

fn key() -> Target {
    Target::Key("k".to_owned())
}

fn prefix() -> Target {
    Target::Prefix("k".to_owned())
}

#[test]
fn a_client_gets_the_present_values_and_then_the_changes() {
    let mut watched = WatcherFixture::new(prefix(), &[("k2", 1), ("k1", 2), ("other", 3)]);
    assert_eq!(watched.events_within(0), ["k1=2", "k2=1", "ready"]);
    watched.write("k2", None);
    watched.write("k3", Some(4));
    watched.write("other", Some(5));
    assert_eq!(watched.events_within(0), ["k2 absent", "k3=4"]);

    assert_eq!(
        WatcherFixture::new(key(), &[]).events_within(0),
        ["k absent", "ready"]
    );
    assert_eq!(
        WatcherFixture::new(prefix(), &[]).events_within(0),
        ["ready"]
    );
}

#[test]
fn a_notification_during_a_read_causes_exactly_one_more_read() {
    let mut watched = WatcherFixture::ready(key(), &[("k", 1)]);
    watched.watcher.notify(watched.now, "k");
    let (ticket, early) = watched.send().unwrap();
    (2..100).for_each(|number| watched.write("k", Some(number)));
    assert!(watched.send().is_none());
    watched.deliver(ticket, early).unwrap();
    assert_eq!(watched.events_within(0), ["k=99"]);
    assert_eq!(watched.store.requests, 2);
}

#[test]
fn the_timer_finds_what_no_notification_has_reported() {
    for (target, interval_ms) in [(key(), 30_000), (prefix(), 60_000)] {
        let mut watched = WatcherFixture::ready(target, &[("k", 1)]);
        for (number, event) in [(Some(2), "k=2"), (None, "k absent"), (Some(3), "k=3")] {
            watched.set("k", number);
            assert!(watched.events_within(interval_ms - 1).is_empty());
            assert_eq!(watched.events_within(1), [event]);
        }
        watched.store.requests = 0;
        watched.run(100 * interval_ms).unwrap();
        assert_eq!(watched.store.requests, 100, "an idle watcher only checks");
    }
}

#[test]
fn a_key_is_read_again_if_the_read_misses_what_the_listing_has_found() {
    let mut watched = WatcherFixture::ready(prefix(), &[("k", 1)]);
    watched.set("k", Some(2));
    watched.watcher.on_gap(watched.now);
    let (ticket, listing) = watched.send().unwrap();
    watched.set("k", Some(1));
    watched.deliver(ticket, listing).unwrap();
    assert!(watched.events_within(0).is_empty());
    watched.set("k", Some(2));
    assert_eq!(watched.events_within(5_000), ["k=2"]);
}

#[test]
fn a_watcher_goes_back_only_if_the_newer_write_stays_lost() {
    let mut watched = WatcherFixture::ready(key(), &[("k", 2)]);
    watched.write("k", Some(1));
    assert!(watched.events_within(4_900).is_empty());
    assert_eq!(watched.events_within(2_000), ["k=1"]);
}

#[test]
fn a_client_that_resumes_gets_no_older_state() {
    let mut watched = WatcherFixture::ready(key(), &[("k", 1)]);
    watched.run(1).unwrap();
    let session = Bytes::copy_from_slice(&2_u64.to_be_bytes());
    watched.watcher.resume(watched.now, "k", session);
    watched.cursor = Cursor::new(&mut watched.watcher, watched.now);
    assert!(watched.events_within(1_000).is_empty());
    watched.write("k", Some(2));
    assert_eq!(watched.events_within(0), ["k=2", "ready"]);
}

#[test]
fn a_second_client_gets_the_values_of_its_own_time() {
    let mut watched = WatcherFixture::ready(prefix(), &[("k", 1)]);
    watched.run(1).unwrap();
    watched.set("k", Some(2));
    let mut second = Cursor::new(&mut watched.watcher, watched.now);
    assert!(events(&mut second, &watched.watcher).is_empty());
    assert_eq!(watched.events_within(0), ["k=2"]);
    assert_eq!(events(&mut second, &watched.watcher), ["k=2", "ready"]);
}

#[test]
fn a_value_is_read_again_at_its_expiry() {
    let mut watched = WatcherFixture::new(key(), &[("k", 1)]);
    watched.store.expires_ms = Some(2_000);
    assert_eq!(watched.events_within(1_999), ["k=1", "ready"]);
    // The clock of the node is behind.
    watched.store.requests = 0;
    assert!(watched.events_within(3_000).is_empty());
    assert!((1..10).contains(&watched.store.requests));
    watched.set("k", None);
    assert_eq!(watched.events_within(4_000), ["k absent"]);
}

#[test]
fn a_crdt_is_read_again_when_a_part_of_it_expires() {
    let mut watcher = Watcher::new("b".to_owned(), key());
    watcher.notify(Duration::ZERO, "k");
    let (ticket, ..) = watcher.next_request(Duration::ZERO).unwrap();
    let found = KeyResponse::Found(KeyContent::Crdt(TypedValue {
        kind: BucketKind::Set,
        value: Bytes::new(),
        context: Bytes::new(),
        expires_ms: Some(9_000),
        read_ms: Some(1_000),
        partial_expiry_ms: Some(3_000),
    }));
    let response = Response::InSession(SessionResponse::new(&found.into(), Bytes::new()));
    watcher
        .on_response(Duration::ZERO, 0, ticket, response)
        .unwrap();
    let _first_check = watcher.next_request(Duration::ZERO).unwrap();
    assert_eq!(watcher.wake_at().unwrap().as_secs(), 2);
}

#[test]
fn failed_requests_are_repeated_with_pauses() {
    let mut watched = WatcherFixture::ready(key(), &[("k", 1)]);
    watched.store.is_down = true;
    watched.write("k", Some(2));
    assert!(watched.events_within(160_000).is_empty());
    assert!(watched.store.requests < 220, "{}", watched.store.requests);
    assert_eq!(
        watched.watcher.synced_until(Some(watched.now)),
        Some(Duration::ZERO)
    );
    watched.store.is_down = false;
    assert_eq!(watched.events_within(1_600), ["k=2"]);
    assert_eq!(
        watched.watcher.synced_until(Some(watched.now)),
        Some(watched.now)
    );
}

#[test]
fn notifications_do_not_make_a_watcher_current_after_a_gap() {
    let mut watched = WatcherFixture::ready(key(), &[("k", 1)]);
    watched.run(10_000).unwrap();
    watched.watcher.on_gap(watched.now);
    assert_eq!(
        watched.watcher.synced_until(Some(watched.now)),
        Some(Duration::ZERO)
    );
    watched.run(0).unwrap();
    assert_eq!(watched.watcher.synced_until(None), Some(watched.now));
}

#[test]
fn a_slow_client_skips_states_and_still_learns_of_each_delete() {
    let mut watched = WatcherFixture::ready(prefix(), &[("k1", 1), ("k2", 1)]);
    for (key, number) in [("k1", None), ("k2", Some(2)), ("k3", Some(3)), ("k3", None)] {
        watched.write(key, number);
        watched.run(20_000).unwrap();
    }
    watched.write("k2", Some(4));
    assert_eq!(watched.events_within(0), ["k1 absent", "k2=4"]);
}

#[test]
fn the_memory_of_a_watcher_does_not_grow_with_the_keys_that_came_and_went() {
    let bytes_after = |keys: u64| {
        let mut watched = WatcherFixture::ready(prefix(), &[]);
        for number in 0..keys {
            for value in [Some(1), None] {
                watched.write(&format!("k{number:06}"), value);
                watched.run(50).unwrap();
            }
        }
        watched.watcher.bytes()
    };
    assert_eq!(bytes_after(500), bytes_after(8_000));
}

#[test]
fn a_prefix_may_have_ten_thousand_keys_and_no_more() {
    let names: Vec<String> = (0..=WATCH_KEYS_MAX).map(|n| format!("k{n}")).collect();
    let all: Vec<(&str, u64)> = names.iter().map(|name| (&name[..], 1)).collect();
    let mut watched = WatcherFixture::new(prefix(), &all[1..]);
    assert_eq!(watched.events_within(0).len(), WATCH_KEYS_MAX + 1);
    // Deletes on all pages of the listing, and at their ends
    let gone = ["k1", "k1898", "k1899", "k5000", "k9999"];
    gone.iter().for_each(|key| watched.set(key, None));
    assert_eq!(
        watched.events_within(60_000),
        gone.map(|key| format!("{key} absent"))
    );
    gone.iter().for_each(|key| watched.write(key, Some(2)));
    watched.write("k0", Some(2));
    assert_eq!(watched.run(0), Err(WatchError::TooManyKeys));
    assert_eq!(
        WatcherFixture::new(prefix(), &all).run(0),
        Err(WatchError::TooManyKeys)
    );
}

#[test]
fn keys_that_replace_others_during_an_outage_are_not_too_many() {
    let names: Vec<String> = (0..6_000).map(|n| format!("kz{n}")).collect();
    let old: Vec<(&str, u64)> = names.iter().map(|name| (&name[..], 1)).collect();
    let mut watched = WatcherFixture::ready(prefix(), &old);
    watched.store.values = (0..6_000).map(|n| (format!("ka{n}"), 1)).collect();
    assert_eq!(watched.events_within(60_000).len(), 12_000);
}

#[test]
fn a_key_counts_before_it_is_read() {
    let mut watched = WatcherFixture::ready(prefix(), &[]);
    (0..100).for_each(|number| watched.write(&format!("k{number:0999}"), Some(1)));
    assert!(watched.watcher.bytes() > 100_000);
}

#[test]
fn a_failed_request_never_shows_a_key_as_absent() {
    for target in [key(), prefix()] {
        let mut watched = WatcherFixture::new(target, &[("k", 1)]);
        watched.store.is_down = true;
        assert!(watched.events_within(100_000).is_empty());
        watched.store.is_down = false;
        assert_eq!(watched.events_within(2_000), ["k=1", "ready"]);

        // Even a check that lacks the key only causes reads.
        watched.set("k", None);
        watched.watcher.on_gap(watched.now);
        let (ticket, check) = watched.send().unwrap();
        watched.deliver(ticket, check).unwrap();
        watched.store.is_down = true;
        assert!(watched.events_within(100_000).is_empty());
    }
}
