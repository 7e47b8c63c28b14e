//! `/healthz` and `/readyz`. At a machine address, they describe all nodes of the machine.

use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::response::render;
use crate::shared::backend::MachineProbe;

pub(crate) fn liveness(gateway: &Gateway) -> Result<HttpResponse, Problem> {
    let alive = if gateway.is_machine_address {
        gateway.backend.probe_machine(MachineProbe::NoneHangs)
    } else {
        Ok(())
    };
    respond(alive, "alive\n")
}

pub(crate) fn readiness(gateway: &Gateway, parts: &Parts) -> Result<HttpResponse, Problem> {
    let mut parameters = parts.uri.query().unwrap_or_default().split('&');
    // Any other value means true, because a script must not mistake one ready node for all.
    let needs_all = parameters.any(|parameter| match parameter.split_once('=') {
        Some((name, value)) => name == "all" && value != "false",
        None => parameter == "all",
    });
    let ready = if needs_all {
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
