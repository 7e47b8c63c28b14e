//! Glob-style pattern matching, for `KEYS`, `SCAN` and `PSUBSCRIBE`.

use crate::{Budget, Error};

/// The maximum pattern length in bytes. It fits the longest key with every character escaped.
const BYTES_MAX: usize = 2 << 10;

/// A compiled glob pattern. `*` matches any sequence of bytes, `?` any single byte, `[a-c]` a byte
/// in the class and `[^a-c]` a byte outside it. `\` escapes the next byte.
#[derive(Clone, Debug)]
pub struct Pattern(Vec<Token>);

#[derive(Clone, Debug)]
enum Token {
    /// The wildcard `*`, which matches any sequence of bytes.
    Any,
    /// Matches one byte in the set.
    OneOf(ByteSet),
}

/// A bitset of byte values.
#[derive(Clone, Copy, Default, Debug)]
struct ByteSet([u64; 4]);

impl ByteSet {
    fn with_range(mut self, from: u8, to: u8) -> ByteSet {
        for byte in from.min(to)..=from.max(to) {
            self.0[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        self
    }

    fn complement(self) -> ByteSet {
        ByteSet(self.0.map(|bits| !bits))
    }

    fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] & (1 << (byte % 64)) != 0
    }
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// If the pattern is too long, or the budget is exhausted.
    pub fn new(mut rest: &[u8], budget: &mut Budget) -> Result<Pattern, Error> {
        if rest.len() > BYTES_MAX {
            return Err(Error::TooLarge(
                "pattern exceeds the maximum key length".into(),
            ));
        }
        budget.spend_steps(rest.len() * Budget::STEPS_PER_ITEM)?;
        let mut tokens = Vec::new();
        let none = ByteSet::default();
        loop {
            let bytes;
            (bytes, rest) = match rest {
                [] => return Ok(Pattern(tokens)),
                [b'*', tail @ ..] => {
                    tokens.push(Token::Any);
                    rest = tail;
                    continue;
                }
                [b'?', tail @ ..] => (none.complement(), tail),
                [b'[', b'^', tail @ ..] => {
                    let (bytes, tail) = parse_class(tail);
                    (bytes.complement(), tail)
                }
                [b'[', tail @ ..] => parse_class(tail),
                [b'\\', byte, tail @ ..] | [byte, tail @ ..] => {
                    (none.with_range(*byte, *byte), tail)
                }
            };
            tokens.push(Token::OneOf(bytes));
        }
    }

    /// Whether `text` matches. Takes at most pattern length times text length steps, because a
    /// mismatch only backtracks to the last `*`, which then consumes one more byte.
    ///
    /// # Errors
    /// If the budget is exhausted.
    pub fn matches(&self, text: &[u8], budget: &mut Budget) -> Result<bool, Error> {
        let mut tokens = &self.0[..];
        let mut rest = text;
        let mut last_any: Option<(&[Token], &[u8])> = None;
        loop {
            budget.spend_steps(1)?;
            (tokens, rest) = match (tokens, rest, last_any) {
                ([], [], _) | ([Token::Any], ..) => return Ok(true),
                ([Token::Any, after @ ..], ..) => *last_any.insert((after, rest)),
                ([Token::OneOf(bytes), after @ ..], [byte, tail @ ..], _)
                    if bytes.contains(*byte) =>
                {
                    (after, tail)
                }
                (.., Some((after, [_, tail @ ..]))) => *last_any.insert((after, tail)),
                _ => return Ok(false),
            };
        }
    }
}

/// Parses a character class after its opening bracket. Returns the class and the remaining pattern.
fn parse_class(mut rest: &[u8]) -> (ByteSet, &[u8]) {
    let mut bytes = ByteSet::default();
    loop {
        (bytes, rest) = match rest {
            [] => return (bytes, rest),
            [b'\\', byte, tail @ ..] => (bytes.with_range(*byte, *byte), tail),
            [b']', tail @ ..] => return (bytes, tail),
            [from, b'-', to, tail @ ..] if *to != b']' => (bytes.with_range(*from, *to), tail),
            [byte, tail @ ..] => (bytes.with_range(*byte, *byte), tail),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the text matches, and the CPU budget that the match used, in steps.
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
    fn match_cost_is_independent_of_class_size() {
        let text = "a".repeat(1_000);
        let long = format!("*[{}]", "b".repeat(2_040));
        assert_eq!(matches(&long, &text), matches("*[b]", &text));
    }

    #[test]
    fn matching_stops_when_the_budget_is_exhausted() {
        let pattern = format!("*{}b", "a".repeat(2_000));
        let (is_match, _) = matches(&pattern, &"a".repeat(100_000));
        assert_eq!(is_match, Err(Error::OverBudget));
    }
}
