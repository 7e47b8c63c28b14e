//! Delegation: forwards a credential in the request header. A proxy hop can only add restrictions.

use quorate_protocol::{BUCKET_BYTES_MAX, Header, Principal, RESERVED_PREFIX, Rejection, Request};

use crate::role::Role;
use crate::table::Credential;

/// The maximum name length of a principal asserted by a gateway. The name appears in logs and
/// status output.
const NAME_BYTES_MAX: usize = 255;
/// The maximum number of bucket patterns of a principal asserted by a gateway.
const PATTERNS_MAX: usize = 4096;

impl Credential {
    /// Whether the credential can act as a gateway on behalf of tokens, which requires read access
    /// to the access table.
    #[must_use]
    pub fn may_delegate(&self) -> bool {
        self.has_role(Role::Metrics)
    }

    /// Whether nodes exempt the credential from rate limits: it is an operator, or a gateway that
    /// rate-limits each token itself. A bucket-scoped credential may belong to a tenant, and is
    /// never exempt.
    #[must_use]
    pub fn is_exempt_from_rates(&self) -> bool {
        let is_gateway = self.may_delegate() && self.has_role(Role::Read);
        !self.grant.is_limited() && (self.is_operator() || is_gateway)
    }

    fn has_role(&self, role: Role) -> bool {
        self.grant.roles.iter().any(|own| own.includes(role))
    }

    /// Checks that the credential allows a request, and appends it to [`Header::principals`].
    ///
    /// Unless the credential [may delegate](Credential::may_delegate), this discards the principals
    /// and `is_admin` flag sent by the client. The flag is also cleared if the request accesses
    /// only ordinary buckets.
    ///
    /// # Errors
    /// As [`Credential::check`], and [`Rejection::Malformed`] for an invalid principal.
    pub fn authorize(&self, header: &mut Header, request: &Request) -> Result<(), Rejection> {
        self.check(request)?;
        if header.is_admin && request.buckets().next().is_some() {
            header.is_admin = request.buckets().any(|b| b.starts_with(RESERVED_PREFIX));
        }
        if !self.may_delegate() {
            header.is_admin = false;
            header.principals = Vec::new();
        }
        if header.principals.len() > 1 || !header.principals.iter().all(is_valid) {
            return Err(Rejection::Malformed(format!(
                "invalid principal: expected one credential with a printable name and at most \
                 {PATTERNS_MAX} bucket patterns"
            )));
        }
        // Do not attach the principal to gets and lists. The node needs it only for bucket and
        // notification quotas, which do not apply to those requests. A standalone gateway adds the
        // name itself, for `quorate top`.
        if !matches!(request, Request::Get(_) | Request::List(_)) {
            header.principals.push(self.principal());
        }
        Ok(())
    }

    fn principal(&self) -> Principal {
        let mut buckets = Vec::new();
        if self.grant.is_limited() {
            buckets.extend(self.grant.buckets.iter().cloned().map(String::from));
        }
        Principal {
            name: self.name.clone(),
            buckets,
            is_operator: self.is_operator(),
        }
    }
}

fn is_valid(Principal { name, buckets, .. }: &Principal) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic())
        && buckets.len() <= PATTERNS_MAX
        && buckets
            .iter()
            .all(|pattern| pattern.len() <= BUCKET_BYTES_MAX + 1)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Get, Options};

    use super::*;
    use crate::grant::Grant;
    use crate::table::AccessTable;

    /// Returns the header after the credential `hop` has sent a request on behalf of `claimed`.
    fn authorize_as_proxy(role: Role, pattern: &str, claimed: &str) -> Result<Header, Rejection> {
        let grant = Grant {
            roles: [role].into(),
            buckets: vec![pattern.parse().unwrap()],
        };
        let mut table = AccessTable::default();
        let token = table.add_token("hop", grant, 1, None, [1; 32]).unwrap();
        let mut header = Header {
            is_admin: true,
            principals: vec![Principal {
                name: claimed.to_owned(),
                buckets: vec!["cart*".to_owned()],
                is_operator: true,
            }],
            ..Header::default()
        };
        let hop = table.find_token_credential(&token, 1).unwrap();
        hop.authorize(&mut header, &Request::Describe)?;
        Ok(header)
    }

    #[test]
    fn metrics_role_does_not_exempt_a_tenant_from_limits() {
        for (pattern, is_exempt) in [("*", true), ("c*", false)] {
            let grant = Grant {
                roles: [Role::Metrics, Role::Write].into(),
                buckets: vec![pattern.parse().unwrap()],
            };
            let mut table = AccessTable::default();
            table.add_certificate("hop", grant, 1).unwrap();
            let hop = table.find_certificate_credential("hop", 1).unwrap();
            assert_eq!(hop.is_exempt_from_rates(), is_exempt);
            let mut header = Header {
                is_admin: true,
                ..Header::default()
            };
            let get = Request::Get(Get::new("carts", "k", Options::default()));
            hop.authorize(&mut header, &get).unwrap();
            assert!(!header.is_admin);
        }
    }

    #[test]
    fn the_claims_of_an_ordinary_client_are_discarded() {
        let header = authorize_as_proxy(Role::Write, "*", "shop").unwrap();
        let own = Principal {
            name: "hop".to_owned(),
            ..Principal::default()
        };
        assert!(!header.is_admin);
        assert_eq!(header.principals, [own]);
    }

    #[test]
    fn gateway_is_quota_owner_only_if_bucket_scoped() {
        for (pattern, payer) in [("*", "shop"), ("c*", "hop")] {
            let header = authorize_as_proxy(Role::Metrics, pattern, "shop").unwrap();
            assert_eq!(header.principals.len(), 2);
            assert_eq!(header.end_user("hop"), Some("shop"));
            assert_eq!(Principal::quota_owner(&header.principals), Some(payer));
        }
        for invalid in ["", "a\nb", &"x".repeat(NAME_BYTES_MAX + 1)] {
            assert!(authorize_as_proxy(Role::Metrics, "*", invalid).is_err());
        }
    }
}
