//! Parses the text of a setting. Errors name the expected value.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_backup::RetentionPolicy;
use quorate_gossip::ADDRESS_BYTES_MAX;
use quorate_protocol::{DurationError, parse_duration_with_units};
use quorate_transport::check_reachable;

use super::sources::Setting;
use super::{DiskReserve, Durability, Network, SettingSource, reserve};

/// The valid range of intervals for periodic background work.
const INTERVAL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);

type Parser<T> = fn(&Setting) -> Result<T, String>;

/// Parses an optional value. Returns `None` for the text `none`.
pub(super) fn or_none<T>(setting: &Setting, parse: Parser<T>) -> Result<Option<T>, String> {
    (setting.text != "none").then(|| parse(setting)).transpose()
}

/// Parses a value that can be chosen automatically. Returns `None` for the text `auto`.
pub(super) fn or_auto<T>(setting: &Setting, parse: Parser<T>) -> Result<Option<T>, String> {
    (setting.text != "auto").then(|| parse(setting)).transpose()
}

/// Parses a comma-separated list. The text `none` is the empty list.
pub(super) fn list<T>(setting: &Setting, parse: Parser<T>) -> Result<Vec<T>, String> {
    if setting.text == "none" {
        return Ok(Vec::new());
    }
    let items = setting.text.split(',').map(|text| {
        let mut item = setting.clone();
        item.text = text.trim().to_owned();
        parse(&item)
    });
    items.collect()
}

pub(super) fn text(setting: &Setting) -> Result<String, String> {
    Ok(setting.text.clone())
}

pub(super) fn from_str<T: FromStr<Err = String>>(setting: &Setting) -> Result<T, String> {
    setting.text.parse()
}

/// Parses one of two keywords, or returns `hint` as the error.
fn parse_keyword<T>(setting: &Setting, words: [(&str, T); 2], hint: &str) -> Result<T, String> {
    let found = words.into_iter().find(|(word, _)| setting.text == *word);
    found.map(|(_, value)| value).ok_or_else(|| hint.to_owned())
}

pub(super) fn flag(setting: &Setting) -> Result<bool, String> {
    let hint = "expected true or false";
    parse_keyword(setting, [("true", true), ("false", false)], hint)
}

pub(super) fn requires_token(setting: &Setting) -> Result<bool, String> {
    let hint = "expected \"token\" or \"none\"";
    parse_keyword(setting, [("token", true), ("none", false)], hint)
}

pub(super) fn network(setting: &Setting) -> Result<Network, String> {
    let hint = "expected \"auto\", \"lan\" (single region) or \"wan\" (multi-region)";
    parse_keyword(
        setting,
        [("lan", Network::Lan), ("wan", Network::Wan)],
        hint,
    )
}

pub(super) fn durability(setting: &Setting) -> Result<Durability, String> {
    let hint =
        "expected \"fsync\" (survives power failure) or \"os\" (survives process crashes only)";
    let words = [("fsync", Durability::Fsync), ("os", Durability::Os)];
    parse_keyword(setting, words, hint)
}

/// Parses a path. A relative path in a configuration file is resolved against the file's directory.
pub(super) fn path(setting: &Setting) -> Result<PathBuf, String> {
    Ok(match &setting.origin {
        SettingSource::File(file) => file.parent().unwrap_or(Path::new("")).join(&setting.text),
        _ => PathBuf::from(&setting.text),
    })
}

pub(super) fn data_path(setting: &Setting) -> Result<PathBuf, String> {
    path(setting).map(relocate_from_etc)
}

/// Maps a data directory under `/etc` to `/var/lib`, because `/etc` is for configuration only.
fn relocate_from_etc(dir: PathBuf) -> PathBuf {
    let absolute = std::path::absolute(&dir).unwrap_or_default();
    match absolute.strip_prefix("/etc") {
        Ok(rest) => Path::new("/var/lib").join(rest),
        Err(_) => dir,
    }
}

pub(super) fn address(setting: &Setting) -> Result<SocketAddr, String> {
    let hint = "expected an IP address and port, such as 127.0.0.1:7401, 0.0.0.0:7401 or [::]:7401";
    setting.text.parse().map_err(|_| hint.to_owned())
}

/// Parses the address of a node. Host names are allowed.
pub(super) fn public_address(setting: &Setting) -> Result<String, String> {
    check_reachable(&setting.text).map_err(|error| error.to_string())?;
    if setting.text.len() > ADDRESS_BYTES_MAX {
        return Err(format!(
            "address too long (limit {ADDRESS_BYTES_MAX} bytes)"
        ));
    }
    text(setting)
}

/// Parses a host name without a port.
pub(super) fn host_name(setting: &Setting) -> Result<String, String> {
    let host = &setting.text;
    let hint = "omit the scheme and port";
    if !host.is_empty()
        && host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'))
    {
        text(setting)
    } else {
        Err(format!("invalid host name '{host}'; {hint}"))
    }
}

/// Parses the origin of a web page. Browsers send it in lower case, and without a default port.
pub(super) fn web_origin(setting: &Setting) -> Result<String, String> {
    let hint = "expected a URL without a path, such as https://shop.example.org";
    let is_host = |host: &str| {
        !host.is_empty() && !host.contains(|c: char| c == '/' || c == '*' || !c.is_ascii_graphic())
    };
    let origin = setting.text.to_ascii_lowercase();
    let default_port = match origin.split_once("://") {
        Some(("http", host)) if is_host(host) => ":80",
        Some(("https", host)) if is_host(host) => ":443",
        _ => return Err(format!("invalid origin '{}': {hint}", setting.text)),
    };
    Ok(origin.trim_end_matches(default_port).to_owned())
}

/// Parses the URL of an OpenTelemetry collector. The exporter appends `/v1/traces`, so the result
/// has no trailing `/`.
pub(super) fn collector(setting: &Setting) -> Result<String, String> {
    let hint = "expected an OTLP/HTTP URL, such as http://127.0.0.1:4318 (HTTPS is not supported); \
        for TLS, forward through a local OpenTelemetry Collector";
    let url = setting.text.parse::<ureq::http::Uri>();
    if url.is_ok_and(|url| url.scheme_str() == Some("http") && url.query().is_none()) {
        Ok(setting.text.trim_end_matches('/').to_owned())
    } else {
        Err(hint.to_owned())
    }
}

/// Parses a duration. Returns `None` for zero.
pub(super) fn duration(setting: &Setting) -> Result<Option<Duration>, String> {
    match parse_duration_with_units(&setting.text) {
        Ok(duration) => Ok((!duration.is_zero()).then_some(duration)),
        Err(error @ DurationError::AmbiguousUnit) => Err(error.to_string()),
        Err(_) => Err("expected a duration, such as 250ms, 2s, 1h30m or 0".to_owned()),
    }
}

/// Parses the interval of a periodic task, which must be within [`INTERVAL_RANGE`].
pub(super) fn interval(setting: &Setting) -> Result<Duration, String> {
    let interval = duration(setting)?.filter(|interval| INTERVAL_RANGE.contains(interval));
    interval.ok_or_else(|| "must be between 10ms and 1 year".to_owned())
}

pub(super) fn disk_reserve(setting: &Setting) -> Result<DiskReserve, String> {
    reserve::parse(&setting.text)
}

/// Parses a backup retention policy. Returns `None` for the text `all`.
pub(super) fn retention_policy(setting: &Setting) -> Result<Option<RetentionPolicy>, String> {
    (setting.text != "all")
        .then(|| from_str(setting))
        .transpose()
}

pub(super) fn size(setting: &Setting, min: usize, max: usize) -> Result<usize, String> {
    match super::size::parse(&setting.text)? {
        size if (min..=max).contains(&size) => Ok(size),
        _ if max == usize::MAX => Err(format!("must be at least {min}")),
        _ => Err(format!("must be between {min} and {max}")),
    }
}

/// Parses a size of at least `min`. Returns `None` for the text `auto`.
pub(super) fn size_or_auto(setting: &Setting, min: usize) -> Result<Option<usize>, String> {
    (setting.text != "auto")
        .then(|| size(setting, min, usize::MAX))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_under_etc_maps_to_var_lib() {
        let data = |dir: &str| relocate_from_etc(dir.into());
        assert_eq!(
            data("/etc/quorate/node-1/data"),
            Path::new("/var/lib/quorate/node-1/data")
        );
        assert_eq!(data("/srv/etc/data"), Path::new("/srv/etc/data"));
    }
}
