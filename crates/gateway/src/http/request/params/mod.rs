//! Strict parsing of query parameters.
//!
//! An unknown parameter is rejected, never ignored. If `?W=3` were ignored, for example, a write
//! would be acknowledged by fewer replicas than the client requested.

use quorate_protocol::{
    ExpirySpec, KEY_BYTES_MAX, LIST_VALUE_BYTES_MAX, Options, QUORUM_COUNT_MAX, Quorum,
    TIMEOUT_MAX, TtlError, format_duration, parse_duration,
};
use thiserror::Error;

use super::cursor;
use super::percent::{self, PercentError};
use crate::http::problem::{Problem, ProblemKind};
use Operation::{
    Acquire, Batch, Change, Count, Delete, DeletePrefix, Expire, Get, GetTtl, List, Put, Release,
    Renew,
};

/// The operation that a request performs.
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
    /// `GET` and `HEAD` of the number of keys.
    Count,
    /// `POST` that deletes the keys with a prefix.
    DeletePrefix,
    /// `GET` and `HEAD` of a value's remaining time to live.
    GetTtl,
    /// `POST` of an operation on a CRDT.
    Change,
    /// `PUT` of a new time to live for a value.
    Expire,
    /// `POST` of several operations.
    Batch,
    /// `POST` of a lock.
    Acquire,
    /// `PUT` of a lock.
    Renew,
    /// `DELETE` of a lock.
    Release,
}

impl Operation {
    fn display_name(self) -> &'static str {
        match self {
            Get => "GET",
            Put => "PUT",
            Delete => "DELETE",
            List => "key listing",
            Count => "key counts",
            DeletePrefix => "prefix deletes",
            GetTtl => "TTL reads",
            Change => "POST",
            Expire => "TTL update",
            Batch => "batch requests",
            Acquire => "lock acquisition",
            Renew => "lock renewal",
            Release => "lock release",
        }
    }
}

/// The parsed query parameters of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Params {
    /// Quorums and `return_body`.
    pub(crate) options: Options,
    /// The request timeout in milliseconds. 0 selects the default.
    pub(crate) timeout_ms: u32,
    /// Whether one replica is enough if the quorum cannot be reached.
    pub(crate) degraded: bool,
    /// The time to live that the request sets. For a get, it comes from `touch`.
    pub(crate) lifetime: Option<ExpirySpec>,
    /// Whether `ttl` may only extend the current expiry. The parser applies this flag to the
    /// `lifetime` field.
    extend_only: bool,
    /// The prefix of the keys in a listing.
    pub(crate) prefix: String,
    /// The pagination cursor: the listing continues after this key.
    pub(crate) after: Option<String>,
    /// The inclusive start of the listed key range.
    pub(crate) start: Option<String>,
    /// The exclusive end of the listed key range.
    pub(crate) end: Option<String>,
    /// Whether keys are listed in descending order.
    pub(crate) reverse: bool,
    /// Whether the listing contains the values.
    pub(crate) values: bool,
    /// The maximum number of keys in a listing, at least 1 if given.
    pub(crate) limit: Option<u64>,
    /// The size limit for the values in one page of a listing, in bytes. 0 selects the default.
    pub(crate) max_bytes: u32,
    /// The bucket name, which confirms a prefix delete.
    pub(crate) confirm: Option<String>,
    /// Identifies one acquisition of a lock.
    pub(crate) lock_id: Option<String>,
    /// The holder name that is reported to the lock's other clients.
    pub(crate) lock_name: Option<String>,
    /// The lock's lease duration. Its range has not been validated yet.
    pub(crate) lease_ms: Option<u32>,
    /// The maximum wait for a lock. 0 is a try-lock.
    pub(crate) wait_ms: u32,
}

struct ParamSpec {
    name: ParamName,
    text: &'static str,
    operations: &'static [Operation],
}

/// Defines [`ParamName`], [`PARAMETERS`] and [`apply_parameter`] from one row per parameter: its
/// variant name, its name in a query, the operations that accept it, and the statement that stores
/// its value.
macro_rules! parameters {
    (
        |$params:ident, $given:ident|
        $($name:ident, $text:literal, $operations:expr => $set:expr;)*
    ) => {
        /// A query parameter.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum ParamName {
            $($name),*
        }

        const PARAMETERS: &[ParamSpec] =
            &[$(ParamSpec { name: ParamName::$name, text: $text, operations: $operations }),*];

        fn apply_parameter(
            $params: &mut Params,
            name: ParamName,
            $given: ParamValue<'_>,
        ) -> Result<(), ParamError> {
            match name {
                $(ParamName::$name => $set),*
            }
            Ok(())
        }
    };
}

/// The parameters that the bucket and repair handlers parse themselves.
const OTHER_NAMES: [&str; 2] = ["partition", "skip_unreachable_regions"];

const ANY: &[Operation] = &[
    Get,
    Put,
    Delete,
    List,
    Change,
    Expire,
    Batch,
    Acquire,
    Renew,
    Release,
    Count,
    DeletePrefix,
    GetTtl,
];
const WITH_QUORUMS: &[Operation] = &[
    Get,
    Put,
    Delete,
    List,
    Change,
    Expire,
    Batch,
    Count,
    DeletePrefix,
    GetTtl,
];
const ON_RANGES: &[Operation] = &[List, Count, DeletePrefix];
const ON_KEYS: &[Operation] = &[Get, Put, Delete, Change, Expire, Batch];
const WRITING: &[Operation] = &[Put, Delete, Change, Expire, Batch, DeletePrefix];

// `r` and `pr` also apply to writes, because some writes begin with a read: a delete without a
// context, a write with a condition, an operation that removes something without a context, and a
// new time to live.
parameters! {
    |params, given|
    // The minimum of `r` and `w` is 1, because a request without any replica has no meaningful
    // result.
    R, "r", WITH_QUORUMS => params.options.r = Some(given.parse_quorum(1)?);
    W, "w", WRITING => params.options.w = Some(given.parse_quorum(1)?);
    Pr, "pr", WITH_QUORUMS => params.options.pr = Some(given.parse_quorum(0)?);
    Pw, "pw", WRITING => params.options.pw = Some(given.parse_quorum(0)?);
    Dw, "dw", WRITING => params.options.dw = Some(given.parse_quorum(0)?);
    Timeout, "timeout", ANY => params.timeout_ms = given.parse_timeout_ms()?;
    Sloppy, "sloppy", WITH_QUORUMS => params.options.sloppy = Some(given.parse_boolean()?);
    ReturnBody, "return_body", &[Put, Change, Batch] =>
        params.options.return_body = given.parse_boolean()?;
    Explain, "explain", ON_KEYS => params.options.explain = given.parse_boolean()?;
    Degraded, "degraded", ON_KEYS => params.degraded = given.parse_degraded()?;
    Ttl, "ttl", &[Put, Change, Expire] => params.set_ttl(Some(given.value), None)?;
    TtlIfNew, "ttl_if_new", &[Put, Change] => params.set_ttl(None, Some(given.value))?;
    Touch, "touch", &[Get] => params.set_touch_ttl(given.parse_ttl_ms()?);
    Reservation, "reservation", &[Get, Put, Delete, Change] =>
        params.options.reservation = Some(given.parse_reservation_id()?);
    ExtendOnly, "extend_only", &[Expire] => params.extend_only = given.parse_boolean()?;
    Prefix, "prefix", ON_RANGES => params.prefix = given.parse_key_bound()?;
    Start, "start", &[List, Count] => params.start = Some(given.parse_key_bound()?);
    End, "end", &[List, Count] => params.end = Some(given.parse_key_bound()?);
    Reverse, "reverse", &[List] => params.reverse = given.parse_boolean()?;
    Values, "values", &[List] => params.values = given.parse_boolean()?;
    After, "after", ON_RANGES => params.after = Some(given.parse_cursor()?);
    Limit, "limit", ON_RANGES => params.limit = Some(given.parse_limit()?);
    MaxBytes, "max_bytes", &[List] => params.max_bytes = given.parse_byte_count()?;
    Confirm, "confirm", &[DeletePrefix] => params.confirm = Some(given.value.to_owned());
    LockId, "id", &[Acquire, Renew, Release] => params.lock_id = Some(given.value.to_owned());
    Holder, "name", &[Acquire] => params.lock_name = Some(given.value.to_owned());
    Lease, "lease", &[Acquire] => params.lease_ms = Some(given.parse_duration_ms()?);
    Wait, "wait", &[Acquire] => params.wait_ms = given.parse_duration_ms()?;
}

/// The reason for rejecting a query.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum ParamError {
    #[error("invalid query string: {0}.")]
    Undecodable(PercentError),
    #[error(
        "unknown parameter '{name}'{}; valid parameters for {method}: {}.",
        format_suggestion(*nearest),
        join_names(valid)
    )]
    Unknown {
        name: String,
        nearest: Option<&'static str>,
        method: &'static str,
        valid: Vec<&'static str>,
    },
    #[error(
        "parameter '{name}' does not apply to {method}; valid parameters: {}.",
        join_names(valid)
    )]
    NotApplicable {
        name: &'static str,
        method: &'static str,
        valid: Vec<&'static str>,
    },
    #[error("parameter '{name}' has no effect: {why}.")]
    NoEffect {
        name: &'static str,
        why: &'static str,
    },
    #[error("parameter '{name}' specified more than once.")]
    Repeated { name: &'static str },
    #[error("parameters 'ttl' and 'ttl_if_new' are mutually exclusive.")]
    ConflictingTtls,
    #[error(
        "missing parameter 'ttl'; use a duration such as ttl=30m, or ttl=none to disable expiry."
    )]
    NoTtl,
    #[error("invalid value '{value}' for parameter '{name}': expected {expected}.")]
    Malformed {
        name: &'static str,
        value: String,
        expected: String,
    },
    #[error("invalid parameter {name}={value}: {why}.")]
    InvalidArgument {
        name: &'static str,
        value: String,
        why: String,
    },
}

/// Truncates client input for an error message, so that it does not drown out the rest.
pub(crate) fn truncate_for_error(text: &str) -> String {
    const CHARS_MAX: usize = 40;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn format_suggestion(nearest: Option<&'static str>) -> String {
    nearest.map_or_else(String::new, |name| format!(" (did you mean '{name}'?)"))
}

fn join_names(names: &[&str]) -> String {
    names.join(", ")
}

impl From<ParamError> for Problem {
    fn from(error: ParamError) -> Self {
        let kind = match &error {
            ParamError::InvalidArgument { .. } => ProblemKind::InvalidArgument,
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
                let problem = problem
                    .with_member("parameter", name)
                    .with_member("valid", valid);
                match nearest {
                    Some(nearest) => problem.with_member("nearest", nearest),
                    None => problem,
                }
            }
            ParamError::NotApplicable { name, valid, .. } => problem
                .with_member("parameter", name)
                .with_member("valid", valid),
            ParamError::Repeated { name }
            | ParamError::NoEffect { name, .. }
            | ParamError::Malformed { name, .. }
            | ParamError::InvalidArgument { name, .. } => problem.with_member("parameter", name),
            ParamError::ConflictingTtls => problem.with_member("parameter", "ttl_if_new"),
            ParamError::NoTtl => problem.with_member("parameter", "ttl"),
        }
    }
}

/// Parses a request's query. Names and values are form-encoded: percent-encoded UTF-8, with `+` for
/// a space.
pub(crate) fn parse(operation: Operation, query: Option<&str>) -> Result<Params, ParamError> {
    let mut params = Params::default();
    let mut seen = [false; PARAMETERS.len()];
    for pair in decode_pairs(query) {
        let (name, value) = pair?;
        let Some(index) = PARAMETERS.iter().position(|p| p.text == name) else {
            return Err(ParamError::Unknown {
                nearest: closest_name(&name, operation),
                name: truncate_for_error(&name),
                method: operation.display_name(),
                valid: valid_names(operation),
            });
        };
        let parameter = &PARAMETERS[index];
        if !parameter.operations.contains(&operation) {
            return Err(ParamError::NotApplicable {
                name: parameter.text,
                method: operation.display_name(),
                valid: valid_names(operation),
            });
        }
        if std::mem::replace(&mut seen[index], true) {
            return Err(ParamError::Repeated {
                name: parameter.text,
            });
        }
        let given = ParamValue::new(parameter.text, &value);
        apply_parameter(&mut params, parameter.name, given)?;
    }
    if let (true, Some(ExpirySpec::Ms(ms))) = (params.extend_only, params.lifetime) {
        params.lifetime = Some(ExpirySpec::MsAtLeast(ms));
    }
    params.options.before_write = operation == Get && params.options.reservation.is_some();
    Ok(params)
}

/// Parses a query that may contain at most one parameter, which must be one of `known`, and returns
/// its value. Used by routes that do not take key parameters.
pub(crate) fn parse_single(
    query: Option<&str>,
    known: &[&'static str],
) -> Result<Option<String>, Problem> {
    let mut found = None;
    for pair in decode_pairs(query) {
        let (name, value) = pair?;
        if !known.contains(&name.as_str()) {
            let valid = match known {
                [] => "this route takes no parameters".to_owned(),
                known => format!("valid parameters: {}", known.join(", ")),
            };
            let name = truncate_for_error(&name);
            let problem = format!("unknown parameter '{name}'; {valid}.");
            return Err(
                Problem::new(ProblemKind::BadParameter, problem).with_member("parameter", name)
            );
        }
        if found.replace(value).is_some() {
            return Err(Problem::new(
                ProblemKind::BadParameter,
                format!("parameter '{name}' specified more than once."),
            )
            .with_member("parameter", name));
        }
    }
    Ok(found)
}

/// Parses the query of a health probe, and returns whether it asks about all nodes of the process.
/// Ignores parameters other than `all`.
pub(crate) fn parse_probe(query: Option<&str>) -> Result<bool, ParamError> {
    const NAME: &str = "all";
    let mut all = None;
    for (name, value) in decode_pairs(query).flatten() {
        if name != NAME {
            continue;
        }
        let value = value.is_empty() || ParamValue::new(NAME, &value).parse_boolean()?;
        if all.replace(value).is_some() {
            return Err(ParamError::Repeated { name: NAME });
        }
    }
    Ok(all == Some(true))
}

/// Rejects parameters that have a meaning on any API route, and ignores all others.
pub(crate) fn reject_api_parameters(query: Option<&str>) -> Result<(), Problem> {
    let is_known =
        |name: &str| OTHER_NAMES.contains(&name) || PARAMETERS.iter().any(|spec| spec.text == name);
    for pair in query.unwrap_or_default().split('&') {
        let name = pair.split_once('=').map_or(pair, |(name, _)| name);
        if form_decode(name).is_ok_and(|name| is_known(&name)) {
            parse_single(Some(name), &[])?;
        }
    }
    Ok(())
}

impl Params {
    fn set_ttl(&mut self, ttl: Option<&str>, ttl_if_new: Option<&str>) -> Result<(), ParamError> {
        if self.lifetime.is_some() {
            return Err(ParamError::ConflictingTtls);
        }
        self.lifetime = parse_expiry(ttl, ttl_if_new)?;
        Ok(())
    }

    /// Applies `touch`: the get returns the value, and extends its TTL but never shortens it.
    fn set_touch_ttl(&mut self, ttl_ms: u64) {
        self.lifetime = Some(ExpirySpec::MsAtLeast(ttl_ms));
        self.options.return_body = true;
    }
}

/// Returns the decoded names and values of a query. Empty pairs, from a trailing or doubled `&`,
/// are skipped.
fn decode_pairs(query: Option<&str>) -> impl Iterator<Item = Result<(String, String), ParamError>> {
    query
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty())
        .map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((form_decode(name)?, form_decode(value)?))
        })
}

fn form_decode(text: &str) -> Result<String, ParamError> {
    percent::decode(&text.replace('+', " ")).map_err(ParamError::Undecodable)
}

/// Parses `ttl` or `ttl_if_new`, which are mutually exclusive.
pub(crate) fn parse_expiry(
    ttl: Option<&str>,
    ttl_if_new: Option<&str>,
) -> Result<Option<ExpirySpec>, ParamError> {
    let expiry = match (ttl, ttl_if_new) {
        (None, None) => return Ok(None),
        (Some(ttl), None) => {
            ExpirySpec::parse(ttl).map_err(|e| ParamValue::new("ttl", ttl).invalid_ttl(e))?
        }
        (None, Some(ttl)) => {
            ExpirySpec::MsIfNew(ParamValue::new("ttl_if_new", ttl).parse_ttl_ms()?)
        }
        (Some(_), Some(_)) => return Err(ParamError::ConflictingTtls),
    };
    Ok(Some(expiry))
}

/// A parameter name with its unparsed value.
#[derive(Clone, Copy)]
struct ParamValue<'a> {
    name: &'static str,
    value: &'a str,
}

impl<'a> ParamValue<'a> {
    fn new(name: &'static str, value: &'a str) -> Self {
        ParamValue { name, value }
    }

    fn malformed(self, expected: impl Into<String>) -> ParamError {
        ParamError::Malformed {
            name: self.name,
            value: truncate_for_error(self.value),
            expected: expected.into(),
        }
    }

    fn invalid_argument(self, reason: impl Into<String>) -> ParamError {
        ParamError::InvalidArgument {
            name: self.name,
            value: truncate_for_error(self.value),
            why: reason.into(),
        }
    }

    fn is_number(self) -> bool {
        !self.value.is_empty() && self.value.bytes().all(|byte| byte.is_ascii_digit())
    }

    fn parse_cursor(self) -> Result<String, ParamError> {
        match cursor::decode(self.value) {
            Some(key) => ParamValue::new(self.name, &key).parse_key_bound(),
            None => Err(self.malformed("a key or the 'next' cursor of a previous response")),
        }
    }

    fn parse_key_bound(self) -> Result<String, ParamError> {
        if self.value.len() > KEY_BYTES_MAX {
            return Err(
                self.invalid_argument(format!("maximum key length is {KEY_BYTES_MAX} bytes"))
            );
        }
        Ok(self.value.to_owned())
    }

    /// Parses a key count. The caller checks the maximum, which depends on the response format.
    fn parse_limit(self) -> Result<u64, ParamError> {
        match self.value.parse() {
            Ok(0) => Err(self.invalid_argument("must be at least 1")),
            Ok(limit) if self.is_number() => Ok(limit),
            _ => Err(self.malformed("a number of keys")),
        }
    }

    fn parse_byte_count(self) -> Result<u32, ParamError> {
        match self.value.parse() {
            Ok(bytes) if (1..=LIST_VALUE_BYTES_MAX as u32).contains(&bytes) => Ok(bytes),
            _ => Err(self.malformed(format!("a number of bytes up to {LIST_VALUE_BYTES_MAX}"))),
        }
    }

    fn parse_reservation_id(self) -> Result<u32, ParamError> {
        // Parse the reservation id as a signed integer, because generated clients use that type.
        match self.value.parse::<i32>() {
            Ok(number) if self.is_number() => Ok(number.unsigned_abs()),
            _ => Err(self.malformed(format!("a number up to {}", i32::MAX))),
        }
    }

    fn parse_quorum(self, min: u8) -> Result<Quorum, ParamError> {
        let has_sign = self.value.starts_with('+');
        let parsed = if has_sign {
            None
        } else {
            self.value.parse::<Quorum>().ok()
        };
        match parsed {
            Some(Quorum::Count(count)) if count < min => {
                Err(self.invalid_argument(format!("must be at least {min}")))
            }
            Some(quorum) => Ok(quorum),
            None if self.is_number() => {
                Err(self.invalid_argument(format!("must be at most {QUORUM_COUNT_MAX}")))
            }
            None => Err(self.malformed(format!(
                "a number up to {QUORUM_COUNT_MAX}, one, quorum, all, local_quorum or each_quorum"
            ))),
        }
    }

    fn parse_boolean(self) -> Result<bool, ParamError> {
        self.value
            .parse()
            .map_err(|_| self.malformed("true or false"))
    }

    fn parse_degraded(self) -> Result<bool, ParamError> {
        match self.value.to_ascii_lowercase().as_str() {
            "one" => Ok(true),
            _ => Err(self.malformed("one")),
        }
    }

    /// Parses a time to live into milliseconds. `none` is not accepted.
    fn parse_ttl_ms(self) -> Result<u64, ParamError> {
        ExpirySpec::parse_ms(self.value).map_err(|error| self.invalid_ttl(error))
    }

    fn invalid_ttl(self, error: TtlError) -> ParamError {
        match error {
            TtlError::Malformed if self.name == "ttl" => self.malformed(error.to_string()),
            TtlError::Malformed => self.malformed("a duration such as 90s, 12h or 30d"),
            TtlError::OutOfBounds => self.invalid_argument(error.to_string()),
        }
    }

    /// Parses a duration into milliseconds, rounding up because 0 has a special meaning. Saturates
    /// at 49 days.
    fn parse_duration_ms(self) -> Result<u32, ParamError> {
        let Ok(duration) = parse_duration(self.value) else {
            return Err(self.malformed("a duration such as 250ms, 2s or 1h30m"));
        };
        let ms = duration.as_nanos().div_ceil(1_000_000);
        Ok(u32::try_from(ms).unwrap_or(u32::MAX))
    }

    fn parse_timeout_ms(self) -> Result<u32, ParamError> {
        let ms = self.parse_duration_ms()?;
        if ms == 0 {
            return Err(self.invalid_argument("must be greater than 0"));
        }
        if u128::from(ms) > TIMEOUT_MAX.as_millis() {
            let longest = format_duration(TIMEOUT_MAX);
            return Err(self.invalid_argument(format!("must be at most {longest}")));
        }
        Ok(ms)
    }
}

/// The parameters that an operation accepts, with their names in the query.
pub(crate) fn accepted_parameters(
    operation: Operation,
) -> impl Iterator<Item = (ParamName, &'static str)> {
    PARAMETERS
        .iter()
        .filter(move |spec| spec.operations.contains(&operation))
        .map(|spec| (spec.name, spec.text))
}

fn valid_names(operation: Operation) -> Vec<&'static str> {
    accepted_parameters(operation)
        .map(|(_, text)| text)
        .collect()
}

/// Suggests the valid parameter closest to a misspelled name. For names of one or two letters, only
/// a difference in case counts as a typo, because they resemble too many other names.
fn closest_name(name: &str, operation: Operation) -> Option<&'static str> {
    // Suggest nothing for a long name: it is not a typo, and the edit distance has quadratic cost.
    if name.len() > 32 {
        return None;
    }
    let normalize = |text: &str| -> String {
        text.chars()
            .filter(|c| c.is_alphanumeric())
            .flat_map(char::to_lowercase)
            .collect()
    };
    let normalized = normalize(name);
    valid_names(operation)
        .into_iter()
        .filter_map(|candidate| {
            let target = normalize(candidate);
            let distance = strsim::osa_distance(&normalized, &target);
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
