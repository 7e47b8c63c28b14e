//! Parsers for property values. Each takes the property's name and the user's input.

use std::fmt::Display;
use std::str::FromStr;

use super::{GROUP_BY_BYTES_MAX, PROPERTIES};
use crate::expiry::{ExpirySpec, TtlError};
use crate::quorum::Quorum;

pub(super) fn from_str<T: FromStr<Err: Display>>(_name: &str, text: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|error| error.to_string())
}

pub(super) fn number<T>(name: &str, text: &str, min: T, max: T) -> Result<T, String>
where
    T: FromStr + Ord + Display,
{
    match text.parse() {
        Ok(number) if min <= number && number <= max => Ok(number),
        _ => Err(format!(
            "invalid {name}={text}: expected a number from {min} to {max}"
        )),
    }
}

pub(super) fn flag(name: &str, text: &str) -> Result<bool, String> {
    text.parse()
        .map_err(|_| format!("invalid {name}={text}: expected true or false"))
}

pub(super) fn list(_name: &str, text: &str) -> Result<Vec<String>, String> {
    Ok(text.split(',').map(str::trim).map(str::to_owned).collect())
}

pub(super) fn quorum(name: &str, text: &str) -> Result<Quorum, String> {
    text.parse().map_err(|error| format!("{name}: {error}"))
}

pub(super) fn ttl(name: &str, text: &str) -> Result<ExpirySpec, String> {
    ExpirySpec::parse(text).map_err(|error| match error {
        TtlError::Malformed => format!("invalid {name}={text}: expected {error}"),
        TtlError::OutOfBounds => format!("invalid {name}={text}: {error}"),
    })
}

pub(super) fn separator(name: &str, text: &str) -> Result<String, String> {
    match text {
        "none" => Ok(String::new()),
        _ if text.len() <= GROUP_BY_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(format!(
            "{name} separator too long: {} bytes (limit {GROUP_BY_BYTES_MAX})",
            text.len()
        )),
    }
}

pub(super) fn unknown_property(name: &str) -> String {
    format!(
        "unknown bucket property '{name}': version {} supports {}",
        env!("CARGO_PKG_VERSION"),
        PROPERTIES.join(", ")
    )
}
