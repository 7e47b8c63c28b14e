//! Glob-style pattern matching, for `KEYS`, `SCAN` and `PSUBSCRIBE`.

use crate::{Budget, Error};

/// The longest pattern, in bytes. No key is longer, even if it has only special characters.
const BYTES_MAX: usize = 2 << 10;

/// A pattern. `*` stands for any bytes, `?` for one byte, `[a-c]` and `[^a-c]` for one byte that is
/// or is not in the list, and `\` takes the next byte as it is.
#[derive(Clone, Debug)]
pub struct Pattern(Vec<Token>);

#[derive(Clone, Debug)]
enum Token {
    /// `*`.
    Any,
    /// One byte out of these.
    OneOf(ByteSet),
}

/// A bit for each byte.
#[derive(Clone, Copy, Default, Debug)]
struct ByteSet([u64; 4]);

impl ByteSet {
    fn with(mut self, from: u8, to: u8) -> ByteSet {
        for byte in from.min(to)..=from.max(to) {
            self.0[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        self
    }

    fn others(self) -> ByteSet {
        ByteSet(self.0.map(|bits| !bits))
    }

    fn has(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] & (1 << (byte % 64)) != 0
    }
}

impl Pattern {
    /// Reads a pattern.
    ///
    /// # Errors
    /// If it is longer than any key, or if the budget is used up.
    pub fn new(mut rest: &[u8], budget: &mut Budget) -> Result<Pattern, Error> {
        if rest.len() > BYTES_MAX {
            return Err(Error::TooLarge(
                "pattern exceeds the maximum key length".into(),
            ));
        }
        budget.spend_steps(rest.len() * Budget::STEPS_PER_ITEM)?;
        let (mut tokens, none) = (Vec::new(), ByteSet::default());
        loop {
            let bytes;
            (bytes, rest) = match rest {
                [] => return Ok(Pattern(tokens)),
                [b'*', others @ ..] => {
                    tokens.push(Token::Any);
                    rest = others;
                    continue;
                }
                [b'?', others @ ..] => (none.others(), others),
                [b'[', b'^', others @ ..] => {
                    let (bytes, others) = list(others);
                    (bytes.others(), others)
                }
                [b'[', others @ ..] => list(others),
                [b'\\', byte, others @ ..] | [byte, others @ ..] => {
                    (none.with(*byte, *byte), others)
                }
            };
            tokens.push(Token::OneOf(bytes));
        }
    }

    /// Whether a text matches. This takes at most as many steps as the product of both lengths:
    /// after a mismatch, only the last `*` is tried again with one byte more.
    ///
    /// # Errors
    /// If the budget is used up.
    pub fn matches(&self, text: &[u8], budget: &mut Budget) -> Result<bool, Error> {
        let (mut tokens, mut rest) = (&self.0[..], text);
        let mut last_any: Option<(&[Token], &[u8])> = None;
        loop {
            budget.spend_steps(1)?;
            (tokens, rest) = match (tokens, rest, last_any) {
                ([], [], _) | ([Token::Any], ..) => return Ok(true),
                ([Token::Any, after @ ..], ..) => *last_any.insert((after, rest)),
                ([Token::OneOf(bytes), after @ ..], [byte, others @ ..], _) if bytes.has(*byte) => {
                    (after, others)
                }
                (.., Some((after, [_, others @ ..]))) => *last_any.insert((after, others)),
                _ => return Ok(false),
            };
        }
    }
}

/// The bytes of a list in brackets, and what follows it.
fn list(mut rest: &[u8]) -> (ByteSet, &[u8]) {
    let mut bytes = ByteSet::default();
    loop {
        (bytes, rest) = match rest {
            [] => return (bytes, rest),
            [b'\\', byte, others @ ..] => (bytes.with(*byte, *byte), others),
            [b']', others @ ..] => return (bytes, others),
            [from, b'-', to, others @ ..] if *to != b']' => (bytes.with(*from, *to), others),
            [byte, others @ ..] => (bytes.with(*byte, *byte), others),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the text matches, and how many steps that took.
    fn matches(pattern: &str, text: &str) -> (Result<bool, Error>, usize) {
        let pattern = Pattern::new(pattern.as_bytes(), &mut Budget::new(0)).unwrap();
        let mut budget = Budget::new(0);
        let is_match = pattern.matches(text.as_bytes(), &mut budget);
        (is_match, Budget::new(0).steps() - budget.steps())
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, is_match) in [
            ("*", "", true),
            ("h?llo", "hello", true),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("[\\]]", "]", true),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("session:*:x", "session:1:2:x", true),
            ("session:*:x", "session:1:2:y", false),
            ("a*b*c", "axxbyybzzc", true),
            ("[a", "a", true),
            ("a", "ab", false),
            ("ab", "a", false),
        ] {
            assert_eq!(matches(pattern, text).0, Ok(is_match), "{pattern} {text}");
        }
    }

    #[test]
    fn a_long_list_costs_as_much_as_a_short_one() {
        let text = "a".repeat(1_000);
        let long = format!("*[{}]", "b".repeat(2_040));
        assert_eq!(matches(&long, &text), matches("*[b]", &text));
    }

    #[test]
    fn a_search_ends_with_its_budget() {
        let pattern = format!("*{}b", "a".repeat(2_000));
        let (is_match, _) = matches(&pattern, &"a".repeat(100_000));
        assert_eq!(is_match, Err(Error::OverBudget));
    }
}
