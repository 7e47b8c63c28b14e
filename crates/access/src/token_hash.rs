//! The hash under which a bearer token is stored and looked up.

/// The BLAKE3 hash of a bearer token. A token has 256 random bits, so no one can guess it from its
/// hash, and a fast hash function is sufficient.
///
/// A frontend hashes a client's token once, and looks up the hash for every request to the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenHash {
    /// The key in the access table and the revocation list, in lower case.
    pub(crate) hex: String,
}

impl TokenHash {
    /// Hashes a token.
    #[must_use]
    pub fn new(token: &str) -> TokenHash {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        // `Hash::to_hex` takes longer than the hash itself.
        let digits = blake3::hash(token.as_bytes()).as_bytes().map(|byte| {
            [
                DIGITS[usize::from(byte >> 4)],
                DIGITS[usize::from(byte & 15)],
            ]
        });
        let hex = String::from_utf8(digits.as_flattened().to_vec()).expect("digits are ASCII");
        TokenHash { hex }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_blake3_in_lower_case_hexadecimal() {
        for token in ["", "quorate-access-1.abc"] {
            let expected = blake3::hash(token.as_bytes()).to_string();
            assert_eq!(TokenHash::new(token).hex, expected);
        }
    }
}
