//! Splits an inline command into arguments, as `redis-cli` does.

use bytes::Bytes;

/// The arguments of a line. They are separated by spaces. An argument in double quotes may have
/// escapes such as `\n` and `\x0a`, and in single quotes only `\'`. `None` if a quote does not end,
/// or if no space follows it.
pub(super) fn split(line: &[u8]) -> Option<Vec<Bytes>> {
    let (mut rest, mut argv) = (line, Vec::new());
    loop {
        while let [first, others @ ..] = rest
            && first.is_ascii_whitespace()
        {
            rest = others;
        }
        let argument;
        (argument, rest) = match rest {
            [] => return Some(argv),
            [b'"', others @ ..] => quoted(others, b'"')?,
            [b'\'', others @ ..] => quoted(others, b'\'')?,
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace);
                let (argument, others) = rest.split_at(end.unwrap_or(rest.len()));
                (argument.to_vec(), others)
            }
        };
        argv.push(argument.into());
    }
}

fn quoted(mut rest: &[u8], quote: u8) -> Option<(Vec<u8>, &[u8])> {
    let mut argument = Vec::new();
    loop {
        let byte;
        (byte, rest) = match rest {
            [] => return None,
            [end, others @ ..] if *end == quote => {
                let is_end = others.first().is_none_or(u8::is_ascii_whitespace);
                return is_end.then_some((argument, others));
            }
            [b'\\', b'\'', others @ ..] if quote == b'\'' => (b'\'', others),
            [b'\\', b'x', high, low, others @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |byte: &u8| char::from(*byte).to_digit(16).unwrap_or(0) as u8;
                (digit(high) << 4 | digit(low), others)
            }
            [b'\\', escaped, others @ ..] if quote == b'"' => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                };
                (byte, others)
            }
            [byte, others @ ..] => (*byte, others),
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
