//! Splits an inline command into arguments, as `redis-cli` does.

use bytes::Bytes;

/// Splits a line at whitespace. Double quotes allow escapes such as `\n` and `\x0a`, and single
/// quotes only `\'`. Returns `None` if a quote is unterminated, or is followed by something other
/// than whitespace.
pub(super) fn split(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut rest = line;
    let mut argv = Vec::new();
    loop {
        while let [first, tail @ ..] = rest
            && first.is_ascii_whitespace()
        {
            rest = tail;
        }
        let argument;
        (argument, rest) = match rest {
            [] => return Some(argv),
            [b'"', tail @ ..] => parse_quoted(tail, b'"')?,
            [b'\'', tail @ ..] => parse_quoted(tail, b'\'')?,
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace);
                let (argument, tail) = rest.split_at(end.unwrap_or(rest.len()));
                (argument.to_vec(), tail)
            }
        };
        argv.push(argument.into());
    }
}

fn parse_quoted(mut rest: &[u8], quote: u8) -> Option<(Vec<u8>, &[u8])> {
    let mut argument = Vec::new();
    loop {
        let byte;
        (byte, rest) = match rest {
            [] => return None,
            [end, tail @ ..] if *end == quote => {
                let is_end = tail.first().is_none_or(u8::is_ascii_whitespace);
                return is_end.then_some((argument, tail));
            }
            [b'\\', b'\'', tail @ ..] if quote == b'\'' => (b'\'', tail),
            [b'\\', b'x', high, low, tail @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |byte: &u8| char::from(*byte).to_digit(16).unwrap_or(0) as u8;
                (digit(high) << 4 | digit(low), tail)
            }
            [b'\\', escaped, tail @ ..] if quote == b'"' => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                };
                (byte, tail)
            }
            [byte, tail @ ..] => (*byte, tail),
        };
        argument.push(byte);
    }
}

#[cfg(test)]
mod tests {
    use super::split;

    #[test]
    fn an_inline_command_is_split_into_arguments() {
        for (line, expected) in [
            ("", vec![]),
            ("  PING ", vec!["PING"]),
            (r#"SET "a b" 'it\'s'"#, vec!["SET", "a b", "it's"]),
            (r#"SET k "\x41\n\"" "#, vec!["SET", "k", "A\n\""]),
            ("GET a\"b", vec!["GET", "a\"b"]),
        ] {
            assert_eq!(split(line.as_bytes()).unwrap(), expected, "{line}");
        }
        for line in [r#"SET "a"#, r#"SET "a"b"#, "'"] {
            assert!(split(line.as_bytes()).is_none(), "{line}");
        }
    }
}
