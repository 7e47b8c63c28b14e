//! `SSCAN`, `HSCAN` and `ZSCAN`. Values are small, so a scan always completes in one reply.

use bytes::Bytes;

use crate::{Arguments, Budget, Error, Pattern, Reply};

/// Builds the scan reply for these elements, fields or members. `options` are the arguments after
/// the cursor. `reply_of` converts an entry's value or score, if the type has one.
pub(super) fn scan<'a, V>(
    mut options: Arguments<'_>,
    parts: impl ExactSizeIterator<Item = (&'a Bytes, V)>,
    mut reply_of: Option<impl Fn(V) -> Reply>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let mut pattern = None;
    // As in Redis, options are not validated for a missing key.
    while parts.len() > 0
        && let Some(option) = options.option()
    {
        match (&option[..], options.name()) {
            ("match", _) => pattern = Some(Pattern::new(options.bytes()?, budget)?),
            ("count", _) => _ = options.count()?,
            ("novalues", "hscan") | ("noscores", "zscan") => reply_of = None,
            ("novalues", _) => {
                return Err(Error::invalid("NOVALUES option can only be used in HSCAN"));
            }
            ("noscores", _) => {
                return Err(Error::invalid("NOSCORES option can only be used in ZSCAN"));
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    budget.spend_steps(parts.len() * Budget::STEPS_PER_ITEM)?;
    let mut found = Vec::new();
    for (name, value) in parts {
        if let Some(pattern) = &pattern
            && !pattern.matches(name, budget)?
        {
            continue;
        }
        found.push(Reply::part(Some(name), budget)?);
        if let Some(reply_of) = &reply_of {
            found.push(reply_of(value).charged_to(budget)?);
        }
    }
    Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(found)]))
}
