//! Sets up logging to standard error.

use std::io::{self, IsTerminal, Write, stderr};

use quorate_access::TOKEN_PREFIX;
use quorate_server::{LogFormat, LogQueue};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::failure::Failure;

/// Starts logging the events that match `filter`.
pub(crate) fn start(filter: &str, format: LogFormat) -> Result<(), Failure> {
    let log = tracing_subscriber::registry().with(parse_filter(filter)?);
    let lines = fmt::layer().with_writer(|| SanitizedStderr);
    match format {
        LogFormat::Text => log.with(lines.with_ansi(stderr().is_terminal())).init(),
        // Flatten the message and its fields to the top level, next to the time and target, so that
        // log queries need no nested paths.
        LogFormat::Json => {
            let lines = lines.json().flatten_event(true).with_span_list(false);
            log.with(lines).init();
        }
    }
    Ok(())
}

/// Writes each event as a single line with secrets redacted, including events from libraries.
struct SanitizedStderr;

impl Write for SanitizedStderr {
    /// Writes one event. The subscriber passes a whole event per call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = redact(String::from_utf8_lossy(event).trim_end())
            .replace('\n', "\\n")
            .replace('\r', "\\r")
            + "\n";
        match LogQueue::get() {
            Some(queue) => queue.push(&line),
            None => stderr().write_all(line.as_bytes())?,
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Redacts access tokens, which a client may send in the wrong place, and the userinfo and query of
/// URLs, which may contain passwords and signatures. Preserves quotes and escapes, so JSON remains
/// valid.
pub(crate) fn redact(text: &str) -> String {
    let in_token = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let text = replace_after(text, TOKEN_PREFIX, in_token, |_| "***".to_owned());
    let in_url = |c: char| !c.is_whitespace() && !matches!(c, '"' | '\\');
    replace_after(&text, "://", in_url, |url| {
        match (url.rfind('@'), url.find('?')) {
            (None, None) => url.to_owned(),
            (Some(at), None) => format!("***{}", &url[at..]),
            (None, Some(query)) => format!("{}?***", &url[..query]),
            (Some(_), Some(_)) => "***".to_owned(),
        }
    })
}

/// Replaces the run of matching characters after each `marker`.
fn replace_after(
    mut text: &str,
    marker: &str,
    matches: impl Fn(char) -> bool,
    replace: impl Fn(&str) -> String,
) -> String {
    let mut result = String::with_capacity(text.len());
    while let Some((before, after)) = text.split_once(marker) {
        let end = after.find(|c: char| !matches(c)).unwrap_or(after.len());
        result.extend([before, marker, replace(&after[..end]).as_str()]);
        text = &after[end..];
    }
    result + text
}

/// Parses a comma-separated list of levels and directives. The `Targets` parser is unsuitable
/// because it accepts any word as a target name, so a misspelled level would silence all logging.
fn parse_filter(filter: &str) -> Result<Targets, Failure> {
    let mut targets = Targets::new().with_default(LevelFilter::ERROR);
    for part in filter.split(',').map(str::trim).filter(|p| !p.is_empty()) {
        let (target, level) = match part.split_once('=') {
            Some((target, level)) => (Some(target), level),
            None => (None, part),
        };
        let is_target_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
        let is_valid =
            target.is_none_or(|name| !name.is_empty() && name.chars().all(is_target_char));
        // Require a word, because `LevelFilter`'s parser also accepts numbers and the empty string.
        let is_word = !level.is_empty() && level.chars().all(|c| c.is_ascii_alphabetic());
        targets = match (target, level.parse::<LevelFilter>()) {
            (Some(target), Ok(level)) if is_valid && is_word => targets.with_target(target, level),
            (None, Ok(level)) if is_word => targets.with_default(level),
            _ => {
                return Err(Failure::Usage(format!(
                    "invalid directive '{part}' in log filter '{filter}': expected a level such \
                     as 'debug', or directives such as 'info,quorate_node=debug'"
                )));
            }
        };
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::filter::LevelFilter as Level;

    use super::*;

    #[test]
    fn tokens_and_the_secrets_of_urls_are_redacted() {
        for (text, redacted) in [
            ("/quorate-access-1.a-B_9/x", "/quorate-access-1.***/x"),
            ("s3://id:se/cret@bucket/a b", "s3://***@bucket/a b"),
            (r#""\"az://c?sig=x\"""#, r#""\"az://c?***\"""#),
            ("http://user:a?b@host", "http://***"),
            ("http://host/a and a@b?", "http://host/a and a@b?"),
        ] {
            assert_eq!(redact(text), redacted);
        }
    }

    #[test]
    fn a_filter_has_a_level_and_directives() {
        let errors = Targets::new().with_default(Level::ERROR);
        for empty in ["", ",", " , "] {
            assert_eq!(parse_filter(empty).unwrap(), errors);
        }
        let expected = errors.with_target("quorate_node", Level::DEBUG);
        assert_eq!(parse_filter("quorate_node=debug").unwrap(), expected);
        let expected = expected.with_default(Level::INFO);
        assert_eq!(parse_filter("INFO, quorate_node=debug,").unwrap(), expected);
        for invalid in [
            "dbug",
            "info,quorate_node",
            "quorate_node=loud",
            "quorate_node=",
            "=debug",
            "3",
            "a=b=c",
            "quorate_server[http]=debug",
        ] {
            let Err(Failure::Usage(message)) = parse_filter(invalid) else {
                panic!("{invalid} is accepted");
            };
            assert!(message.contains("quorate_node=debug"), "{message}");
        }
    }
}
