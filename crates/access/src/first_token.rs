//! The token that is created together with a cluster's files, before there is an access table.
//!
//! Only the operator gets the token. The nodes get its hash, and add it to the table.

use std::fmt;
use std::str::FromStr;

use quorate_protocol::Revocations;

use crate::grant::Grant;
use crate::role::Role;
use crate::table::{AccessTable, CredentialKind, format_token};
use crate::token_hash::TokenHash;

/// The hash of a cluster's first token. It is not a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FirstToken {
    hash: String,
}

impl FirstToken {
    /// The name of the token's credential.
    pub const NAME: &str = "first";

    /// Creates a token, and returns its text too. `random` must be fresh random bytes.
    #[must_use]
    pub fn generate(random: [u8; 32]) -> (FirstToken, String) {
        let token = format_token(random);
        let hash = TokenHash::new(&token).hex;
        (FirstToken { hash }, token)
    }

    /// Whether the token must be added to `table`: it is neither in it nor revoked.
    #[must_use]
    pub fn is_missing(&self, table: &AccessTable, revoked: &Revocations) -> bool {
        !table.has_entry(&self.hash) && !revoked.tokens().contains(&self.hash)
    }

    /// Returns a table that has only this token, with the roles `write` and `buckets`.
    #[must_use]
    pub fn to_table(&self, now_s: u64) -> AccessTable {
        let grant = Grant {
            roles: [Role::Write, Role::Buckets].into(),
            buckets: Vec::new(),
        };
        let kind = CredentialKind::Token;
        let mut table = AccessTable::default();
        table
            .add(self.hash.clone(), Self::NAME, kind, grant, now_s, None)
            .expect("an empty table accepts a valid name");
        table
    }
}

impl fmt::Display for FirstToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.hash)
    }
}

impl FromStr for FirstToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match blake3::Hash::from_hex(text) {
            Ok(hash) => Ok(FirstToken {
                hash: hash.to_hex().to_string(),
            }),
            Err(_) => Err("expected the 64 hexadecimal digits from `quorate init`".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_S: u64 = 365 * 86_400;

    #[test]
    fn a_revocation_in_the_list_outlives_the_table() {
        let (first, _) = FirstToken::generate([1; 32]);
        let empty = AccessTable::default();
        assert!(first.is_missing(&empty, &Revocations::default()));
        let revoked = first.to_table(0).build_revocation_list(FirstToken::NAME);
        assert!(!first.is_missing(&empty, &revoked));
    }

    #[test]
    fn a_revocation_in_the_table_is_never_purged_or_merged_away() {
        let (first, token) = FirstToken::generate([1; 32]);
        let mut table = first.to_table(0);
        assert!(table.find_token_credential(&token, 0).is_ok());
        assert_eq!(table.revoke(FirstToken::NAME, 1), 1);

        let later = table.add_token("other", Grant::default(), YEAR_S, None, [2; 32]);
        later.unwrap();
        assert!(!first.is_missing(&table, &Revocations::default()));
        table.merge(first.to_table(YEAR_S));
        assert!(table.find_token_credential(&token, YEAR_S).is_err());
    }

    #[test]
    fn the_hash_is_parsed_and_the_token_is_not() {
        let (first, token) = FirstToken::generate([1; 32]);
        assert_eq!(first.to_string().to_uppercase().parse(), Ok(first));
        assert!(token.parse::<FirstToken>().is_err());
    }
}
