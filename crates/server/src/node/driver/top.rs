//! Starts and ends the request samples of `quorate top`.

use std::time::{Duration, Instant};

use quorate_node::Output;
use quorate_protocol::{Rejection, Response, TOP_DURATION_MAX, TopRequest};
use quorate_transport::Identity;

use super::Driver;
use super::requests::Responder;
use crate::observe::top::Sample;

impl Driver {
    /// Starts a sample. The request stays pending until the sample ends.
    pub(super) fn start_sample(&mut self, response_to: Responder, request: TopRequest) {
        let requester = self.certificate_name(&response_to);
        let caller = self.add_uncounted_request(response_to);
        let duration = Duration::from_millis(request.duration_ms.into());
        let reason = match requester {
            None => "sampling requires a client certificate".to_owned(),
            Some(_) if duration > TOP_DURATION_MAX => {
                format!("sample duration too long: {duration:?}, limit {TOP_DURATION_MAX:?}")
            }
            Some(requester) => {
                let sample = Sample::new(caller, requester.clone(), Instant::now() + duration);
                if self.config.sampler.try_start(sample) {
                    let node = &self.config.name;
                    tracing::info!(node, requester, ?duration, "sampling requests");
                    return;
                }
                "too many concurrent samples, possibly of interrupted commands; retry in a minute"
                    .to_owned()
            }
        };
        let rejected = Response::Rejected(Rejection::InvalidArgument(reason));
        self.outputs.push(Output::Response(caller, rejected));
    }

    fn certificate_name(&self, response_to: &Responder) -> Option<String> {
        let Responder::Client { connection, .. } = response_to else {
            return None;
        };
        match self.connections.get(*connection)?.sender.peer() {
            Identity::Client(name) => Some(name.clone()),
            Identity::Node(_) => None,
        }
    }

    /// Ends the samples whose time is up or whose client is gone. A stopping node ends all of them,
    /// because they would delay its shutdown.
    pub(super) fn end_samples(&mut self, now: Instant) {
        let ended = self.config.sampler.remove(|sample| {
            self.is_stopping || now >= sample.ends_at || !self.pending.contains(sample.caller)
        });
        for sample in ended {
            let caller = sample.caller;
            if !self.pending.contains(caller) {
                continue;
            }
            let response = if now < sample.ends_at {
                Response::Rejected(Rejection::Draining)
            } else {
                self.sample_response(sample)
            };
            self.outputs.push(Output::Response(caller, response));
        }
    }

    /// Applies the requester's current roles, which may have changed during the sample.
    fn sample_response(&self, sample: Sample) -> Response {
        let access = &self.config.access;
        let requester = sample.requester.clone();
        if let Err(rejection) = access.check_metrics(&requester) {
            return Response::Rejected(rejection);
        }
        Response::Top(Box::new(sample.finish(
            |bucket| access.client_may_read(&requester, bucket),
            |bucket, key| self.node.primary_names(bucket, key),
        )))
    }
}
