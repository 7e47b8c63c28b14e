//! Admission control in front of a model of a cluster that serves two requests in a millisecond.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use quorate_node::{Admission, Demand, Permit, Time, Verdict};
use quorate_protocol::{Answer, Flow, Header, Options, Request};

use crate::harness::*;

#[derive(Default)]
struct Model {
    /// A request is its client, and its arrival.
    admission: Admission<(usize, u64)>,
    admitted: VecDeque<((usize, u64), u64, Permit)>,
    now_ms: u64,
    base_latency_ms: u64,
    stall_ms: Range<u64>,
    prefers_backpressure: bool,
    value_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    served: u64,
    shed: u64,
    latency_ms_max: u64,
}

impl Model {
    /// Lets two clients send so many requests a second.
    fn run(&mut self, ms: u64, rates: [u64; 2]) -> [Outcome; 2] {
        let mut outcomes = [Outcome::default(); 2];
        let request = put(KEY, &"v".repeat(self.value_bytes));
        for _ in 0..ms {
            self.now_ms += 1;
            let (ms, now) = (self.now_ms, Time(self.now_ms * 1_000));
            for (client, rate) in rates.into_iter().enumerate() {
                let flow = Flow::of(&client, self.prefers_backpressure);
                let demand = Demand::of(flow, &Header::default(), &request).unwrap();
                for _ in (ms - 1) * rate / 1_000..ms * rate / 1_000 {
                    self.admission.push(now, demand, (client, ms));
                }
            }
            for _ in (0..2).filter(|_| !self.stall_ms.contains(&ms)) {
                if self.admitted.front().is_some_and(|(_, due, _)| *due <= ms) {
                    let ((client, since), _, permit) = self.admitted.pop_front().unwrap();
                    self.admission
                        .finish(now, permit, &Answer::Keys(Vec::new()));
                    let outcome = &mut outcomes[client];
                    outcome.served += 1;
                    outcome.latency_ms_max = outcome.latency_ms_max.max(ms - since);
                }
            }
            while let Some(verdict) = self.admission.poll(now) {
                match verdict {
                    Verdict::Admitted(request, permit) => {
                        self.admitted
                            .push_back((request, ms + self.base_latency_ms, permit));
                    }
                    Verdict::Shed((client, _)) => outcomes[client].shed += 1,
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
fn distance_is_no_overload() {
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
        is_command: true,
        ..Header::default()
    };
    let is_exempt = |request| Demand::of(Flow::default(), &header, &request).is_none();
    assert!(is_exempt(Request::Status));
    assert!(!is_exempt(put(KEY, "v").with(Options {
        reservation: Some(1),
        ..Options::default()
    })));
}
