//! Checks the settings for addresses and TLS, and resolves host names.

use std::net::{SocketAddr, ToSocketAddrs};

use figment::Figment;
use figment::providers::Serialized;

use super::{ConfigError, ServerConfig};

/// Replaces host names in `listen` and `http` by addresses. A name in `listen` is also the default for `advertise`.
pub(super) fn resolve_names(mut sources: Figment) -> Result<Figment, ConfigError> {
    let text = |sources: &Figment, key| sources.extract_inner::<String>(key).unwrap_or_default();
    for name in ["listen", "http"] {
        let given = text(&sources, name);
        if given.is_empty() || given.parse::<SocketAddr>().is_ok() {
            continue;
        }
        let found = given.to_socket_addrs().map_err(|error| ConfigError::Field {
            name,
            problem: format!("cannot resolve {given:?} as HOST:PORT: {error}"),
        })?;
        let Some(address) = found.min_by_key(SocketAddr::is_ipv6) else { continue };
        if name == "listen" && text(&sources, "advertise").is_empty() {
            let scheme = if text(&sources, "tls_cert").is_empty() { "http" } else { "https" };
            sources = sources.merge(Serialized::default("advertise", format!("{scheme}://{given}")));
        }
        sources = sources.merge(Serialized::default(name, address));
    }
    Ok(sources)
}

/// Also fills in `advertise`.
pub(super) fn validate(config: &mut ServerConfig) -> Result<(), ConfigError> {
    let field = |name: &'static str, problem: String| Err(ConfigError::Field { name, problem });
    // Clients read `EVERSHARD_TLS_CA` too, so `tls_ca` alone does not ask for TLS.
    let files =
        [("tls_cert", &config.tls_cert), ("tls_key", &config.tls_key), ("access_file", &config.access_file)];
    if files.iter().any(|(_, path)| !path.as_os_str().is_empty()) {
        let mut all = files.into_iter().chain([("tls_ca", &config.tls_ca)]);
        if let Some((name, _)) = all.find(|(_, path)| path.as_os_str().is_empty()) {
            return field(name, "TLS needs tls_cert, tls_key, tls_ca and access_file".into());
        }
    }
    if !config.has_tls() && !config.insecure {
        for (name, address) in [("listen", config.listen), ("http", config.http)] {
            if !address.ip().is_loopback() {
                let problem =
                    "is not loopback, and there is no TLS: set --tls-cert, or add --insecure to allow it";
                return field(name, format!("{address} {problem}"));
            }
        }
    }
    let schemes: &[&str] = match (config.has_tls(), config.allow_plaintext) {
        (false, _) => &["http://"],
        (true, false) => &["https://"],
        (true, true) => &["https://", "http://"],
    };
    let scheme = schemes[0];
    if config.advertise.is_empty() {
        if config.listen.ip().is_unspecified() {
            // Other hosts cannot connect to a wildcard address.
            return field(
                "advertise",
                format!("must be given with listen = {}: {scheme}host:port", config.listen),
            );
        }
        config.advertise = format!("{scheme}{}", config.listen);
    }
    let peers = config.peers.iter().map(|peer| ("peers", peer));
    for (name, address) in std::iter::once(("advertise", &config.advertise)).chain(peers) {
        if !schemes.iter().any(|scheme| address.strip_prefix(scheme).is_some_and(|rest| !rest.is_empty())) {
            let tls = if config.has_tls() { "on" } else { "off" };
            return field(name, format!("{address:?} is not of the form {scheme}host:port (TLS is {tls})"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secured() -> ServerConfig {
        ServerConfig {
            listen: SocketAddr::from(([10, 0, 0, 1], 7400)),
            tls_cert: "tls.crt".into(),
            tls_key: "tls.key".into(),
            tls_ca: "ca.crt".into(),
            access_file: "access.toml".into(),
            ..ServerConfig::default()
        }
    }

    #[test]
    fn tls_is_complete_or_off() {
        assert_eq!(secured().validate().unwrap().advertise, "https://10.0.0.1:7400");
        let problem = |config: ServerConfig| config.validate().unwrap_err().to_string();
        assert!(
            problem(ServerConfig { access_file: "".into(), ..secured() }).contains("access_file: TLS needs")
        );
        assert!(
            problem(ServerConfig { tls_cert: "".into(), insecure: true, ..secured() }).contains("tls_cert: ")
        );
        let plain_peer = ServerConfig { peers: vec!["http://b:1".into()], ..secured() };
        assert!(problem(plain_peer.clone()).contains("https://host:port"));
        assert!(ServerConfig { allow_plaintext: true, ..plain_peer }.validate().is_ok());
        assert!(ServerConfig { tls_ca: "ca.crt".into(), ..ServerConfig::default() }.validate().is_ok());
    }

    #[test]
    fn a_listen_address_may_be_a_name() {
        let defaults = Figment::from(Serialized::defaults(ServerConfig::default()));
        let named = defaults.merge(Serialized::default("listen", "localhost:7500"));
        let config: ServerConfig = resolve_names(named).unwrap().extract().unwrap();
        assert!(config.listen.ip().is_loopback() && config.listen.port() == 7500, "{}", config.listen);
        assert_eq!(config.advertise, "http://localhost:7500");
    }
}
