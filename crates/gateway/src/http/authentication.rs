//! Bearer token authentication (RFC 6750), and protection against CSRF and DNS rebinding.
//!
//! Every request passes [`AccessRules::check`] before its body is read. A request with a bearer
//! token may do what the token's credential allows. A request without one may do everything, unless
//! the rules require a token.
//!
//! A gateway without tokens on a developer's machine must also be safe from web pages, because
//! every page that a browser shows can send requests to `127.0.0.1`:
//!
//! - A page can send a request. But the browser adds the page's `Origin`, or says in
//!   `Sec-Fetch-Site` that the page belongs to another site. Such requests are rejected.
//! - By DNS rebinding, an attacker's host name can resolve to `127.0.0.1`. The browser then takes
//!   page and gateway for the same site. But the `Host` header still has the attacker's name, so
//!   unknown names are rejected.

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

/// Browsers say in this header whether the page belongs to the same site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The headers of responses that pages of other origins may read.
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
    /// Lets browsers show the responses to pages of the allowed origins.
    pub(crate) fn cors(&self) -> CorsLayer {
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

    /// Checks who sent a request. Returns its credential, or `None` if it needs none.
    pub(crate) async fn check(
        &self,
        backend: &dyn Backend,
        parts: &Parts,
    ) -> Result<Option<RequestCredential>, Problem> {
        let token = self.token_of(parts).inspect_err(|problem| {
            if problem.status() == StatusCode::UNAUTHORIZED {
                anonymous(parts).authentication_failed(&"missing token");
            } else {
                anonymous(parts).authorization_failed("request", &problem.detail());
            }
        })?;
        let Some(token) = token else {
            return Ok(None);
        };
        let sender = RequestCredential::of(backend, token).await;
        let sender = sender.inspect_err(|denied| anonymous(parts).credential_denied(denied))?;
        Ok(Some(sender))
    }

    /// Checks a request's route, origin and host. Returns its token, or `None` if it needs none.
    fn token_of<'a>(&self, parts: &'a Parts) -> Result<Option<&'a str>, Problem> {
        if is_public(parts.uri.path()) {
            return Ok(None);
        }
        let elsewhere = match (self.routes, is_admin(parts.uri.path())) {
            (RouteScope::Clients, true) => Some("administrators (admin_listen)"),
            (RouteScope::Administrators, false) => Some("clients (http_listen)"),
            _ => None,
        };
        if let Some(whose) = elsewhere {
            return Err(Problem::new(
                ProblemKind::PermissionDenied,
                format!("route not available on this listener; use the address for {whose}."),
            ));
        }
        let host = parts.uri.authority().map(|authority| authority.as_str());
        let host = host.or(text(&parts.headers, HOST));
        let site = text(&parts.headers, SEC_FETCH_SITE);
        match text(&parts.headers, ORIGIN) {
            Some(origin) => self.check_origin(origin, host)?,
            // Browsers send no origin with a request for an image or a script.
            None if matches!(site, Some("cross-site" | "same-site")) => {
                return Err(foreign("another site"));
            }
            None => {}
        }
        // Other schemes are for a proxy in front of the gateway.
        match text(&parts.headers, AUTHORIZATION).and_then(bearer_token) {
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
            .is_some_and(|(_, from)| host == Some(from));
        if is_own || self.origins.iter().any(|allowed| allowed == origin) {
            return Ok(());
        }
        Err(foreign(origin))
    }

    fn check_host(&self, host: Option<&str>) -> Result<(), Problem> {
        // Browsers always send it, so a request without it is no DNS rebinding.
        let Some(host) = host else {
            return Ok(());
        };
        let name = name_of(host);
        let is_address = name.parse::<Ipv4Addr>().is_ok()
            || name
                .strip_prefix('[')
                .and_then(|name| name.strip_suffix(']'))
                .is_some_and(|name| name.parse::<Ipv6Addr>().is_ok());
        let is_known = |known: &String| known.eq_ignore_ascii_case(name);
        if is_address || name.eq_ignore_ascii_case("localhost") || self.hosts.iter().any(is_known) {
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

/// Whether anybody may request this path. Load balancers and supervisors do, under any host name.
pub(super) fn is_public(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz" | openapi::PATH)
        || console::StaticAsset::at(path).is_some()
}

pub(super) fn is_admin(path: &str) -> bool {
    let below = path.strip_prefix("/v1/cluster");
    path == "/metrics" || below.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The sender of a request before authentication, for the audit log.
fn anonymous(parts: &Parts) -> Actor<'static> {
    Actor {
        credential: None,
        address: parts.extensions.get().copied().map(ClientAddress::address),
        protocol: Protocol::Http,
    }
}

fn foreign(origin: &str) -> Problem {
    Problem::new(
        ProblemKind::OriginNotAllowed,
        format!("cross-origin request from {origin} not allowed; add the origin to http_origins."),
    )
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or(""))
}

/// The host without its port.
fn name_of(host: &str) -> &str {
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
    fn from(denied: AuthError) -> Self {
        match denied {
            AuthError::NotLoaded => Rejection::Recovering(denied.to_string()).into(),
            _ => unauthenticated(&format!("authentication failed: {denied}.")),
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
    fn tokens_follow_the_scheme_bearer() {
        assert_eq!(bearer_token("Bearer abc"), Some("abc"));
        assert_eq!(bearer_token("bearer  abc "), Some("abc"));
        assert_eq!(bearer_token("Bearer"), Some(""));
        for wrong in ["", "abc", "Basic abc"] {
            assert_eq!(bearer_token(wrong), None, "{wrong}");
        }
    }
}
