//! Content negotiation with the `Accept` header (RFC 9110, section 12).

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;

/// The response format for a key with several siblings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SiblingFormat {
    /// One JSON document, with values in base64.
    Json,
    /// `multipart/mixed`, with unencoded values.
    Multipart,
}

/// Returns multipart if `Accept` weights it higher than JSON, and JSON otherwise.
pub(crate) fn preferred_sibling_format(headers: &HeaderMap) -> SiblingFormat {
    let ranges = media_ranges(headers);
    let json = media_type_weight(&ranges, "application", "json");
    let multipart = media_type_weight(&ranges, "multipart", "mixed");
    if multipart > json {
        SiblingFormat::Multipart
    } else {
        SiblingFormat::Json
    }
}

/// The media ranges of `Accept`, with their weights.
fn media_ranges(headers: &HeaderMap) -> Vec<(&str, u16)> {
    headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(parse_media_range)
        .collect()
}

/// Whether `Accept` weights newline-delimited JSON higher than plain JSON.
pub(crate) fn wants_ndjson(headers: &HeaderMap) -> bool {
    let ranges = media_ranges(headers);
    media_type_weight(&ranges, "application", "x-ndjson")
        > media_type_weight(&ranges, "application", "json")
}

/// Whether `Accept` explicitly lists server-sent events, with at least the weight of JSON.
pub(crate) fn wants_event_stream(headers: &HeaderMap) -> bool {
    let ranges = media_ranges(headers);
    let is_named = ranges
        .iter()
        .any(|(range, _)| range.eq_ignore_ascii_case("text/event-stream"));
    is_named
        && media_type_weight(&ranges, "text", "event-stream")
            >= media_type_weight(&ranges, "application", "json").max(1)
}

/// Whether `Accept` gives OpenMetrics a greater weight than plain text.
pub(crate) fn wants_open_metrics(headers: &HeaderMap) -> bool {
    let ranges = media_ranges(headers);
    media_type_weight(&ranges, "application", "openmetrics-text")
        > media_type_weight(&ranges, "text", "plain")
}

/// Parses one media range and its weight in thousandths. Parameters other than `q` are ignored.
fn parse_media_range(text: &str) -> Option<(&str, u16)> {
    let mut parts = text.split(';').map(str::trim);
    let range = parts.next()?;
    let mut weight = 1000;
    for parameter in parts {
        if let Some((name, value)) = parameter.split_once('=')
            && name.trim().eq_ignore_ascii_case("q")
        {
            let q: f32 = value.trim().parse().ok()?;
            if !(0.0..=1.0).contains(&q) {
                return None;
            }
            weight = (q * 1000.0).round() as u16;
        }
    }
    Some((range, weight))
}

/// The weight of a media type, from the most specific range that covers it.
fn media_type_weight(ranges: &[(&str, u16)], kind: &str, subtype: &str) -> u16 {
    [
        format!("{kind}/{subtype}"),
        format!("{kind}/*"),
        "*/*".to_owned(),
    ]
    .iter()
    .find_map(|wanted| {
        ranges
            .iter()
            .find(|(range, _)| range.eq_ignore_ascii_case(wanted))
    })
    .map_or(0, |(_, weight)| *weight)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[test]
    fn the_greater_weight_wins_and_json_wins_ties() {
        for (accept, format) in [
            ("", SiblingFormat::Json),
            ("*/*", SiblingFormat::Json),
            ("application/json", SiblingFormat::Json),
            ("multipart/mixed", SiblingFormat::Multipart),
            ("Multipart/Mixed; boundary=x", SiblingFormat::Multipart),
            ("multipart/*, */*;q=0.1", SiblingFormat::Multipart),
            ("multipart/mixed, application/json", SiblingFormat::Json),
            (
                "application/json;q=0.5, multipart/mixed;q=0.9",
                SiblingFormat::Multipart,
            ),
            (
                "application/json;q=0.5, multipart/mixed;q=0.4",
                SiblingFormat::Json,
            ),
            ("multipart/mixed, */*", SiblingFormat::Json),
            ("multipart/mixed;q=0", SiblingFormat::Json),
            ("multipart/mixed;q=NaN", SiblingFormat::Json),
            ("multipart/mixed;q=7", SiblingFormat::Json),
            ("text/html", SiblingFormat::Json),
            (";;;,,q=", SiblingFormat::Json),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            assert_eq!(preferred_sibling_format(&headers), format, "{accept}");
        }
        assert_eq!(
            preferred_sibling_format(&HeaderMap::new()),
            SiblingFormat::Json
        );
    }

    #[test]
    fn a_wildcard_does_not_select_open_metrics() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
                          text/plain;version=0.0.4;q=0.4,*/*;q=0.1";
        for (accept, wants) in [
            ("", false),
            ("*/*", false),
            ("text/plain", false),
            (prometheus, true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            assert_eq!(wants_open_metrics(&headers), wants, "{accept}");
        }
    }

    #[test]
    fn a_wildcard_does_not_select_ndjson() {
        for (accept, wants) in [
            ("", false),
            ("*/*", false),
            ("application/*", false),
            ("application/json", false),
            ("application/x-ndjson", true),
            ("application/x-ndjson, application/json;q=0.9", true),
            ("application/x-ndjson;q=0.1, */*", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            assert_eq!(wants_ndjson(&headers), wants, "{accept}");
        }
    }
}
