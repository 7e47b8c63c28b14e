//! The trace that a request belongs to, as defined by [W3C Trace
//! Context](https://www.w3.org/TR/trace-context/) (level 1).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// A position in a trace. A client's operation and everything that nodes do for it share one
/// `trace_id`. The text form is that of the `traceparent` header:
///
/// ```
/// use quorate_protocol::Trace;
///
/// let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let trace: Trace = text.parse()?;
/// assert_eq!(trace.to_string(), text);
/// # Ok::<(), String>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Trace {
    /// The id of the whole trace.
    pub trace_id: u128,
    /// The id of the sender's span. 0 if the sender has none, because the trace begins with this
    /// request. The text form does not allow a span id of 0.
    pub span_id: u64,
    /// The W3C trace flags. Bit 0 is set if the trace is sampled.
    pub flags: u8,
}

impl Trace {
    /// Whether the caller may have recorded the trace.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace = self.trace_id;
        let span = self.span_id;
        let flags = self.flags;
        write!(f, "00-{trace:032x}-{span:016x}-{flags:02x}")
    }
}

impl FromStr for Trace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse(text).ok_or_else(|| {
            format!(
                "invalid traceparent '{text}': expected 00-TRACE-SPAN-FLAGS with 32, 16 and 2 \
                 lower-case hexadecimal digits, and non-zero TRACE and SPAN"
            )
        })
    }
}

fn parse(text: &str) -> Option<Trace> {
    let mut parts = text.split('-');
    let version = parts.next().filter(|v| is_lower_hex(v, 2) && *v != "ff")?;
    let trace_id = parts.next().filter(|v| is_lower_hex(v, 32))?;
    let span_id = parts.next().filter(|v| is_lower_hex(v, 16))?;
    let flags = parts.next().filter(|v| is_lower_hex(v, 2))?;
    // Later versions may append fields. Version 00 has none.
    if version == "00" && parts.next().is_some() {
        return None;
    }
    let trace = Trace {
        trace_id: u128::from_str_radix(trace_id, 16).ok()?,
        span_id: u64::from_str_radix(span_id, 16).ok()?,
        flags: u8::from_str_radix(flags, 16).ok()?,
    };
    (trace.trace_id != 0 && trace.span_id != 0).then_some(trace)
}

fn is_lower_hex(text: &str, length: usize) -> bool {
    text.len() == length
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn parses_the_example_of_the_w3c_recommendation() {
        let trace = Trace {
            trace_id: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736,
            span_id: 0x00f0_67aa_0ba9_02b7,
            flags: 1,
        };
        assert_eq!(GOOD.parse(), Ok(trace));
        let later = format!("{}-extra", GOOD.replacen("00", "01", 1));
        assert_eq!(later.parse(), Ok(trace));
    }

    #[test]
    fn rejects_malformed_traces() {
        for bad in [
            String::new(),
            "00".to_owned(),
            "00-0-0-0".to_owned(),
            GOOD.to_uppercase(),
            format!("{GOOD}-extra"),
            GOOD.replacen("00", "ff", 1),
            GOOD.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            GOOD.replace("00f067aa0ba902b7", &"0".repeat(16)),
            GOOD.replace("4bf9", "+bf9"),
            GOOD.replace("-01", "-1"),
        ] {
            assert!(bad.parse::<Trace>().is_err(), "{bad}");
        }
    }
}
