//! Without TLS, refuses HTTP requests for other host names.
//!
//! A web page can point its own name at this server's address. The browser then lets the page read the replies.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::HOST;
use axum::http::uri::Authority;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use evershard_config::ServerConfig;

use super::policy::{self, Need};

/// Admits IP addresses, `localhost`, the advertised name and `http_names`.
pub fn for_own_names(router: Router, config: &ServerConfig) -> Router {
    let advertised =
        url::Url::parse(&config.advertise).ok().and_then(|url| url.host_str().map(str::to_owned));
    let names = config.http_names.iter().cloned().chain(advertised).chain(["localhost".to_owned()]);
    router.layer(middleware::from_fn_with_state(Arc::<[String]>::from_iter(names), guard))
}

async fn guard(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    // Browsers always send the header.
    let is_allowed = request.headers().get(HOST).is_none_or(|host| is_own(host.as_bytes(), &names));
    if is_allowed || policy::of_page(request.uri().path()) == Need::Nothing {
        return next.run(request).await;
    }
    let text = "this server has no TLS, and does not answer for this host name: add it to --http-names\n";
    (StatusCode::FORBIDDEN, text).into_response()
}

fn is_own(header: &[u8], names: &[String]) -> bool {
    let Ok(authority) = Authority::try_from(header) else { return false };
    let host = authority.host().trim_matches(['[', ']']);
    host.parse::<IpAddr>().is_ok() || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_listed_names_are_own() {
        let is_own = |host: &str| is_own(host.as_bytes(), &["localhost".to_owned()]);
        assert!(["127.0.0.1:7401", "[::1]:80", "10.0.0.3", "LocalHost:9999"].into_iter().all(is_own));
        assert!(!["news.example:7401", "localhost.example", "127.0.0.1.example", ""].into_iter().any(is_own));
    }
}
