//! Edits a Redis value: `POST /v1/buckets/B/crdt/K` with `{"redis": ["HSET", "name", "Ada"]}`.
//!
//! The command becomes the same write as on the Redis port, so the same role and the same store
//! limits apply.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_crdt::redis::{from_text, to_text};
use quorate_protocol::{
    Action, Change, Condition, KeyResponse, KeyWrite, Request, Response, Write,
};
use quorate_redis::{Command, KeyCommand, Reply};
use serde::Deserialize;
use serde_json::Value as Json;

use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::Target;
use crate::http::request::params::{self, Operation, ParamError, Params};
use crate::http::request::{conditions, inputs};
use crate::http::response::render;

/// The commands that edit a value. The response has no reply, which rules out reads and pops.
/// `SETRANGE` would need the padding budget of the Redis frontend.
const COMMANDS: [&str; 10] = [
    "SET", "HSET", "HDEL", "SADD", "SREM", "LPUSH", "RPUSH", "LREM", "ZADD", "ZREM",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCommand {
    /// The name and the arguments, without the key.
    redis: Vec<String>,
}

/// Parses a request body. Arguments have the same hex escapes as the values in responses.
pub(crate) fn parse(json: Json) -> Result<KeyCommand, Problem> {
    let raw: RawCommand = serde_json::from_value(json).map_err(|error| {
        Problem::malformed(format!(
            "invalid Redis command: {error}; expected {{\"redis\": [\"SADD\", \"tea\"]}}."
        ))
    })?;
    let Some((name, arguments)) = raw.redis.split_first() else {
        return Err(Problem::malformed("invalid Redis command: name missing."));
    };
    if !COMMANDS
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
    {
        let detail = format!(
            "Redis command '{}' not supported over HTTP; use one of {}.",
            params::truncate_for_error(name),
            COMMANDS.join(", ")
        );
        return Err(Problem::new(ProblemKind::NotSupported, detail));
    }
    check_unconditional(name, arguments)?;
    // The key is in the path, so an empty one takes its position.
    let mut argv = vec![from_text(name), Bytes::new()];
    argv.extend(arguments.iter().map(String::as_str).map(from_text));
    let command = Command::from_argv(&argv).map_err(|error| {
        Problem::malformed(format!("invalid Redis command: {}.", error.message()))
    })?;
    let (_, key_command) = command
        .split_by_key(&argv[1..])
        .next()
        .expect("every allowed command has one key");
    Ok(key_command)
}

/// Rejects the options that make a command conditional, because only its reply would tell whether
/// it has written.
fn check_unconditional(name: &str, arguments: &[String]) -> Result<(), Problem> {
    let options = match name.to_ascii_uppercase().as_str() {
        "SET" => arguments.get(1..).unwrap_or_default(),
        "ZADD" => {
            let first_score = arguments.iter().position(|it| it.parse::<f64>().is_ok());
            &arguments[..first_score.unwrap_or(0)]
        }
        _ => &[],
    };
    for option in options.iter().map(|option| option.to_ascii_uppercase()) {
        if matches!(option.as_str(), "NX" | "XX" | "GT" | "LT" | "IFEQ") {
            let detail = format!(
                "Redis option {option} not supported over HTTP; use If-Match or If-None-Match."
            );
            return Err(Problem::new(ProblemKind::NotSupported, detail));
        }
    }
    Ok(())
}

/// Runs a command on the key.
pub(crate) async fn run(
    gateway: &Gateway,
    parts: &Parts,
    params: &Params,
    target: Target,
    condition: Option<Condition>,
    command: KeyCommand,
) -> Result<HttpResponse, Problem> {
    check_key(&target.key)?;
    check_params(params)?;
    let (condition, context) = conditions::resolve_context_etag(condition, None)?;
    let change = Change {
        operations: vec![quorate_crdt::Operation::Redis(command).encode()],
        ..Change::default()
    };
    let write = KeyWrite {
        bucket: target.bucket,
        key: target.key,
        action: Action::Change(change),
        context,
        condition,
    };
    inputs::check_read_quorums(&params.options, || inputs::begins_with_read(&write))?;
    let request = Request::Write(Write {
        keys: vec![write],
        options: params.options,
    });
    let (response, metadata) = gateway.send_request(parts, params, request).await?;
    metadata.attach(respond(response))
}

/// Rejects a key that no Redis client could address, such as `\x61`, which is stored as `a`.
fn check_key(key: &str) -> Result<(), Problem> {
    let canonical = to_text(&from_text(key));
    if canonical == key {
        return Ok(());
    }
    let detail = format!("invalid escape in Redis key; use '{canonical}'.");
    Err(Problem::new(ProblemKind::InvalidArgument, detail))
}

fn check_params(params: &Params) -> Result<(), Problem> {
    if params.lifetime.is_some() {
        return Err(Problem::new(
            ProblemKind::NotSupported,
            "a Redis command cannot be combined with 'ttl' or 'ttl_if_new'; use \
             /v1/buckets/BUCKET/ttl/KEY.",
        ));
    }
    // The node would return the value instead of the reply, and so hide an error.
    if params.options.return_body {
        let error = ParamError::NoEffect {
            name: "return_body",
            why: "a Redis command returns no value",
        };
        return Err(error.into());
    }
    Ok(())
}

fn respond(response: Response) -> Result<HttpResponse, Problem> {
    if let Response::QuorumTimeout(missed) = response {
        let hint = "read the key before you retry";
        return Err(Problem::quorum_timeout(missed, hint));
    }
    let result = render::extract_key_result(Operation::Change, response)?;
    if let KeyResponse::Replies(replies) = result {
        check_replies(&replies)?;
    }
    Ok(render::empty(StatusCode::NO_CONTENT))
}

/// Converts an error reply into the same kind of problem that the node returns if the command fails
/// in a conditional write.
fn check_replies(encoded: &Bytes) -> Result<(), Problem> {
    let replies = Reply::decode(encoded).map_err(|error| {
        tracing::error!(%error, "failed to decode Redis replies");
        Problem::new(
            ProblemKind::Internal,
            "internal error: failed to decode reply; outcome unknown.",
        )
    })?;
    let Some(error) = replies.iter().find_map(Reply::error) else {
        return Ok(());
    };
    let kind = if error.is_limit() {
        ProblemKind::LimitExceeded
    } else {
        ProblemKind::Conflict
    };
    let detail = format!("Redis command failed: {}.", error.message());
    Err(Problem::new(kind, detail))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn options_whose_outcome_only_the_reply_shows_are_rejected() {
        let parse_line = |line: &str| parse(json!({"redis": line.split(' ').collect::<Vec<_>>()}));
        for line in ["SET me nx", "set me EX 5 XX", "ZADD CH GT 1 a"] {
            let problem = parse_line(line).expect_err(line);
            assert_eq!(problem.kind(), ProblemKind::NotSupported);
        }
        for line in ["SET NX", "SET v KEEPTTL GET", "ZADD 1 NX", "SADD NX XX"] {
            assert!(parse_line(line).is_ok(), "{line}");
        }
    }
}
