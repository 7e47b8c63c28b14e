//! Bearer token authentication (RFC 6750), and protection against CSRF and DNS rebinding.
//!
//! Every request passes [`AccessRules::check`] before its body is read. A request with a bearer
//! token has the permissions of the token's credential. A request without one is unrestricted,
//! unless the rules require a token.
//!
//! A gateway that runs without tokens on a developer's machine must also be protected from web
//! pages, because any page can make the browser send requests to `127.0.0.1`:
//!
//! - Cross-site requests carry the page's `Origin`, or are marked by the browser in
//!   `Sec-Fetch-Site`. They are rejected.
//! - With DNS rebinding, an attacker's host name resolves to `127.0.0.1`, so the browser treats the
//!   page and the gateway as the same site. The `Host` header still contains the attacker's name,
//!   so unknown hosts are rejected.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::header::{AUTHORIZATION, CONTENT_RANGE, ETAG, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use quorate_access::AuthError;
use quorate_access::audit::{Actor, Protocol};
use quorate_protocol::Rejection;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use super::problem::{Problem, ProblemKind};
use super::routes::{console, openapi};
use super::tags;
use crate::shared::access::{AccessRules, RequestCredential, RouteScope};
use crate::shared::backend::Backend;
use crate::shared::resource_pool::ClientAddress;

/// The header in which browsers report whether a request comes from the same site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The response headers that cross-origin pages may read.
const EXPOSED_HEADERS: [HeaderName; 7] = [
    CONTENT_RANGE,
    ETAG,
    tags::CONTEXT,
    HeaderName::from_static("quorate-siblings"),
    HeaderName::from_static("quorate-session"),
    HeaderName::from_static("quorate-expires"),
    super::response::fencing::FENCING_TOKEN,
];

impl AccessRules {
    /// Returns the CORS layer that lets pages of the allowed origins read responses.
    pub(crate) fn cors_layer(&self) -> CorsLayer {
        let origins = self.origins.iter().filter_map(|origin| origin.parse().ok());
        CorsLayer::new()
            .allow_origin(AllowOrigin::list(origins))
            .allow_methods([
                Method::GET,
                Method::HEAD,
                Method::PUT,
                Method::POST,
                Method::DELETE,
            ])
            .allow_headers(AllowHeaders::mirror_request())
            .expose_headers(EXPOSED_HEADERS)
    }

    /// Authenticates a request. Returns its credential, or `None` if it needs none.
    pub(crate) async fn check(
        &self,
        backend: &dyn Backend,
        client: Option<ClientAddress>,
        parts: &Parts,
    ) -> Result<Option<RequestCredential>, Problem> {
        let token = self.check_and_extract_token(parts).inspect_err(|problem| {
            if problem.status() == StatusCode::UNAUTHORIZED {
                anonymous_actor(client).authentication_failed(&"missing token");
            } else {
                anonymous_actor(client).authorization_failed("request", &problem.detail());
            }
        })?;
        let Some(token) = token else {
            return Ok(None);
        };
        let credential = RequestCredential::authenticate(backend, token)
            .await
            .inspect_err(|error| anonymous_actor(client).credential_denied(error))?;
        Ok(Some(credential))
    }

    /// Checks a request's route, origin and host. Returns its token, or `None` if it needs none.
    fn check_and_extract_token<'a>(&self, parts: &'a Parts) -> Result<Option<&'a str>, Problem> {
        if is_public_path(parts.uri.path()) {
            return Ok(None);
        }
        let other_listener = match (self.routes, is_admin_path(parts.uri.path())) {
            (RouteScope::Clients, true) => Some("administrators (admin_listen)"),
            (RouteScope::Administrators, false) => Some("clients (http_listen)"),
            _ => None,
        };
        if let Some(listener) = other_listener {
            return Err(Problem::new(
                ProblemKind::PermissionDenied,
                format!("route not available on this listener; use the address for {listener}."),
            ));
        }
        let host = parts
            .uri
            .authority()
            .map(|authority| authority.as_str())
            .or(header_text(&parts.headers, HOST));
        let site = header_text(&parts.headers, SEC_FETCH_SITE);
        match header_text(&parts.headers, ORIGIN) {
            Some(origin) => self.check_origin(origin, host)?,
            // Without `Origin`, rely on `Sec-Fetch-Site` to reject cross-site requests. Browsers
            // omit `Origin` when they load an image or a script.
            None if matches!(site, Some("cross-site" | "same-site")) => {
                return Err(origin_not_allowed("another site"));
            }
            None => {}
        }
        // Other authorization schemes are ignored: they are meant for a proxy in front of the
        // gateway.
        match header_text(&parts.headers, AUTHORIZATION).and_then(bearer_token) {
            Some("") => Err(unauthenticated(
                "invalid Authorization header: empty bearer token.",
            )),
            Some(token) => Ok(Some(token)),
            None if self.requires_token => Err(unauthenticated(
                "authentication required; send 'Authorization: Bearer TOKEN' with a token from \
                 `quorate access create`.",
            )),
            None => self.check_host(host).map(|()| None),
        }
    }

    fn check_origin(&self, origin: &str, host: Option<&str>) -> Result<(), Problem> {
        let is_own = origin
            .split_once("://")
            .is_some_and(|(_, origin_host)| host == Some(origin_host));
        if is_own || self.origins.iter().any(|allowed| allowed == origin) {
            return Ok(());
        }
        Err(origin_not_allowed(origin))
    }

    fn check_host(&self, host: Option<&str>) -> Result<(), Problem> {
        // Accept a request without `Host`. Browsers always send that header, so the request cannot
        // be a DNS rebinding attack.
        let Some(host) = host else {
            return Ok(());
        };
        let name = strip_port(host);
        let is_address = name.parse::<Ipv4Addr>().is_ok()
            || name
                .strip_prefix('[')
                .and_then(|name| name.strip_suffix(']'))
                .is_some_and(|name| name.parse::<Ipv6Addr>().is_ok());
        let is_configured = self
            .hosts
            .iter()
            .any(|known| known.eq_ignore_ascii_case(name));
        if is_address || name.eq_ignore_ascii_case("localhost") || is_configured {
            return Ok(());
        }
        Err(Problem::new(
            ProblemKind::UnknownHost,
            format!(
                "unknown host '{name}'; use an IP address, send a token, or add the host to \
                 http_hosts."
            ),
        ))
    }
}

/// Whether the path is exempt from access checks. Load balancers and supervisors request such paths
/// under any host name.
pub(super) fn is_public_path(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz" | openapi::PATH)
        || console::StaticAsset::for_path(path).is_some()
}

pub(super) fn is_admin_path(path: &str) -> bool {
    let subpath = path.strip_prefix("/v1/cluster");
    path == "/metrics" || subpath.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the audit log identity of an unauthenticated client.
fn anonymous_actor(client: Option<ClientAddress>) -> Actor<'static> {
    Actor {
        credential: None,
        address: client.map(ClientAddress::address),
        protocol: Protocol::Http,
    }
}

fn origin_not_allowed(origin: &str) -> Problem {
    Problem::new(
        ProblemKind::OriginNotAllowed,
        format!("cross-origin request from {origin} not allowed; add the origin to http_origins."),
    )
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or(""))
}

fn strip_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    }
}

fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ').unwrap_or((authorization, ""));
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn unauthenticated(detail: &str) -> Problem {
    Problem::new(ProblemKind::Unauthenticated, detail)
}

impl From<AuthError> for Problem {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::NotLoaded => Rejection::Recovering(error.to_string()).into(),
            AuthError::NodeRemoved => Rejection::NodeRemoved.into(),
            _ => unauthenticated(&format!("authentication failed: {error}.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_hosts_are_accepted() {
        let rules = AccessRules {
            hosts: vec!["db1.example.org".to_owned()],
            ..AccessRules::default()
        };
        for known in [
            "127.0.0.1",
            "127.0.0.1:7401",
            "[::1]:7401",
            "localhost:7401",
            "LOCALHOST",
            "10.0.0.7:80",
            "db1.example.org:7401",
        ] {
            assert!(rules.check_host(Some(known)).is_ok(), "{known}");
        }
        for unknown in [
            "evil.example",
            "evil.example:7401",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "db1.example.org.evil.example",
            "[::1].evil.example",
            "",
        ] {
            let rejected = rules.check_host(Some(unknown)).unwrap_err();
            assert_eq!(rejected.kind(), ProblemKind::UnknownHost, "{unknown}");
        }
    }

    #[test]
    fn only_own_and_allowed_origins_are_accepted() {
        let rules = AccessRules {
            origins: vec!["https://shop.example".to_owned()],
            ..AccessRules::default()
        };
        let host = Some("127.0.0.1:7401");
        assert!(rules.check_origin("http://127.0.0.1:7401", host).is_ok());
        assert!(rules.check_origin("https://shop.example", host).is_ok());
        for foreign in [
            "null",
            "",
            "http://127.0.0.1:8080",
            "http://shop.example",
            "https://shop.example.evil",
        ] {
            let rejected = rules.check_origin(foreign, host).unwrap_err();
            assert_eq!(rejected.kind(), ProblemKind::OriginNotAllowed, "{foreign}");
        }
    }

    #[test]
    fn only_the_bearer_scheme_yields_a_token() {
        assert_eq!(bearer_token("Bearer abc"), Some("abc"));
        assert_eq!(bearer_token("bearer  abc "), Some("abc"));
        assert_eq!(bearer_token("Bearer"), Some(""));
        for wrong in ["", "abc", "Basic abc"] {
            assert_eq!(bearer_token(wrong), None, "{wrong}");
        }
    }
}
