//! The credentials of a cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_protocol::{Rejection, Request, Revocations, format_timestamp_s};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::first_token::FirstToken;
use crate::grant::Grant;
use crate::has_all_roles;
use crate::permissions::{RequiredPermission, Scope, required_permissions};
use crate::role::Role;
use crate::token_hash::TokenHash;

/// The prefix of bearer tokens, which lets secret scanners recognise them in source code.
pub const TOKEN_PREFIX: &str = "quorate-access-1.";

/// The maximum number of credentials. The table is one value, and every node reads it regularly.
const CREDENTIALS_MAX: usize = 10_000;

/// How a client authenticates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CredentialKind {
    /// A bearer token, sent over HTTP.
    Token,
    /// A client certificate, presented over QUIC.
    Certificate,
}

impl CredentialKind {
    /// The kind's user-facing name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            CredentialKind::Token => "token",
            CredentialKind::Certificate => "certificate",
        }
    }
}

/// An access table entry. It does not contain the secret.
///
/// An unknown field may be a restriction from a later release, so decoding rejects it. Any struct
/// that becomes part of an entry must do the same.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credential {
    /// The name that the operator chose.
    pub name: String,
    /// Whether this is a token or a certificate.
    pub kind: CredentialKind,
    /// The granted permissions.
    #[serde(flatten)]
    pub grant: Grant,
    /// The creation time, in seconds since the Unix epoch.
    pub created_s: u64,
    /// The last second of validity. `None` if the credential does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_s: Option<u64>,
    /// The revocation time, if the credential was revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_s: Option<u64>,
    /// The certificate generation (see [`Revocations`]). 0 for a token.
    #[serde(default)]
    pub generation: u64,
}

impl Credential {
    /// Checks that the credential can be used now.
    ///
    /// # Errors
    /// [`AuthError`] if it was revoked or has expired.
    pub fn check_valid(&self, now_s: u64) -> Result<(), AuthError> {
        match (self.revoked_s, self.expires_s) {
            (Some(at), _) => Err(AuthError::Revoked(self.name.clone(), at)),
            (None, Some(at)) if at < now_s => Err(AuthError::Expired(self.name.clone(), at)),
            _ => Ok(()),
        }
    }

    /// Checks that the credential allows a request.
    ///
    /// # Errors
    /// [`Rejection::PermissionDenied`], which names the missing role.
    pub fn check(&self, request: &Request) -> Result<(), Rejection> {
        required_permissions(request)
            .into_iter()
            .try_for_each(|required| self.check_permission(required))
    }

    /// Checks that the credential allows reading a node's metrics.
    ///
    /// # Errors
    /// As [`Credential::check`].
    pub fn check_metrics(&self) -> Result<(), Rejection> {
        self.check_permission(RequiredPermission {
            roles: &[Role::Metrics],
            scope: Scope::Cluster,
        })
    }

    /// Whether the credential has the role `operator`.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.grant.roles.contains(&Role::Operator)
    }

    fn check_permission(&self, required: RequiredPermission<'_>) -> Result<(), Rejection> {
        if self.grant.allows(required) {
            return Ok(());
        }
        let scope = match required.scope {
            Scope::Bucket(bucket) => format!(" for bucket '{bucket}'"),
            Scope::AllBuckets => " for all buckets".to_owned(),
            Scope::Cluster => String::new(),
        };
        let command = match self.kind {
            CredentialKind::Token => "quorate access create",
            CredentialKind::Certificate => "quorate certificates issue",
        };
        Err(Rejection::PermissionDenied(format!(
            "{} '{}' does not have the role '{}'{scope}; create a credential with that role \
             using `{command}`",
            self.kind.name(),
            self.name,
            required.roles[0]
        )))
    }
}

/// The reason why authentication failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthError {
    /// The node has not loaded the current credentials yet. A retry may succeed shortly.
    NotLoaded,
    /// The node was removed from its cluster, so it no longer learns of revocations.
    NodeRemoved,
    /// The credential is not in the access table.
    Unknown,
    /// The named credential was revoked at the given time, which is 0 if unknown.
    Revoked(String, u64),
    /// The named credential expired at the given time.
    Expired(String, u64),
}

impl AuthError {
    /// Whether a newer access table might accept the credential. Revocations are permanent.
    #[must_use]
    pub fn may_be_outdated(&self) -> bool {
        matches!(self, AuthError::Unknown | AuthError::Expired(..))
    }
}

impl fmt::Display for AuthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthError::NotLoaded => {
                f.write_str("credentials not yet loaded on this node; see /readyz")
            }
            AuthError::NodeRemoved => f.write_str("node was removed from the cluster"),
            AuthError::Unknown => f.write_str("unknown credential; see `quorate access list`"),
            AuthError::Revoked(name, 0) => write!(f, "'{name}' was revoked"),
            AuthError::Revoked(name, at) => {
                write!(f, "'{name}' was revoked at {}", format_timestamp_s(*at))
            }
            AuthError::Expired(name, at) => {
                write!(f, "'{name}' expired at {}", format_timestamp_s(*at))
            }
        }
    }
}

/// All credentials of a cluster.
///
/// If two operators change the table at the same time, the cluster keeps both versions as siblings.
/// [`AccessTable::merge`] combines them. A revocation in one of them is never lost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessTable {
    /// The credentials, keyed by token hash or certificate name.
    credentials: BTreeMap<String, Arc<Credential>>,
    /// Entries that this release cannot decode, such as those with a role or a field from a later
    /// release. They grant nothing, but are preserved. No key is in both maps.
    unknown: BTreeMap<String, Json>,
}

/// The stored form of the table.
#[derive(Serialize, Deserialize)]
struct AccessTableRecord {
    credentials: BTreeMap<String, Json>,
}

impl AccessTable {
    /// Decodes a stored table.
    ///
    /// # Errors
    /// An error message if the bytes are not a valid table.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let stored: AccessTableRecord = serde_json::from_slice(bytes)
            .map_err(|error| format!("invalid stored access table: {error}"))?;
        let mut table = AccessTable::default();
        for (key, entry) in stored.credentials {
            match Credential::deserialize(&entry) {
                Ok(credential) => drop(table.credentials.insert(key, Arc::new(credential))),
                Err(_) => drop(table.unknown.insert(key, entry)),
            }
        }
        Ok(table)
    }

    /// Returns the storage encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let known = self
            .credentials
            .iter()
            .map(|(key, credential)| (key.clone(), json!(**credential)));
        let credentials = known.chain(self.unknown.clone()).collect();
        serde_json::to_vec(&AccessTableRecord { credentials })
            .expect("strings and numbers always serialise")
    }

    /// Adds the credentials of another version of the table.
    pub fn merge(&mut self, other: AccessTable) {
        for (key, theirs) in other.credentials {
            let Some(ours) = self.credentials.get_mut(&key) else {
                self.credentials.insert(key, theirs);
                continue;
            };
            if theirs.generation != ours.generation {
                if theirs.generation > ours.generation {
                    *ours = theirs;
                }
                continue;
            }
            let revoked_s = ours.revoked_s.into_iter().chain(theirs.revoked_s).min();
            // If two operators have issued a certificate with this name, keep the newer entry. Ties
            // are broken by content, so that every node chooses the same entry.
            if (theirs.created_s, theirs.to_json()) > (ours.created_s, ours.to_json()) {
                *ours = theirs;
            }
            Arc::make_mut(ours).revoked_s = revoked_s;
        }
        self.merge_unknown(other.unknown);
    }

    /// Merges the entries that this release cannot decode. Such an entry replaces a known version
    /// of the same credential, which may lack a restriction, unless that version has a higher
    /// [`precedence`].
    fn merge_unknown(&mut self, other: BTreeMap<String, Json>) {
        // Break ties by content, so that every node chooses the same entry.
        let rank = |entry: &Json| (precedence(entry), entry.to_string());
        for (key, theirs) in other {
            let ours = self.unknown.get(&key);
            if ours.is_none_or(|ours| rank(&theirs) > rank(ours)) {
                self.unknown.insert(key, theirs);
            }
        }
        self.unknown.retain(|key, entry| {
            let known = self.credentials.get(key);
            known.is_none_or(|known| precedence(entry) >= precedence(&json!(**known)))
        });
        self.credentials
            .retain(|key, _| !self.unknown.contains_key(key));
    }

    /// All credentials, by token hash or certificate name.
    pub(crate) fn entries(&self) -> &BTreeMap<String, Arc<Credential>> {
        &self.credentials
    }

    /// Whether there is an entry for this token hash or certificate name, even an unknown one.
    pub(crate) fn has_entry(&self, key: &str) -> bool {
        self.credentials.contains_key(key) || self.unknown.contains_key(key)
    }

    /// All credentials, sorted by name.
    #[must_use]
    pub fn all(&self) -> Vec<&Credential> {
        let mut all: Vec<&Credential> = self.credentials.values().map(Arc::as_ref).collect();
        all.sort_by_key(|credential| (&credential.name, credential.created_s));
        all
    }

    /// Adds a bearer token, and returns its text. `random` must be fresh random bytes.
    ///
    /// # Errors
    /// An error message if the name is taken or invalid, or if the table is full.
    pub fn add_token(
        &mut self,
        name: &str,
        grant: Grant,
        now_s: u64,
        expires_s: Option<u64>,
        random: [u8; 32],
    ) -> Result<String, String> {
        let token = format_token(random);
        let kind = CredentialKind::Token;
        self.add(
            TokenHash::new(&token).hex,
            name,
            kind,
            grant,
            now_s,
            expires_s,
        )?;
        Ok(token)
    }

    /// Adds a client certificate with this name, or replaces the grant of an existing one. The
    /// entry does not expire, because an offline renewal could not extend it.
    ///
    /// # Errors
    /// As [`AccessTable::add_token`]. To reuse the name of a revoked certificate, call
    /// [`AccessTable::enroll_certificate`].
    pub fn add_certificate(&mut self, name: &str, grant: Grant, now_s: u64) -> Result<(), String> {
        let kind = CredentialKind::Certificate;
        self.add(name.to_owned(), name, kind, grant, now_s, None)
    }

    /// Like [`AccessTable::add_certificate`], for a given generation. This replaces the entry of
    /// any other generation, so the caller must already have revoked those certificates on the
    /// nodes.
    ///
    /// # Errors
    /// As [`AccessTable::add_token`], or if this generation is revoked.
    pub fn enroll_certificate(
        &mut self,
        name: &str,
        generation: u64,
        grant: Grant,
        now_s: u64,
    ) -> Result<(), String> {
        let mut next = self.clone();
        next.credentials
            .retain(|key, old| key != name || old.generation == generation);
        next.add_certificate(name, grant, now_s)?;
        if let Some(added) = next.credentials.get_mut(name) {
            Arc::make_mut(added).generation = generation;
        }
        *self = next;
        Ok(())
    }

    /// Checks the syntax of a credential's name.
    ///
    /// # Errors
    /// An error message if the name is invalid.
    pub fn check_name(name: &str) -> Result<(), String> {
        let has_valid_chars = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        if name.is_empty() || name.len() > 40 || !has_valid_chars {
            return Err(format!(
                "invalid credential name '{name}': expected 1 to 40 letters, digits, '-', '_' \
                 or '.'"
            ));
        }
        Ok(())
    }

    pub(crate) fn add(
        &mut self,
        key: String,
        name: &str,
        kind: CredentialKind,
        grant: Grant,
        created_s: u64,
        expires_s: Option<u64>,
    ) -> Result<(), String> {
        Self::check_name(name)?;
        if has_all_roles(name) {
            return Err(format!("credential name '{name}' is reserved"));
        }
        if expires_s.is_some_and(|at| at > YEAR_9999_S) {
            return Err("expiry time out of range: must not be later than year 9999".to_owned());
        }
        // This release cannot tell whether such an entry is still valid.
        if self.unknown.values().any(|entry| entry["name"] == name) {
            return Err(format!(
                "credential '{name}' was created by a later version; use that version, or choose \
                 another name"
            ));
        }
        self.purge_old_entries(created_s);
        let is_name_taken = self.credentials.values().any(|old| {
            let is_replaced = old.kind == kind && kind == CredentialKind::Certificate;
            old.name == name && !is_replaced && old.check_valid(created_s).is_ok()
        });
        if is_name_taken {
            return Err(format!(
                "credential '{name}' already exists; choose another name or revoke it with \
                 `quorate access revoke {name}`"
            ));
        }
        if self
            .credentials
            .get(&key)
            .is_some_and(|old| old.revoked_s.is_some())
        {
            return Err(format!(
                "cannot reuse name '{name}' of a revoked certificate; choose another name"
            ));
        }
        if self.credentials.len() >= CREDENTIALS_MAX && !self.credentials.contains_key(&key) {
            return Err(format!(
                "too many credentials (limit {CREDENTIALS_MAX}); revoke unused credentials \
                 (purged after 30 days)"
            ));
        }
        let credential = Credential {
            name: name.to_owned(),
            kind,
            grant,
            created_s,
            expires_s,
            revoked_s: None,
            generation: 0,
        };
        self.credentials.insert(key, Arc::new(credential));
        Ok(())
    }

    /// Removes credentials that expired or were revoked long ago, which is safe because nodes also
    /// reject unknown credentials. An entry is retained for [`RETENTION_S`] first, because another
    /// operator may be editing an older version of the table in which a revoked credential is still
    /// valid.
    fn purge_old_entries(&mut self, now_s: u64) {
        self.credentials.retain(|_, old| {
            let ended = match old.kind {
                // Nodes would add the first token again if its entry were missing.
                CredentialKind::Token if old.name == FirstToken::NAME => None,
                CredentialKind::Token => old.revoked_s.or(old.expires_s),
                // Entries of revoked certificates are kept forever. Several certificates may share
                // this name, and an older one may expire last. Reusing the name would make that
                // older certificate valid again.
                CredentialKind::Certificate if old.revoked_s.is_some() => None,
                CredentialKind::Certificate => old.expires_s,
            };
            ended.is_none_or(|at| at.saturating_add(RETENTION_S) >= now_s)
        });
    }

    /// Revokes all valid credentials with this name. Returns how many there were.
    pub fn revoke(&mut self, name: &str, now_s: u64) -> usize {
        self.revoke_kind(name, None, now_s)
    }

    /// Like [`AccessTable::revoke`], but if `kind` is given, revokes only credentials of that kind.
    pub fn revoke_kind(&mut self, name: &str, kind: Option<&CredentialKind>, now_s: u64) -> usize {
        let mut revoked = 0;
        for credential in self.credentials.values_mut() {
            let has_kind = kind.is_none_or(|kind| *kind == credential.kind);
            if has_kind && credential.name == name && credential.check_valid(now_s).is_ok() {
                Arc::make_mut(credential).revoked_s = Some(now_s);
                revoked += 1;
            }
        }
        revoked
    }

    /// Builds a revocation list that covers all credentials with this name.
    #[must_use]
    pub fn build_revocation_list(&self, name: &str) -> Revocations {
        let mut revoked = Revocations::default();
        for (key, credential) in self
            .credentials
            .iter()
            .filter(|(_, credential)| credential.name == name)
        {
            match credential.kind {
                CredentialKind::Token => revoked.revoke_token(key.clone()),
                CredentialKind::Certificate => {
                    revoked.revoke_client(key, credential.generation.saturating_add(1));
                }
            }
        }
        revoked
    }

    /// Marks the credentials in the nodes' revocation list as revoked. These marks are missing
    /// after the table has been overwritten or restored.
    pub fn mark_revoked(&mut self, revoked: &Revocations, now_s: u64) {
        for (key, credential) in &mut self.credentials {
            if revoked.tokens().contains(key) || credential.generation < revoked.client(key) {
                Arc::make_mut(credential).revoked_s.get_or_insert(now_s);
            }
        }
    }

    /// Like [`AccessTable::find_token_credential`], but also checks the node's revocation list.
    ///
    /// # Errors
    /// As [`AccessTable::find_token_credential`].
    pub fn authenticate(
        &self,
        token: &TokenHash,
        revoked: &Revocations,
        now_s: u64,
    ) -> Result<&Arc<Credential>, AuthError> {
        let found = self.find(&token.hex, CredentialKind::Token, now_s)?;
        if revoked.tokens().contains(&token.hex) {
            return Err(AuthError::Revoked(found.name.clone(), 0));
        }
        Ok(found)
    }

    /// Looks up the credential for a bearer token.
    ///
    /// # Errors
    /// [`AuthError`] if there is none, or if it is not valid now.
    pub fn find_token_credential(&self, token: &str, now_s: u64) -> Result<&Credential, AuthError> {
        self.find(&TokenHash::new(token).hex, CredentialKind::Token, now_s)
            .map(Arc::as_ref)
    }

    /// The credential of the client certificate with this name.
    ///
    /// # Errors
    /// As [`AccessTable::find_token_credential`].
    pub fn find_certificate_credential(
        &self,
        name: &str,
        now_s: u64,
    ) -> Result<&Arc<Credential>, AuthError> {
        self.find(name, CredentialKind::Certificate, now_s)
    }

    fn find(
        &self,
        key: &str,
        kind: CredentialKind,
        now_s: u64,
    ) -> Result<&Arc<Credential>, AuthError> {
        let found = self
            .credentials
            .get(key)
            .filter(|found| found.kind == kind)
            .ok_or(AuthError::Unknown)?;
        found.check_valid(now_s).map(|()| found)
    }
}

/// How long an expired or revoked credential is retained in the table, in seconds.
const RETENTION_S: u64 = 30 * 86_400;

/// The last second of the year 9999, which is the latest time that RFC 3339 can express.
const YEAR_9999_S: u64 = 253_402_300_799;

impl Credential {
    fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Orders two stored versions of an entry: the later generation wins, then the revoked one, and
/// then the newer one.
fn precedence(entry: &Json) -> (u64, bool, u64) {
    let generation = entry["generation"].as_u64().unwrap_or(0);
    let is_revoked = !entry["revoked_s"].is_null();
    let created_s = entry["created_s"].as_u64().unwrap_or(0);
    (generation, is_revoked, created_s)
}

/// Returns the text of the token with these random bytes.
pub(crate) fn format_token(random: [u8; 32]) -> String {
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Action, Get, KeyWrite, Options, Write};

    use super::*;
    use crate::OPERATOR;

    fn grant(role: Role) -> Grant {
        Grant {
            roles: [role].into(),
            buckets: Vec::new(),
        }
    }

    fn put(bucket: &str) -> Request {
        write_request(&[bucket])
    }

    /// Builds a request that writes one key in each bucket.
    fn write_request(buckets: &[&str]) -> Request {
        Request::Write(Write {
            keys: buckets
                .iter()
                .map(|bucket| KeyWrite::new(*bucket, "k", Action::put(Default::default())))
                .collect(),
            options: Options::default(),
        })
    }

    #[test]
    fn only_the_hash_of_a_token_is_stored() {
        let mut table = AccessTable::default();
        let token = table
            .add_token("shop", grant(Role::Read), 5, None, [1; 32])
            .unwrap();
        let stored = String::from_utf8(table.encode()).unwrap();
        let secret = token.strip_prefix(TOKEN_PREFIX).unwrap();
        assert!(!stored.contains(secret), "{stored}");
        let table = AccessTable::decode(stored.as_bytes()).unwrap();
        assert_eq!(table.find_token_credential(&token, 5).unwrap().name, "shop");
        for wrong in [
            "",
            "shop",
            &token[1..],
            &format!("{token}A"),
            &TokenHash::new(&token).hex,
        ] {
            assert_eq!(
                table.find_token_credential(wrong, 5),
                Err(AuthError::Unknown)
            );
        }
        assert!(
            table
                .find_certificate_credential(&TokenHash::new(&token).hex, 5)
                .is_err()
        );
    }

    #[test]
    fn credentials_expire_and_can_be_revoked() {
        let mut table = AccessTable::default();
        let mut add = |name: &str, expires_s, random| {
            table.add_token(name, grant(Role::Read), 10, expires_s, [random; 32])
        };
        let a = add("a", Some(20), 1).unwrap();
        let b = add("b", None, 2).unwrap();
        assert!(add("b", None, 3).unwrap_err().contains("already"));
        assert!(table.find_token_credential(&a, 20).is_ok());
        let expired = table.find_token_credential(&a, 21).unwrap_err();
        assert_eq!(expired, AuthError::Expired("a".to_owned(), 20));
        assert_eq!(expired.to_string(), "'a' expired at 1970-01-01T00:00:20Z");
        let other_kind = Some(&CredentialKind::Certificate);
        assert_eq!(table.revoke_kind("b", other_kind, 30), 0);
        assert_eq!((table.revoke("b", 30), table.revoke("b", 30)), (1, 0));
        assert!(matches!(
            table.find_token_credential(&b, 30),
            Err(AuthError::Revoked(..))
        ));
        // The name is free again, but the old token stays revoked.
        let c = table
            .add_token("b", grant(Role::Read), 40, None, [4; 32])
            .unwrap();
        assert!(table.find_token_credential(&c, 40).is_ok());
        assert!(table.find_token_credential(&b, 40).is_err());
    }

    #[test]
    fn certificates_can_get_other_roles_until_they_are_revoked() {
        let mut table = AccessTable::default();
        let add =
            |table: &mut AccessTable, role, now_s| table.add_certificate("ci", grant(role), now_s);
        add(&mut table, Role::Read, 1).unwrap();
        add(&mut table, Role::Write, 2).unwrap();
        let ci = table.find_certificate_credential("ci", 2).unwrap();
        assert!(ci.check(&put("b")).is_ok());
        assert!(
            table
                .add_token("ci", grant(Role::Read), 2, None, [1; 32])
                .is_err()
        );
        assert_eq!(table.revoke("ci", 5), 1);
        let years = 10 * 365 * 86_400;
        table
            .add_token("other", grant(Role::Read), years, None, [2; 32])
            .unwrap();
        let again = add(&mut table, Role::Write, years);
        assert!(again.unwrap_err().contains("cannot reuse name"));
        let revoked = table.clone();
        table
            .enroll_certificate("ci", 1, grant(Role::Read), 6)
            .unwrap();
        table.merge(revoked);
        assert!(table.find_certificate_credential("ci", 6).is_ok());
        for reserved in [OPERATOR, "authority", "", "a b"] {
            assert!(
                table
                    .add_certificate(reserved, grant(Role::Read), 1)
                    .is_err()
            );
        }
        let late = table.add_token("x", grant(Role::Read), 1, Some(u64::MAX), [3; 32]);
        assert!(late.unwrap_err().contains("9999"));
    }

    #[test]
    fn entries_from_a_later_release_are_preserved_but_grant_nothing() {
        let mut table = AccessTable::default();
        let token = table
            .add_token("a", grant(Role::Read), 1, None, [1; 32])
            .unwrap();
        table.add_certificate("b", grant(Role::Read), 1).unwrap();
        let stored = String::from_utf8(table.encode()).unwrap();
        let later = stored.replacen("[\"read\"]", "[\"read\",\"dance\"]", 1);
        assert_ne!(stored, later);
        let table = AccessTable::decode(later.as_bytes()).unwrap();
        assert_eq!(table.all().len(), 1);
        let is_known = table.find_token_credential(&token, 1).is_ok();
        assert_ne!(is_known, table.find_certificate_credential("b", 1).is_ok());
        assert_eq!(
            String::from_utf8(table.encode()).unwrap().len(),
            later.len()
        );
    }

    fn stored_entry(table: &AccessTable, key: &str) -> Json {
        let stored: Json = serde_json::from_slice(&table.encode()).unwrap();
        stored["credentials"][key].clone()
    }

    /// Returns the table after a later release has set a field of one entry.
    fn with_field(table: &AccessTable, key: &str, field: &str, value: Json) -> AccessTable {
        let mut stored: Json = serde_json::from_slice(&table.encode()).unwrap();
        stored["credentials"][key][field] = value;
        AccessTable::decode(stored.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn a_credential_with_unknown_fields_is_denied_and_preserved() {
        let mut original = AccessTable::default();
        let token = original
            .add_token("a", grant(Role::Read), 1, None, [1; 32])
            .unwrap();
        let key = TokenHash::new(&token).hex;
        for (field, value) in [
            ("networks", json!(["10.0.0.0/8"])),
            ("quota", json!({"requests": 5})),
            ("buckets", json!([{"pattern": "cart*", "prefix": "eu/"}])),
            ("roles", json!([{"read": {"prefix": "eu/"}}])),
        ] {
            let mut table = with_field(&original, &key, field, value.clone());
            let entry = stored_entry(&table, &key);
            assert_eq!(entry[field], value);
            let found = table.find_token_credential(&token, 1);
            assert_eq!(found, Err(AuthError::Unknown), "{field}");

            let error = table
                .add_certificate("a", grant(Role::Read), 2)
                .unwrap_err();
            assert!(error.contains("later version"), "{error}");
            table.add_certificate("b", grant(Role::Read), 2).unwrap();
            assert_eq!((table.revoke("a", 3), table.revoke("b", 3)), (0, 1));
            assert_eq!(stored_entry(&table, &key), entry);
        }
    }

    #[test]
    fn merging_keeps_unknown_fields_and_revocations() {
        let mut plain = AccessTable::default();
        plain.add_certificate("ci", grant(Role::Read), 1).unwrap();
        let restricted = with_field(&plain, "ci", "networks", json!(["10.0.0.0/8"]));
        let reissued = with_field(&plain, "ci", "generation", json!(1));
        let newer = with_field(&plain, "ci", "created_s", json!(2));
        let revoked = with_field(&newer, "ci", "revoked_s", json!(2));
        let restricted_and_revoked = with_field(&revoked, "ci", "networks", json!(["10.0.0.0/8"]));
        let ascending = [
            plain,
            restricted,
            newer,
            revoked,
            restricted_and_revoked,
            reissued,
        ];
        for (index, winner) in ascending.iter().enumerate() {
            for loser in &ascending[..index] {
                for (ours, theirs) in [(winner, loser), (loser, winner)] {
                    let mut merged = ours.clone();
                    merged.merge(theirs.clone());
                    assert_eq!(&merged, winner);
                }
            }
        }
    }

    #[test]
    fn concurrent_changes_merge_and_keep_revocations() {
        let mut first = AccessTable::default();
        let a = first
            .add_token("a", grant(Role::Read), 1, None, [1; 32])
            .unwrap();
        let mut second = first.clone();
        first.revoke("a", 2);
        let b = second
            .add_token("b", grant(Role::Read), 3, None, [2; 32])
            .unwrap();
        let mut left = first.clone();
        let mut right = second.clone();
        left.merge(second);
        right.merge(first);
        assert_eq!(left, right);
        assert!(left.find_token_credential(&a, 3).is_err());
        assert!(left.find_token_credential(&b, 3).is_ok());
    }

    #[test]
    fn a_rejection_names_the_missing_role() {
        let mut table = AccessTable::default();
        let limited = Grant {
            buckets: vec!["cart*".parse().unwrap()],
            ..grant(Role::Write)
        };
        let token = table.add_token("shop", limited, 1, None, [1; 32]).unwrap();
        let shop = table.find_token_credential(&token, 1).unwrap();
        assert!(shop.check(&put("carts")).is_ok());
        let get = Get::new("carts", "k", Default::default());
        assert!(shop.check(&Request::Get(get)).is_ok());
        let rejection = shop.check(&put("users")).unwrap_err().to_string();
        assert!(
            rejection.contains("role 'write' for bucket 'users'"),
            "{rejection}"
        );
        let rejection = shop.check(&put("quorate.cluster")).unwrap_err();
        assert!(
            rejection.to_string().contains("role 'operator'"),
            "{rejection}"
        );
        assert!(shop.check(&Request::Status).is_err());
    }

    #[test]
    fn a_write_needs_the_role_for_each_of_its_buckets() {
        let mut table = AccessTable::default();
        let limited = Grant {
            buckets: vec!["cart*".parse().unwrap()],
            ..grant(Role::Write)
        };
        table.add_certificate("shop", limited, 1).unwrap();
        table.add_certificate("all", grant(Role::Write), 1).unwrap();
        let shop = table.find_certificate_credential("shop", 1).unwrap();
        let all = table.find_certificate_credential("all", 1).unwrap();
        assert!(shop.check(&write_request(&["cart", "carts"])).is_ok());
        assert!(all.check(&write_request(&["cart", "users"])).is_ok());
        for buckets in [["carts", "users"], ["users", "carts"]] {
            let rejection = shop
                .check(&write_request(&buckets))
                .unwrap_err()
                .to_string();
            assert!(rejection.contains("for bucket 'users'"), "{rejection}");
        }
        for buckets in [["cart", "quorate.cluster"], ["quorate.cluster", "cart"]] {
            let rejection = all.check(&write_request(&buckets)).unwrap_err().to_string();
            assert!(rejection.contains("role 'operator'"), "{rejection}");
        }
        // The role `operator` alone does not allow writes to other buckets.
        table
            .add_certificate("ops", grant(Role::Operator), 1)
            .unwrap();
        let ops = table.find_certificate_credential("ops", 1).unwrap();
        assert!(ops.check(&write_request(&["quorate.cluster"])).is_ok());
        assert!(
            ops.check(&write_request(&["quorate.cluster", "cart"]))
                .is_err()
        );
    }

    #[test]
    fn an_unlimited_operator_can_list_the_buckets() {
        let can_list = |grant: Grant| {
            let mut table = AccessTable::default();
            table.add_certificate("ops", grant, 1).unwrap();
            let ops = table.find_certificate_credential("ops", 1).unwrap();
            ops.check(&Request::Buckets).is_ok()
        };
        assert!(can_list(grant(Role::Operator)));
        assert!(!can_list(grant(Role::Metrics)));
        assert!(!can_list(Grant {
            buckets: vec!["cart*".parse().unwrap()],
            ..grant(Role::Operator)
        }));
    }
}
