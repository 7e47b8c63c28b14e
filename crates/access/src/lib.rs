//! Role-based access control (RBAC, Ferraiolo and Kuhn, 1992) for client requests.
//!
//! A client has a *credential*: a bearer token for HTTP, or a client certificate for QUIC. A
//! credential has [roles](Role), and may be limited to some buckets. All credentials of a cluster
//! are in one [`AccessTable`]. The cluster stores this table under a key of its system bucket
//! ([`ACCESS_KEY`]), so it is replicated like any other value.
//!
//! This crate has no I/O, except for the [audit log](audit). `server` reads the table every few
//! seconds and checks each request. `cli` changes the table.
//!
//! ```
//! use quorate_access::{AccessTable, Grant, Role};
//! use quorate_protocol::Request;
//!
//! let mut table = AccessTable::default();
//! let grant = Grant {
//!     roles: [Role::Write].into(),
//!     buckets: vec!["cart*".parse().unwrap()],
//! };
//! let token = table.add_token("shop", grant, 0, None, [7; 32]).unwrap();
//!
//! let shop = table.find_token_credential(&token, 0).unwrap();
//! assert!(shop.check(&Request::Describe).is_ok());
//! assert!(shop.check(&Request::Status).is_err());
//! ```
//!
//! # Reasons
//!
//! - The table is one document, so that a node needs one small read for all credentials. Concurrent
//!   changes become siblings, which merge: the result has the credentials of both, and a revocation
//!   wins.
//! - It is read only from primaries. A fallback without a hint would report that there is no table,
//!   and the node would reject everyone.
//! - Tokens have 256 random bits, so a fast hash (BLAKE3) protects them as well as a slow one.
//! - Roles are not written into certificates, because each change would need a new certificate.
//! - The operator's certificate (`cli`) has all roles without an entry, because it must work while
//!   the table is unreadable. So has the holder of the CA's key (`authority`), who can create any
//!   certificate anyway.

pub mod audit;
mod first_token;
mod grant;
mod permissions;
mod principals;
mod role;
mod table;
mod throttled_clients;
mod token_hash;

pub use first_token::FirstToken;
pub use grant::{BucketPattern, Grant};
pub use role::Role;
pub use table::{AccessTable, AuthError, Credential, CredentialKind, TOKEN_PREFIX};
pub use throttled_clients::ThrottledClients;
pub use token_hash::TokenHash;

/// The key under which the access table is stored in the system bucket
/// ([`CLUSTER_BUCKET`](quorate_protocol::CLUSTER_BUCKET)).
pub const ACCESS_KEY: &str = "access";

/// The name in the client certificate that `quorate init` creates.
pub const OPERATOR: &str = "cli";

/// Whether the named client certificate has all roles without an access table entry, so that
/// operators keep their access even if the table is lost.
///
/// This applies to the [`OPERATOR`] certificate and to that of the CA key holder (`authority`).
#[must_use]
pub fn has_all_roles(certificate: &str) -> bool {
    matches!(certificate, OPERATOR | quorate_protocol::CA_CLIENT_NAME)
}
