//! Escaping and quoting of users' text, in messages and in suggested commands.
//!
//! Keys and names may contain control characters that could clear a terminal or forge a line, and
//! characters that a shell would execute.

use std::borrow::Cow;

/// Whether a character can control a terminal, end a line, or change the order of the characters
/// around it.
#[must_use]
pub fn is_unsafe_char(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes unsafe characters and line breaks, as in JSON: `\n`, `\u001b`. A JSON document stays
/// valid and keeps its meaning.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_except(text, &[])
}

/// Escapes unsafe characters, but keeps line breaks and tabs.
#[must_use]
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\n', '\t'])
}

fn escape_except<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |c: char| is_unsafe_char(c) && !kept.contains(&c);
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            c if !is_escaped(c) => escaped.push(c),
            '\n' => escaped.push_str("\\n"),
            // All unsafe characters fit in four hex digits.
            c => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    escaped.into()
}

/// Returns text as one shell word on one line, for commands that the user may copy and paste. It
/// is quoted unless no shell gives any of its characters a meaning.
#[must_use]
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into();
    }
    if !text.contains(is_unsafe_char) {
        return format!("'{}'", text.replace('\'', r"'\''")).into();
    }
    let mut word = "$'".to_owned();
    for c in text.chars() {
        match c {
            '\'' | '\\' => word.extend(['\\', c]),
            c if is_unsafe_char(c) => {
                for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                    word.push_str(&format!("\\{byte:03o}"));
                }
            }
            c => word.push(c),
        }
    }
    (word + "'").into()
}

/// Returns the [shell words](shell_word) of several arguments, separated by spaces.
#[must_use]
pub fn shell_words(arguments: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let words: Vec<String> = arguments
        .into_iter()
        .map(|argument| shell_word(argument.as_ref()).into_owned())
        .collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn shell_words_round_trip_through_bash() {
        let mut texts: Vec<String> = (1..128)
            .map(|c| format!("{0}a{0}", char::from(c)))
            .collect();
        let examples = ["", "it's $HOME", "t$(echo x)", "a\n'\\\x1b[2J\u{202e}ü1"];
        texts.extend(examples.map(str::to_owned));
        let words = shell_words(&texts);
        assert!(!words.contains(is_unsafe_char), "{words}");
        let script = format!("printf '%s\\0' {words}");
        let printed = Command::new("bash").args(["-c", &script]).output().unwrap();
        let printed = String::from_utf8(printed.stdout).unwrap();
        assert_eq!(printed.split_terminator('\0').collect::<Vec<_>>(), texts);
    }
}
