//! Key templates, such as `{tenant}/{id}`, which name the key of each record.

use std::str::FromStr;

use quorate_protocol::{KEY_BYTES_MAX, escape};

/// The maximum number of field names in an error message.
const LISTED_MAX: usize = 10;

/// Text with field names in braces. `{{` and `}}` stand for literal braces.
#[derive(Clone, Debug)]
pub(crate) struct KeyTemplate(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Literal(char),
    Field(String),
}

impl FromStr for KeyTemplate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const UNBALANCED: &str = "unbalanced brace; write {{ or }} for a literal one";
        let mut parts = Vec::new();
        let mut chars = text.chars();
        while let Some(c) = chars.next() {
            let rest = chars.as_str();
            match c {
                '{' | '}' if rest.starts_with(c) => {
                    chars.next();
                    parts.push(Part::Literal(c));
                }
                '{' => {
                    let (name, rest) = rest.split_once('}').ok_or(UNBALANCED)?;
                    parts.push(Part::Field(name.trim().to_owned()));
                    chars = rest.chars();
                }
                '}' => return Err(UNBALANCED),
                c => parts.push(Part::Literal(c)),
            }
        }
        let template = KeyTemplate(parts);
        if template.fields().next().is_none() {
            return Err("expected a field name in braces, such as '{id}' or '{tenant}/{id}'");
        }
        Ok(template)
    }
}

impl KeyTemplate {
    /// Returns the names of the fields that the template uses.
    pub(super) fn fields(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            Part::Field(name) => Some(name.as_str()),
            Part::Literal(_) => None,
        })
    }

    /// Returns the key of a record with these field `names`. `text_at` returns the text of the
    /// field with an index, or `None` if it is not a string or a number.
    pub(super) fn key(
        &self,
        names: &[impl AsRef<str>],
        text_at: impl Fn(usize) -> Option<String>,
    ) -> Result<String, String> {
        let mut key = String::new();
        for part in &self.0 {
            let field = match part {
                Part::Literal(c) => {
                    key.push(*c);
                    continue;
                }
                Part::Field(field) => field,
            };
            let problem = match text_at(find_field(names, field)?) {
                None => "is not a string or a number",
                Some(text) if text.trim().is_empty() => "is empty",
                Some(text) if text.trim() != text => "begins or ends with whitespace",
                Some(text) => {
                    key.push_str(&text);
                    continue;
                }
            };
            return Err(format!("key field '{field}' {problem}"));
        }
        if key.len() > KEY_BYTES_MAX {
            let size = key.len();
            return Err(format!(
                "key too long: {size} bytes (limit {KEY_BYTES_MAX})"
            ));
        }
        Ok(key)
    }
}

/// Returns the index of the `wanted` field. Its letter case matters only if there are several.
pub(super) fn find_field(names: &[impl AsRef<str>], wanted: &str) -> Result<usize, String> {
    if let Some(index) = names.iter().position(|name| name.as_ref() == wanted) {
        return Ok(index);
    }
    let lowercase = wanted.to_lowercase();
    let mut similar = (0..names.len()).filter(|it| names[*it].as_ref().to_lowercase() == lowercase);
    let problem = match (similar.next(), similar.next()) {
        (Some(index), None) => return Ok(index),
        (Some(_), Some(_)) => "is ambiguous",
        (None, _) => "not found",
    };
    let listed: Vec<String> = names
        .iter()
        .take(LISTED_MAX)
        .map(|name| format!("'{:.40}'", escape(name.as_ref())))
        .collect();
    let more = if names.len() > LISTED_MAX {
        ", …"
    } else {
        ""
    };
    Err(format!(
        "key field '{wanted}' {problem} among {}{more}",
        listed.join(", ")
    ))
}
