//! `/healthz` and `/readyz`. At a machine address, they describe all nodes of the machine.

use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params;
use crate::http::response::render;
use crate::shared::backend::MachineProbe;

pub(crate) fn liveness(gateway: &Gateway, parts: &Parts) -> Result<HttpResponse, Problem> {
    if params::parse_probe(parts.uri.query())? {
        let detail = "parameter 'all' applies only to /readyz.";
        return Err(Problem::new(ProblemKind::BadParameter, detail).with_member("parameter", "all"));
    }
    let alive = if gateway.is_machine_address {
        gateway.backend.probe_machine(MachineProbe::NoneHangs)
    } else {
        Ok(())
    };
    respond(alive, "alive\n")
}

pub(crate) fn readiness(gateway: &Gateway, parts: &Parts) -> Result<HttpResponse, Problem> {
    let ready = if params::parse_probe(parts.uri.query())? {
        gateway.backend.probe_machine(MachineProbe::AllReady)
    } else if gateway.is_machine_address {
        gateway.backend.probe_machine(MachineProbe::AnyReady)
    } else {
        gateway.backend.ready()
    };
    respond(ready, "ready\n")
}

fn respond(result: Result<(), String>, text: &'static str) -> Result<HttpResponse, Problem> {
    result.map_err(|reason| Problem::new(ProblemKind::NotReady, reason))?;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    Ok(render::ok(content_type, text))
}
