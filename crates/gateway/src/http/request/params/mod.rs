//! Reads query parameters strictly.
//!
//! An unknown parameter is refused, never ignored. For example, if `?W=3` were ignored, a write
//! would be acknowledged with fewer replicas than its writer asked for.

use std::time::Duration;

use quorate_protocol::{
    KEY_BYTES_MAX, LIST_VALUE_BYTES_MAX, Lifetime, Options, QUORUM_COUNT_MAX, Quorum, TIMEOUT_MAX,
    TtlError, parse_duration,
};
use thiserror::Error;

use super::cursor;
use super::percent::{self, PercentError};
use crate::http::problem::{Problem, ProblemKind};

/// What a request does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    /// `GET` and `HEAD`.
    Get,
    /// `PUT`.
    Put,
    /// `DELETE`.
    Delete,
    /// `GET` and `HEAD` of a bucket's keys.
    List,
    /// `POST` of an operation on a typed value.
    Change,
    /// `PUT` of a new time to live for a value.
    Expire,
    /// `POST` of several operations.
    Batch,
}

impl Operation {
    fn method(self) -> &'static str {
        match self {
            Operation::Get => "GET",
            Operation::Put => "PUT",
            Operation::Delete => "DELETE",
            Operation::List => "GET of keys",
            Operation::Change => "POST",
            Operation::Expire => "PUT of a ttl",
            Operation::Batch => "POST of a batch",
        }
    }
}

/// The query of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Params {
    /// Quorums and `return_body`.
    pub(crate) options: Options,
    /// In milliseconds, at least 1 if given. 0 means the default.
    pub(crate) timeout_ms: u32,
    /// Whether one replica is enough if the quorum cannot be reached.
    pub(crate) degraded: bool,
    /// The time to live that the request sets. For a get, it comes from `touch`.
    pub(crate) lifetime: Option<Lifetime>,
    /// Changes the meaning of `ttl`, so `lifetime` already includes it.
    only_later: bool,
    /// The prefix of the keys in a listing.
    pub(crate) prefix: String,
    /// The listing contains only keys after this one.
    pub(crate) after: Option<String>,
    /// The listing contains only this key and greater ones.
    pub(crate) start: Option<String>,
    /// The listing contains only keys less than this one.
    pub(crate) end: Option<String>,
    /// Whether the listing begins with the greatest key.
    pub(crate) reverse: bool,
    /// Whether the listing contains the values.
    pub(crate) values: bool,
    /// The maximum number of keys in a listing, at least 1 if given.
    pub(crate) limit: Option<u64>,
    /// The size of the values at which a page of a listing ends, in bytes. 0 means the default.
    pub(crate) max_bytes: u32,
}

/// A query parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Name {
    R,
    W,
    Pr,
    Pw,
    Dw,
    Timeout,
    Sloppy,
    ReturnBody,
    Explain,
    Degraded,
    Ttl,
    TtlIfNew,
    Touch,
    OnlyLater,
    Prefix,
    Start,
    End,
    Reverse,
    Values,
    After,
    Limit,
    MaxBytes,
}

struct Parameter {
    name: Name,
    text: &'static str,
    of: &'static [Operation],
}

const fn parameter(name: Name, text: &'static str, of: &'static [Operation]) -> Parameter {
    Parameter { name, text, of }
}

const ANY: &[Operation] = &[
    Operation::Get,
    Operation::Put,
    Operation::Delete,
    Operation::List,
    Operation::Change,
    Operation::Expire,
    Operation::Batch,
];
const ON_KEYS: &[Operation] = &[
    Operation::Get,
    Operation::Put,
    Operation::Delete,
    Operation::Change,
    Operation::Expire,
    Operation::Batch,
];
const WRITING: &[Operation] = &[
    Operation::Put,
    Operation::Delete,
    Operation::Change,
    Operation::Expire,
    Operation::Batch,
];
const CREATING: &[Operation] = &[Operation::Put, Operation::Change];
const WITH_TTL: &[Operation] = &[Operation::Put, Operation::Change, Operation::Expire];
const GETTING: &[Operation] = &[Operation::Get];
const EXPIRING: &[Operation] = &[Operation::Expire];
const SHOWING: &[Operation] = &[Operation::Put, Operation::Change, Operation::Batch];
const LISTING: &[Operation] = &[Operation::List];

// `r` and `pr` also apply to writes, because some writes begin with a read: a delete without a
// context, a write with a condition, an operation that removes something without a context, and a
// new time to live.
const PARAMETERS: [Parameter; 22] = [
    parameter(Name::R, "r", ANY),
    parameter(Name::W, "w", WRITING),
    parameter(Name::Pr, "pr", ANY),
    parameter(Name::Pw, "pw", WRITING),
    parameter(Name::Dw, "dw", WRITING),
    parameter(Name::Timeout, "timeout", ANY),
    parameter(Name::Sloppy, "sloppy", ANY),
    parameter(Name::ReturnBody, "return_body", SHOWING),
    parameter(Name::Explain, "explain", ON_KEYS),
    parameter(Name::Degraded, "degraded", ON_KEYS),
    parameter(Name::Ttl, "ttl", WITH_TTL),
    parameter(Name::TtlIfNew, "ttl_if_new", CREATING),
    parameter(Name::Touch, "touch", GETTING),
    parameter(Name::OnlyLater, "only_later", EXPIRING),
    parameter(Name::Prefix, "prefix", LISTING),
    parameter(Name::Start, "start", LISTING),
    parameter(Name::End, "end", LISTING),
    parameter(Name::Reverse, "reverse", LISTING),
    parameter(Name::Values, "values", LISTING),
    parameter(Name::After, "after", LISTING),
    parameter(Name::Limit, "limit", LISTING),
    parameter(Name::MaxBytes, "max_bytes", LISTING),
];

/// Why a query is refused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum ParamError {
    #[error("The query cannot be decoded: {0}.")]
    Undecodable(PercentError),
    #[error("There is no parameter '{name}'{}. {method} has {}.", hint(*nearest), list(valid))]
    Unknown {
        name: String,
        nearest: Option<&'static str>,
        method: &'static str,
        valid: Vec<&'static str>,
    },
    #[error(
        "The parameter '{name}' does not apply to {method}, which has {}.",
        list(valid)
    )]
    NotApplicable {
        name: &'static str,
        method: &'static str,
        valid: Vec<&'static str>,
    },
    #[error(
        "The parameter '{name}' would do nothing: a PUT without a condition reads nothing. Leave \
         it out, or send the condition ('if-match' or 'if-none-match')."
    )]
    ReadsNothing { name: &'static str },
    #[error("The parameter '{name}' is given more than once; give it once.")]
    Repeated { name: &'static str },
    #[error("Both 'ttl' and 'ttl_if_new' are given; give one of them.")]
    TwoTtls,
    #[error(
        "The parameter 'ttl' is missing. Send a duration such as ttl=30m, or ttl=none if the value \
         should not expire."
    )]
    NoTtl,
    #[error("The parameter '{name}' cannot be read: '{value}' is not {expected}.")]
    Malformed {
        name: &'static str,
        value: String,
        expected: String,
    },
    #[error("{name}={value} can never succeed: {why}.")]
    Impossible {
        name: &'static str,
        value: String,
        why: String,
    },
}

/// Shortens a text from the client for an error message, because a long one would hide the rest.
pub(crate) fn shorten(text: &str) -> String {
    const CHARS_MAX: usize = 40;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn hint(nearest: Option<&'static str>) -> String {
    nearest.map_or_else(String::new, |name| format!(" (did you mean '{name}'?)"))
}

fn list(names: &[&str]) -> String {
    names.join(", ")
}

impl From<ParamError> for Problem {
    fn from(error: ParamError) -> Self {
        let kind = match &error {
            ParamError::Impossible { .. } => ProblemKind::Impossible,
            _ => ProblemKind::BadParameter,
        };
        let problem = Problem::new(kind, error.to_string());
        match error {
            ParamError::Undecodable(_) => problem,
            ParamError::Unknown {
                name,
                nearest,
                valid,
                ..
            } => {
                let problem = problem.with("parameter", name).with("valid", valid);
                match nearest {
                    Some(nearest) => problem.with("nearest", nearest),
                    None => problem,
                }
            }
            ParamError::NotApplicable { name, valid, .. } => {
                problem.with("parameter", name).with("valid", valid)
            }
            ParamError::Repeated { name }
            | ParamError::ReadsNothing { name }
            | ParamError::Malformed { name, .. }
            | ParamError::Impossible { name, .. } => problem.with("parameter", name),
            ParamError::TwoTtls => problem.with("parameter", "ttl_if_new"),
            ParamError::NoTtl => problem.with("parameter", "ttl"),
        }
    }
}

/// Reads the query of a request. Names and values are form-encoded: percent-encoded UTF-8, with `+`
/// for a space.
pub(crate) fn parse(operation: Operation, query: Option<&str>) -> Result<Params, ParamError> {
    let mut params = Params::default();
    let mut seen = [false; PARAMETERS.len()];
    for pair in query.unwrap_or_default().split('&') {
        // A trailing or doubled '&' leaves an empty pair. It has no meaning and can be skipped.
        if pair.is_empty() {
            continue;
        }
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (name, value) = (form_decode(name)?, form_decode(value)?);
        let Some(at) = PARAMETERS.iter().position(|p| p.text == name) else {
            return Err(ParamError::Unknown {
                nearest: nearest(&name, operation),
                name: shorten(&name),
                method: operation.method(),
                valid: valid(operation),
            });
        };
        let parameter = &PARAMETERS[at];
        if !parameter.of.contains(&operation) {
            return Err(ParamError::NotApplicable {
                name: parameter.text,
                method: operation.method(),
                valid: valid(operation),
            });
        }
        if std::mem::replace(&mut seen[at], true) {
            return Err(ParamError::Repeated {
                name: parameter.text,
            });
        }
        apply(&mut params, parameter, &value)?;
    }
    if let (true, Some(Lifetime::Ms(ms))) = (params.only_later, params.lifetime) {
        params.lifetime = Some(Lifetime::MsAtLeast(ms));
    }
    Ok(params)
}

/// Reads the query of a route that is not about a key. It may contain at most one parameter, which
/// must be one of `known`. Returns the value of that parameter.
pub(crate) fn at_most_one(
    query: Option<&str>,
    known: &[&'static str],
) -> Result<Option<String>, Problem> {
    let mut found = None;
    for pair in query
        .unwrap_or_default()
        .split('&')
        .filter(|p| !p.is_empty())
    {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (name, value) = (form_decode(name)?, form_decode(value)?);
        if !known.contains(&name.as_str()) {
            let valid = match known {
                [] => "This route has none".to_owned(),
                known => format!("This route has {}", known.join(", ")),
            };
            let name = shorten(&name);
            let problem = format!("There is no parameter '{name}' here. {valid}.");
            return Err(Problem::new(ProblemKind::BadParameter, problem).with("parameter", name));
        }
        if found.replace(value).is_some() {
            return Err(Problem::new(
                ProblemKind::BadParameter,
                format!("The parameter '{name}' is given more than once; give it once."),
            )
            .with("parameter", name));
        }
    }
    Ok(found)
}

impl Params {
    /// Refuses read quorums for a put without a condition. Such a put does not read, so they would
    /// have no effect.
    pub(crate) fn refuse_reading(&self) -> Result<(), ParamError> {
        match (self.options.r, self.options.pr) {
            (Some(_), _) => Err(ParamError::ReadsNothing { name: "r" }),
            (_, Some(_)) => Err(ParamError::ReadsNothing { name: "pr" }),
            (None, None) => Ok(()),
        }
    }
}

fn form_decode(text: &str) -> Result<String, ParamError> {
    percent::decode(&text.replace('+', " ")).map_err(ParamError::Undecodable)
}

fn apply(params: &mut Params, parameter: &Parameter, value: &str) -> Result<(), ParamError> {
    let name = parameter.text;
    let options = &mut params.options;
    match parameter.name {
        // The minimum of `r` and `w` is 1, because a request without any replica has no meaningful
        // result.
        Name::R => options.r = Some(quorum(name, value, 1)?),
        Name::W => options.w = Some(quorum(name, value, 1)?),
        Name::Pr => options.pr = Some(quorum(name, value, 0)?),
        Name::Pw => options.pw = Some(quorum(name, value, 0)?),
        Name::Dw => options.dw = Some(quorum(name, value, 0)?),
        Name::Prefix => params.prefix = part_of_key(name, value)?,
        Name::Start => params.start = Some(part_of_key(name, value)?),
        Name::End => params.end = Some(part_of_key(name, value)?),
        Name::Reverse => params.reverse = boolean(name, value)?,
        Name::Values => params.values = boolean(name, value)?,
        Name::MaxBytes => params.max_bytes = bytes(name, value)?,
        Name::After => params.after = Some(part_of_key(name, &after(name, value)?)?),
        Name::Limit => params.limit = Some(limit(name, value)?),
        Name::Timeout => params.timeout_ms = timeout_ms(name, value)?,
        Name::ReturnBody => options.return_body = boolean(name, value)?,
        Name::Sloppy => options.sloppy = Some(boolean(name, value)?),
        Name::Explain => options.explain = boolean(name, value)?,
        Name::Degraded => params.degraded = degraded(name, value)?,
        Name::Ttl | Name::TtlIfNew if params.lifetime.is_some() => return Err(ParamError::TwoTtls),
        Name::Ttl => params.lifetime = lifetime(Some(value), None)?,
        Name::TtlIfNew => params.lifetime = lifetime(None, Some(value))?,
        // A touch returns the value, and never makes it expire earlier.
        Name::Touch => {
            params.lifetime = Some(Lifetime::MsAtLeast(ttl_ms(name, value)?));
            options.return_body = true;
        }
        Name::OnlyLater => params.only_later = boolean(name, value)?,
    }
    Ok(())
}

fn after(name: &'static str, value: &str) -> Result<String, ParamError> {
    cursor::decode(value).ok_or_else(|| ParamError::Malformed {
        name,
        value: shorten(value),
        expected: "a key, or what an answer had as 'next'".to_owned(),
    })
}

fn part_of_key(name: &'static str, value: &str) -> Result<String, ParamError> {
    if value.len() > KEY_BYTES_MAX {
        return Err(ParamError::Impossible {
            name,
            value: shorten(value),
            why: format!("no key has more than {KEY_BYTES_MAX} bytes"),
        });
    }
    Ok(value.to_owned())
}

/// Reads the number of keys. The caller checks the maximum, because that depends on the response's
/// format.
fn limit(name: &'static str, value: &str) -> Result<u64, ParamError> {
    let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
    match value.parse() {
        Ok(0) => Err(ParamError::Impossible {
            name,
            value: shorten(value),
            why: "a listing has at least 1 key".to_owned(),
        }),
        Ok(limit) if is_number => Ok(limit),
        _ => Err(ParamError::Malformed {
            name,
            value: shorten(value),
            expected: "a number of keys".to_owned(),
        }),
    }
}

/// Reads a number of bytes.
fn bytes(name: &'static str, value: &str) -> Result<u32, ParamError> {
    match value.parse() {
        Ok(bytes) if (1..=LIST_VALUE_BYTES_MAX as u32).contains(&bytes) => Ok(bytes),
        _ => Err(ParamError::Malformed {
            name,
            value: shorten(value),
            expected: format!("a number of bytes up to {LIST_VALUE_BYTES_MAX}"),
        }),
    }
}

fn quorum(name: &'static str, value: &str, least: u8) -> Result<Quorum, ParamError> {
    let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number && value.starts_with('+') {
        return Err(not_a_quorum(name, value));
    }
    match value.parse::<Quorum>() {
        Ok(Quorum::Count(count)) if count < least => Err(ParamError::Impossible {
            name,
            value: shorten(value),
            why: format!("at least {least} replica has to take part"),
        }),
        Ok(quorum) => Ok(quorum),
        Err(_) if is_number => Err(ParamError::Impossible {
            name,
            value: shorten(value),
            why: format!("no key has more than {QUORUM_COUNT_MAX} replicas"),
        }),
        Err(_) => Err(not_a_quorum(name, value)),
    }
}

fn not_a_quorum(name: &'static str, value: &str) -> ParamError {
    ParamError::Malformed {
        name,
        value: shorten(value),
        expected: format!(
            "a quorum: a number up to {QUORUM_COUNT_MAX}, one, quorum, all, local_quorum or \
             each_quorum"
        ),
    }
}

fn boolean(name: &'static str, value: &str) -> Result<bool, ParamError> {
    match value {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(ParamError::Malformed {
            name,
            value: shorten(value),
            expected: "true or false".to_owned(),
        }),
    }
}

fn degraded(name: &'static str, value: &str) -> Result<bool, ParamError> {
    match value {
        "one" => Ok(true),
        _ => Err(ParamError::Malformed {
            name,
            value: shorten(value),
            expected: "one".to_owned(),
        }),
    }
}

fn duration(name: &'static str, value: &str) -> Result<Duration, ParamError> {
    parse_duration(value).map_err(|_| ParamError::Malformed {
        name,
        value: shorten(value),
        expected: "a duration such as 250ms, 2s or 1h30m".to_owned(),
    })
}

/// Reads `ttl` or `ttl_if_new`. A request may have only one of them.
pub(crate) fn lifetime(
    ttl: Option<&str>,
    ttl_if_new: Option<&str>,
) -> Result<Option<Lifetime>, ParamError> {
    match (ttl, ttl_if_new) {
        (None, None) => Ok(None),
        (Some(ttl), None) => match Lifetime::parse(ttl) {
            Ok(lifetime) => Ok(Some(lifetime)),
            Err(error) => Err(not_a_ttl("ttl", ttl, error)),
        },
        (None, Some(ttl)) => Ok(Some(Lifetime::MsIfNew(ttl_ms("ttl_if_new", ttl)?))),
        (Some(_), Some(_)) => Err(ParamError::TwoTtls),
    }
}

/// Reads a time to live that cannot be `none`, in milliseconds.
fn ttl_ms(name: &'static str, value: &str) -> Result<u64, ParamError> {
    Lifetime::parse_ms(value).map_err(|error| not_a_ttl(name, value, error))
}

fn not_a_ttl(name: &'static str, value: &str, error: TtlError) -> ParamError {
    let value = shorten(value);
    match error {
        TtlError::Malformed => ParamError::Malformed {
            name,
            value,
            expected: match name {
                "ttl" => error.to_string(),
                _ => "a duration such as 90s, 12h or 30d".to_owned(),
            },
        },
        TtlError::OutOfBounds => ParamError::Impossible {
            name,
            value,
            why: error.to_string(),
        },
    }
}

/// Whole milliseconds, rounded up, because 0 would mean the default.
fn timeout_ms(name: &'static str, value: &str) -> Result<u32, ParamError> {
    let timeout = duration(name, value)?;
    let impossible = |why: String| ParamError::Impossible {
        name,
        value: shorten(value),
        why,
    };
    if timeout.is_zero() {
        return Err(impossible("it must be greater than 0".to_owned()));
    }
    if timeout > TIMEOUT_MAX {
        return Err(impossible(format!(
            "the longest is {}",
            humantime::format_duration(TIMEOUT_MAX)
        )));
    }
    let ms = timeout.as_nanos().div_ceil(1_000_000);
    // The value is at most TIMEOUT_MAX, which is a few hundred thousand milliseconds.
    Ok(u32::try_from(ms).unwrap_or(u32::MAX))
}

/// The parameters that an operation accepts, with their names in the query.
pub(crate) fn accepted(operation: Operation) -> impl Iterator<Item = (Name, &'static str)> {
    let accepted = PARAMETERS.iter().filter(move |p| p.of.contains(&operation));
    accepted.map(|p| (p.name, p.text))
}

fn valid(operation: Operation) -> Vec<&'static str> {
    accepted(operation).map(|(_, text)| text).collect()
}

/// The valid name that the client probably meant. For names of one or two letters only a difference
/// in case counts as a typo, because they are similar to too many other names.
fn nearest(name: &str, operation: Operation) -> Option<&'static str> {
    // A name this long is not a typo, and the cost of the comparison grows with the square of its
    // length.
    if name.len() > 32 {
        return None;
    }
    let plain = |text: &str| -> String {
        text.chars()
            .filter(|c| c.is_alphanumeric())
            .flat_map(char::to_lowercase)
            .collect()
    };
    let meant = plain(name);
    valid(operation)
        .into_iter()
        .filter_map(|candidate| {
            let target = plain(candidate);
            let distance = strsim::osa_distance(&meant, &target);
            let allowed = if target.len() < 3 {
                0
            } else {
                target.len().div_ceil(3)
            };
            (distance <= allowed).then_some((distance, candidate))
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests;
