//! Admission control in front of a model of a cluster that serves two requests in a millisecond.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use quorate_node::{AdmissionController, AdmissionDecision, Permit, QueuedCall, RequestCost, Time};
use quorate_protocol::{Flow, Header, Options, Request, Response};

use crate::harness::*;

#[derive(Default)]
struct Model {
    /// A request is its client, and its arrival.
    admission: AdmissionController<(usize, u64)>,
    admitted: VecDeque<((usize, u64), u64, Permit)>,
    now_ms: u64,
    base_latency_ms: u64,
    stall_ms: Range<u64>,
    prefers_backpressure: bool,
    value_bytes: usize,
    /// How long one request of each client blocks the thread.
    costs_ms: [u64; 2],
    blocked_until_ms: u64,
    /// After the driver has begun a request, it has no time for another one for so long.
    begin_pause_ms: u64,
    next_begin_ms: u64,
    /// In a closed loop: the most requests that a client has outstanding.
    outstanding_max: Option<u64>,
    outstanding: [u64; 2],
}

#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    served: u64,
    shed: u64,
    latency_ms_max: u64,
}

impl Model {
    fn flow(&self, client: usize) -> Flow {
        Flow::for_client(&client, self.prefers_backpressure)
    }

    fn full_flows(&self) -> Vec<Flow> {
        let now = Time(self.now_ms * 1_000);
        self.admission.full_flows(now).collect()
    }

    /// Lets two clients send so many requests a second.
    fn run(&mut self, ms: u64, rates: [u64; 2]) -> [Outcome; 2] {
        let mut outcomes = [Outcome::default(); 2];
        let request = put(KEY, &"v".repeat(self.value_bytes));
        for _ in 0..ms {
            self.now_ms += 1;
            let ms = self.now_ms;
            let now = Time(self.now_ms * 1_000);
            for (client, rate) in rates.into_iter().enumerate() {
                let demand =
                    RequestCost::for_request(self.flow(client), &Header::default(), &request)
                        .unwrap();
                let room = self.outstanding_max.unwrap_or(u64::MAX) - self.outstanding[client];
                for _ in 0..room.min(ms * rate / 1_000 - (ms - 1) * rate / 1_000) {
                    self.admission
                        .push(QueuedCall::new(now, demand, (client, ms)));
                    self.outstanding[client] += 1;
                }
            }
            let slots = if self.stall_ms.contains(&ms) { 0 } else { 2 };
            for _ in 0..slots {
                let is_due = self.admitted.front().is_some_and(|(_, due, _)| *due <= ms);
                if is_due && self.blocked_until_ms <= ms {
                    let ((client, since), _, permit) = self.admitted.pop_front().unwrap();
                    let cost_ms = self.costs_ms[client];
                    self.blocked_until_ms = ms + cost_ms;
                    self.outstanding[client] -= 1;
                    self.admission
                        .charge(&permit, Duration::from_millis(cost_ms));
                    self.admission
                        .finish(now, permit, &Response::Keys(Vec::new()));
                    let outcome = &mut outcomes[client];
                    outcome.served += 1;
                    outcome.latency_ms_max = outcome.latency_ms_max.max(ms - since);
                }
            }
            while let Some(verdict) = self.admission.poll(now, self.next_begin_ms <= ms) {
                match verdict {
                    AdmissionDecision::Admitted(request, permit) => {
                        self.next_begin_ms = ms + self.begin_pause_ms;
                        self.admitted
                            .push_back((request, ms + self.base_latency_ms, permit));
                    }
                    AdmissionDecision::Shed((client, _)) => {
                        self.outstanding[client] -= 1;
                        outcomes[client].shed += 1;
                    }
                }
            }
        }
        outcomes
    }
}

#[test]
fn overload_sheds_only_the_greedy_client_and_keeps_the_latency_low() {
    let mut model = Model::default();
    model.run(2_000, [10_000, 50]);
    let [greedy, modest] = model.run(10_000, [10_000, 50]);
    assert!(
        greedy.served > 19_000 && greedy.latency_ms_max < 120,
        "{greedy:?}"
    );
    assert!(
        modest.shed == 0 && modest.latency_ms_max < 100,
        "{modest:?}"
    );
    model.run(2_000, [1_000, 50]);
    assert_eq!(model.admission.limit(), None);
}

/// If the limit counted requests, 64 heavy ones would be in flight, and take half a second.
#[test]
fn a_few_heavy_requests_fill_the_limit() {
    let mut model = Model {
        costs_ms: [8, 0],
        outstanding_max: Some(300),
        ..Model::default()
    };
    model.run(8_000, [2_000, 50]);
    let [heavy, cheap] = model.run(5_000, [2_000, 50]);
    assert!(model.admitted.len() <= 16, "{}", model.admitted.len());
    assert!(
        (300..330).contains(&heavy.served),
        "half of the time: {heavy:?}"
    );
    assert!(cheap.shed == 0 && cheap.latency_ms_max < 100, "{cheap:?}");
}

#[test]
fn the_busiest_flow_is_chosen_by_time_not_request_count() {
    for (heavy, costs_ms, rates) in [(0, [8, 1], [50, 100]), (1, [1, 8], [100, 50])] {
        let mut model = Model {
            costs_ms,
            ..Model::default()
        };
        model.run(2_500, rates);
        let (flow, percent) = model.admission.busiest_flow().unwrap();
        assert_eq!(flow, model.flow(heavy));
        assert!((75..=85).contains(&percent), "{percent} %");
    }
}

/// In both cases, the queue is never empty, and requests wait longer than its target.
#[test]
fn a_busy_driver_sheds_a_flood_but_not_a_client_with_64_requests() {
    for (outstanding, is_shed) in [(64, false), (300, true)] {
        let mut model = Model {
            begin_pause_ms: 2,
            outstanding_max: Some(outstanding),
            ..Model::default()
        };
        let [client, _] = model.run(3_000, [10_000, 0]);
        assert!(client.latency_ms_max > 100, "{client:?}");
        assert_eq!(client.shed > 0, is_shed, "{client:?}");
    }
}

#[test]
fn only_a_greedy_flow_without_backpressure_is_reported_as_full() {
    for prefers_backpressure in [false, true] {
        let mut model = Model {
            begin_pause_ms: 2,
            prefers_backpressure,
            ..Model::default()
        };
        model.run(300, [2_000, 50]);
        assert!(model.full_flows().is_empty(), "a burst");
        assert!(model.run(3_700, [2_000, 50])[0].shed > 0);
        let greedy = if prefers_backpressure {
            vec![]
        } else {
            vec![model.flow(0)]
        };
        assert_eq!(model.full_flows(), greedy);
    }
}

/// All small requests together take less time than one batch.
#[test]
fn small_requests_do_not_wait_behind_the_large_batches_of_their_flow() {
    let mut admission = AdmissionController::default();
    let now = Time::default();
    let large = 8 * MS;
    let small = MS / 100;
    for (writes, cost, count) in [(33, large, 10), (1, small, 100)] {
        let request = batch(&vec![put(KEY, "v"); writes]);
        let demand =
            RequestCost::for_request(Flow::default(), &Header::default(), &request).unwrap();
        (0..count).for_each(|_| admission.push(QueuedCall::new(now, demand, cost)));
    }
    let mut costs: Vec<Duration> = Vec::new();
    while let Some(AdmissionDecision::Admitted(cost, permit)) = admission.poll(now, true) {
        admission.charge(&permit, cost);
        costs.push(cost);
    }
    assert_eq!(costs[101..], [large; 9]);
}

/// A call of gets, each of which is its client's name and its index.
fn call_of(client: &'static str, count: usize) -> QueuedCall<(&'static str, usize)> {
    let flow = Flow::for_client(client, false);
    let demand = RequestCost::for_request(flow, &Header::default(), &get(KEY)).unwrap();
    let mut call = QueuedCall::new(Time::default(), demand, (client, 0));
    (1..count).for_each(|index| call.add(demand, (client, index)));
    call
}

#[test]
fn an_interrupted_call_lets_other_flows_go_first_and_keeps_its_order() {
    let mut admission = AdmissionController::default();
    let now = Time::default();
    admission.push(call_of("batch", 3));
    let Some(AdmissionDecision::Admitted(("batch", 0), permit)) = admission.poll(now, true) else {
        panic!("the first request starts");
    };
    admission.charge(&permit, MS);
    assert_eq!(admission.poll(now, false), None);
    admission.push(call_of("batch", 1));
    admission.push(call_of("single", 1));
    let mut started = Vec::new();
    while let Some(AdmissionDecision::Admitted(request, _)) = admission.poll(now, true) {
        started.push(request);
    }
    let expected = [("single", 0), ("batch", 1), ("batch", 2), ("batch", 0)];
    assert_eq!(started, expected);
    assert!(!admission.has_queued());
}

#[test]
fn a_call_weighs_as_much_as_its_requests() {
    let mut admission = AdmissionController::default();
    admission.push(call_of("batch", 100));
    let late = Time(600_000);
    let mut shed = 0;
    while let Some(AdmissionDecision::Shed(_)) = admission.poll(late, false) {
        shed += 1;
    }
    assert_eq!(shed, 36, "a node keeps 64 requests");
    assert_eq!(admission.full_flows(late).count(), 1);
}

#[test]
fn a_burst_sheds_nothing() {
    let mut model = Model::default();
    for (ms, rate) in [(1_000, 1_000), (50, 10_000), (2_000, 1_000)] {
        assert_eq!(model.run(ms, [rate, 0])[0].shed, 0);
    }
}

#[test]
fn one_stall_sheds_nothing() {
    let mut model = Model {
        stall_ms: 1_000..1_500,
        ..Model::default()
    };
    let [client, _] = model.run(4_000, [1_000, 0]);
    assert!(
        client.shed == 0 && client.latency_ms_max >= 500,
        "{client:?}"
    );
}

#[test]
fn network_latency_is_not_treated_as_overload() {
    let mut model = Model {
        base_latency_ms: 300,
        ..Model::default()
    };
    model.admission.set_base_latency(Duration::from_millis(300));
    assert_eq!(model.run(5_000, [1_500, 0])[0].latency_ms_max, 300);
}

#[test]
fn a_flow_that_prefers_backpressure_waits_before_it_is_shed() {
    let mut model = Model {
        prefers_backpressure: true,
        ..Model::default()
    };
    assert_eq!(model.run(3_000, [4_000, 0])[0].shed, 0);
    let [client, _] = model.run(10_000, [4_000, 0]);
    assert!(
        client.shed > 0 && client.latency_ms_max < 2_100,
        "{client:?}"
    );
}

#[test]
fn the_queues_have_a_limit_in_bytes() {
    let mut model = Model {
        prefers_backpressure: true,
        value_bytes: 1 << 20,
        ..Model::default()
    };
    let [client, _] = model.run(3_000, [4_000, 0]);
    assert!(12_000 - client.served - client.shed - model.admitted.len() as u64 <= 32);
    assert_eq!(
        model.run(1_000, [4_000, 50])[1].shed,
        0,
        "the largest queue sheds"
    );
}

#[test]
fn the_status_is_exempt_but_a_client_cannot_exempt_its_writes() {
    let header = Header {
        is_admin: true,
        ..Header::default()
    };
    let is_exempt =
        |request| RequestCost::for_request(Flow::default(), &header, &request).is_none();
    assert!(is_exempt(Request::Status));
    assert!(!is_exempt(put(KEY, "v").with(Options {
        reservation: Some(1),
        ..Options::default()
    })));
}
