//! Runs [`PendingRequests`] in virtual time.

use quorate_protocol::{Get, Options};

use super::*;

const RESPONSE_BYTES_MAX: usize = 64 << 20;

fn at_ms(ms: u64) -> Time {
    Time(ms * 1_000)
}

fn new_requests() -> PendingRequests {
    PendingRequests::new(4, RESPONSE_BYTES_MAX, Duration::from_secs(1))
}

/// Queues a get of a frontend client at time zero. The client is gone once the result is dropped.
fn submit_get(pending: &mut PendingRequests, client: &str) -> oneshot::Receiver<Response> {
    let (response_to, response) = oneshot::channel();
    let response_to = Responder::Frontend {
        response_to,
        is_own: false,
    };
    let origin = RequestSource {
        flow: Flow::for_client(client, false),
        frontend_time: Duration::ZERO,
    };
    let get = Request::Get(Get::new("cart", "ada", Options::default()));
    let exempt = pending.submit(
        at_ms(0),
        at_ms(0),
        response_to,
        origin,
        Header::default(),
        get,
    );
    assert!(exempt.is_none());
    response
}

/// Returns the requests that start, each of which takes `cost`, and the ones that are shed.
fn poll_all(
    pending: &mut PendingRequests,
    now: Time,
    cost: Duration,
) -> (Vec<IncomingRequest>, Vec<Caller>) {
    let mut started = Vec::new();
    let mut shed = Vec::new();
    while let Some(action) = pending.poll(now) {
        match action {
            Action::Start(incoming, _) => {
                started.push(incoming);
                pending.spend_budget(cost);
            }
            Action::Shed(caller) => shed.push(caller),
        }
    }
    (started, shed)
}

#[test]
fn an_iteration_starts_requests_within_its_budget() {
    let mut pending = new_requests();
    let _clients: Vec<_> = (0..10).map(|_| submit_get(&mut pending, "a")).collect();
    let mut started = |is_behind| {
        pending.begin_iteration(is_behind);
        let (started, _) = poll_all(&mut pending, at_ms(0), NEW_WORK_TIME_MAX / 4);
        (started.len(), pending.has_requests_to_begin())
    };
    assert_eq!(started(false), (4, true));
    assert_eq!(started(true), (1, true));
    assert_eq!(started(false), (4, true));
    assert_eq!(started(false), (1, false));
}

#[test]
fn a_standing_queue_sheds_its_oldest_requests_and_the_others_lose_their_waiting_time() {
    let mut pending = new_requests();
    let _clients: Vec<_> = (0..100).map(|_| submit_get(&mut pending, "a")).collect();
    pending.spend_budget(NEW_WORK_TIME_MAX);
    assert!(pending.poll(at_ms(100)).is_none(), "a burst is absorbed");
    let (started, shed) = poll_all(&mut pending, at_ms(600), Duration::ZERO);
    assert!(started.is_empty());
    assert_eq!(shed.first(), Some(&Caller(1)));

    pending.begin_iteration(false);
    let (mut started, _) = poll_all(&mut pending, at_ms(600), Duration::ZERO);
    assert_eq!(started.len() + shed.len(), 100);
    assert!(pending.prepare(at_ms(600), &mut started[0], 0).is_ok());
    assert_eq!(started[0].header.timeout_ms, 400);
    assert!(pending.prepare(at_ms(1_000), &mut started[1], 0).is_err());
}

#[test]
fn requests_of_disconnected_clients_never_start_and_free_their_slots() {
    let mut pending = new_requests();
    drop(submit_get(&mut pending, "a"));
    let waiting = submit_get(&mut pending, "a");
    assert!(!pending.is_sweep_due(at_ms(49)) && pending.is_sweep_due(at_ms(50)));
    let (started, _) = poll_all(&mut pending, at_ms(50), Duration::ZERO);
    assert_eq!((started.len(), pending.len()), (1, 1));
    assert!(!pending.is_sweep_due(at_ms(50)), "there is room");

    drop(waiting);
    let caller = started[0].caller;
    assert_eq!(pending.cancel_abandoned(at_ms(60)), [caller].into());
    let response = Response::Rejected(Rejection::Draining);
    assert!(pending.finish(at_ms(70), caller, &response).is_none());
}

#[test]
fn full_response_memory_sheds_only_the_reads_of_heavy_flows() {
    let mut pending = new_requests();
    let mut clients = Vec::new();
    let mut read = |pending: &mut PendingRequests, client, used_bytes| {
        clients.push(submit_get(pending, client));
        let (mut started, _) = poll_all(pending, at_ms(0), Duration::ZERO);
        let reader = pending
            .prepare(at_ms(0), &mut started[0], used_bytes)
            .ok()?;
        pending.charge_read(started[0].caller, reader?, RESPONSE_BYTES_MAX);
        Some(started[0].caller)
    };
    let first = read(&mut pending, "heavy", 0).unwrap();
    assert_eq!(read(&mut pending, "heavy", RESPONSE_BYTES_MAX), None);
    assert!(read(&mut pending, "light", RESPONSE_BYTES_MAX).is_some());
    let heavy = Flow::for_client("heavy", false);
    assert_eq!(pending.take_flow_without_memory(), Some(heavy));

    pending.finish(at_ms(0), first, &Response::Rejected(Rejection::Draining));
    assert!(read(&mut pending, "heavy", RESPONSE_BYTES_MAX).is_some());
}

#[test]
fn draining_starts_all_requests_and_waits_for_them_until_the_deadline() {
    let mut pending = new_requests();
    assert!(!pending.is_drained(at_ms(10_000), true, false));
    let _clients: Vec<_> = (0..100).map(|_| submit_get(&mut pending, "a")).collect();
    pending.spend_budget(NEW_WORK_TIME_MAX);
    assert_eq!(pending.start_draining(at_ms(100)), at_ms(5_100));
    let (started, _) = poll_all(&mut pending, at_ms(100), NEW_WORK_TIME_MAX);
    assert_eq!(started.len(), 100);
    assert!(!pending.is_drained(at_ms(5_099), true, false));
    assert!(pending.is_drained(at_ms(5_100), false, true));

    let response = Response::Rejected(Rejection::Draining);
    for incoming in started {
        assert!(
            pending
                .finish(at_ms(200), incoming.caller, &response)
                .is_some()
        );
    }
    assert!(pending.is_drained(at_ms(200), true, false));
    assert!(!pending.is_drained(at_ms(200), false, false));
    // QUIC clients get a second to disconnect.
    assert!(!pending.is_drained(at_ms(1_099), true, true));
    assert!(pending.is_drained(at_ms(1_100), true, true));
}

#[test]
fn queue_time_is_deducted_from_the_timeout() {
    let remaining_ms = |timeout_ms: u32, waited_ms: u64| {
        let mut header = Header {
            timeout_ms,
            ..Header::default()
        };
        let has_time = try_deduct_queue_time(&mut header, Duration::from_millis(waited_ms));
        has_time.then_some(header.timeout_ms)
    };
    assert_eq!(remaining_ms(100, 0), Some(100));
    assert_eq!(remaining_ms(100, 99), Some(1));
    assert_eq!(remaining_ms(100, 100), None);
    assert_eq!(remaining_ms(100, u64::MAX / 2), None);
    assert_eq!(remaining_ms(0, 5_000), Some(0), "no deadline");
}

#[test]
fn requests_are_counted_for_each_connection_until_they_end() {
    let mut pending = new_requests();
    let mut begin = |connection, request| {
        let response_to = Responder::Client {
            connection: ConnectionId(connection),
            request: RequestId(request),
            writes: false,
            audit: None,
            share: None,
            reserved: None,
        };
        let origin = RequestSource::default();
        let now = at_ms(0);
        let exempt = pending.submit(
            now,
            now,
            response_to,
            origin,
            Header::default(),
            Request::Describe,
        );
        exempt.expect("commands bypass admission control").caller
    };
    let first = begin(1, 1);
    begin(1, 2);
    begin(1, 3);
    begin(2, 1);
    let counts =
        |pending: &PendingRequests| [1, 2].map(|id| pending.count_for_connection(ConnectionId(id)));
    assert_eq!(counts(&pending), [3, 1]);
    let response = Response::Rejected(Rejection::Draining);
    assert!(pending.finish(at_ms(1), first, &response).is_some());
    assert!(pending.finish(at_ms(1), first, &response).is_none());
    pending.cancel_client(ConnectionId(1), |request| request == RequestId(2));
    assert_eq!(counts(&pending), [1, 1]);
    pending.cancel_client(ConnectionId(1), |_| true);
    assert_eq!(counts(&pending), [0, 1]);
    assert_eq!(pending.by_connection.len(), 1);
}
