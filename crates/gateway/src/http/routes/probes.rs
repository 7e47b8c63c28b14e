//! `/healthz` and `/readyz`. They describe the nodes that serve the address.

use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;

use crate::http::node_set::{NodeSet, Probe};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params;
use crate::http::response::render;

pub(crate) fn liveness(nodes: &dyn NodeSet, parts: &Parts) -> Result<HttpResponse, Problem> {
    if params::parse_probe(parts.uri.query())? {
        let detail = "parameter 'all' applies only to /readyz.";
        return Err(Problem::new(ProblemKind::BadParameter, detail).with_member("parameter", "all"));
    }
    respond(nodes.probe(Probe::NoneHangs), "alive\n")
}

pub(crate) fn readiness(nodes: &dyn NodeSet, parts: &Parts) -> Result<HttpResponse, Problem> {
    let probe = if params::parse_probe(parts.uri.query())? {
        Probe::ProcessReady
    } else {
        Probe::AnyReady
    };
    respond(nodes.probe(probe), "ready\n")
}

fn respond(result: Result<(), String>, text: &'static str) -> Result<HttpResponse, Problem> {
    result.map_err(|reason| Problem::new(ProblemKind::NotReady, reason))?;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    Ok(render::ok(content_type, text))
}
