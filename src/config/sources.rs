//! Where the configuration comes from, and which source wins.

use std::ffi::OsStr;
use std::fmt;

use figment::Figment;
use figment::providers::{Env, Format, Serialized, Toml};
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{ConfigError, HostShare, ServerArgs, ServerConfig, derived, settings};

/// `EVERSHARD_*` variables that are not fields of the server's configuration.
const OTHER_VARIABLES: [&str; 17] = [
    "CACHE",
    "CONFIG",
    "CONTEXT",
    "TIMEOUT",
    "TOKEN",
    "ENDPOINTS",
    "FAILPOINTS",
    "BIN",
    "KILLS",
    "LOG",
    "NAMESPACE",
    "OUTPUT",
    "PROGRESS_LINES",
    "STOP_WAIT_SECONDS",
    "WHEEL",
    "TEST",
    "BENCH",
];

/// Flags over environment over file over defaults, validated.
///
/// # Errors
/// [`ConfigError`]: an unknown key, an unreadable file, or a value that makes no sense.
pub fn load(args: &ServerArgs) -> Result<ServerConfig, ConfigError> {
    let mut figment = Figment::new();
    if let Some(path) = &args.config {
        if !path.is_file() {
            return Err(ConfigError::NoFile { path: path.clone() });
        }
        figment = figment.merge(Toml::file(path).search(false).required(true));
    }
    let fields = field_names();
    for (name, value) in std::env::vars_os() {
        let Some(name) = name.to_str().and_then(|n| n.strip_prefix("EVERSHARD_")) else { continue };
        // A known bug, in builds that have some: `evershard_storage::mutants`.
        let is_mutant = cfg!(feature = "failpoints") && name == "MUTANT";
        if !is_known(name, &fields) && !is_mutant && !is_service_link(name, &value) {
            return Err(ConfigError::UnknownEnvironment { name: format!("EVERSHARD_{name}") });
        }
    }
    let names: Vec<&str> = fields.iter().map(String::as_str).collect();
    figment = figment.merge(Env::prefixed("EVERSHARD_").only(&names));
    let given = figment.merge(Serialized::defaults(args));
    let defaults = Serialized::defaults(settings::defaults(HostShare::detect(args.nodes_on_host)));
    let mut config = read(&super::network::resolve_names(Figment::from(defaults).merge(given.clone()))?)?;
    config.nodes_on_host = args.nodes_on_host;
    let disk_bytes = derived::disk_bytes(&config.data) / args.nodes_on_host.map_or(1, u64::from);
    derived::derive(&mut config, disk_bytes, |name| given.contains(name));
    Ok(config)
}

/// Whether `EVERSHARD_` and `name` is a setting, or the variable of another program.
fn is_known(name: &str, fields: &[String]) -> bool {
    fields.iter().any(|field| field.eq_ignore_ascii_case(name))
        || OTHER_VARIABLES.iter().any(|other| name == *other || name.starts_with(&format!("{other}_")))
}

/// Kubernetes tells each container where the services beside it are, in variables that begin with their names. When one of them is called
/// `evershard`, that is no typing error.
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let is_numbered = |part: &str| part.starts_with(|first: char| first.is_ascii_digit());
    name.ends_with("SERVICE_HOST")
        || name.contains("SERVICE_PORT")
        || (name.ends_with("PORT") && value.to_string_lossy().contains("://"))
        || name.split("PORT_").skip(1).any(is_numbered)
}

/// A list of texts; or one text with commas between them, as the flag has it: an environment variable holds no list.
pub(super) fn texts<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<String>, D::Error> {
    struct Texts;

    impl<'de> Visitor<'de> for Texts {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list, or a text with commas between its parts")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            Ok(parts.map(str::to_owned).collect())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, parts: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(parts))
        }
    }

    source.deserialize_any(Texts)
}

/// What the sources say together, checked.
fn read(sources: &Figment) -> Result<ServerConfig, ConfigError> {
    let config: ServerConfig = sources.extract().map_err(ConfigError::Source)?;
    config.validate()
}

fn field_names() -> Vec<String> {
    match serde_json::to_value(ServerConfig::default()) {
        Ok(serde_json::Value::Object(fields)) => fields.keys().cloned().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn flags_win_over_the_file_and_unknown_keys_are_errors() {
        let directory = tempfile::tempdir().expect("tempdir");
        let path = directory.path().join("node.toml");
        std::fs::write(&path, "node_id = 3\nheartbeat_ms = 20\n").expect("write");
        let mut args = ServerArgs { config: Some(path.clone()), node_id: Some(5), ..ServerArgs::default() };
        let config = load(&args).expect("valid");
        assert_eq!((config.node_id, config.heartbeat_ms), (5, 20));

        std::fs::write(&path, "node_idd = 3\n").expect("write");
        let error = load(&args).expect_err("a typo").to_string();
        assert!(error.contains("node_idd") && error.contains("node.toml"), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");

        args.config = Some(directory.path().join("absent.toml"));
        assert_matches!(load(&args), Err(ConfigError::NoFile { .. }));
    }

    #[test]
    fn every_variable_that_a_client_or_the_manual_names_is_known() {
        let folders = [
            "python/evershard",
            "python/src",
            "tools/client/src",
            "tools/ctl/src",
            "tools/doctor/src",
            "tools/bench/src",
            "common/security/src",
            "common/cli/src",
            "docs/guide",
            "docs/operations",
            "docs/reference",
        ];
        let mut paths = folders.map(|folder| evershard_formats::golden::repository().join(folder)).to_vec();
        let (fields, mut seen) = (field_names(), 0);
        while let Some(path) = paths.pop() {
            paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.expect("listed").path()));
            for rest in std::fs::read_to_string(&path).unwrap_or_default().split("EVERSHARD_").skip(1) {
                let name = rest.split(|c: char| !c.is_ascii_uppercase() && c != '_').next().unwrap_or("");
                assert!(name.is_empty() || is_known(name, &fields), "{name} in {}", path.display());
                seen += 1;
            }
        }
        assert!(seen > 20, "only {seen} variables were found");
    }

    #[test]
    fn peers_are_a_list_or_a_text_with_commas() {
        let peers = |text: &str| {
            let defaults = Figment::from(Serialized::defaults(ServerConfig::default()));
            read(&defaults.merge(Toml::string(text))).map(|config| config.peers)
        };
        for text in ["peers = [\"http://a:1\", \"http://b:2\"]", "peers = \"http://a:1, http://b:2\""] {
            assert_eq!(peers(text).expect("valid"), ["http://a:1", "http://b:2"], "{text}");
        }
        assert!(peers("peers = \"\"").expect("valid").is_empty());
        let error = peers("peers = 3").expect_err("no text").to_string();
        assert!(error.contains("commas") && error.contains("peers"), "{error}");
    }

    #[test]
    fn a_service_beside_the_node_may_have_its_name() {
        let is_link = |name, value: &str| is_service_link(name, OsStr::new(value));
        for (name, value) in [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT_GRPC", "7400"),
            ("PORT", "tcp://10.0.0.1:7400"),
            ("PORT_7400_TCP_ADDR", "10.0.0.1"),
            ("CLIENTS_PORT_7400_TCP", "tcp://10.0.0.1:7400"),
        ] {
            assert!(is_link(name, value), "{name}");
        }
        assert!(!is_link("PORT", "7400") && !is_link("NODE_IDD", "3"));
    }

    /// What `--print-config` prints, damaged; and lines of fields with values that may be theirs.
    fn text() -> impl Strategy<Value = String> {
        let printed = toml::to_string_pretty(&ServerConfig::default()).expect("as it is printed");
        let damaged = bytes_or_damaged(Just(printed.into_bytes()));
        let damaged = damaged.prop_map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let value = prop_oneof![
            8 => (0..=i64::MAX, 0..63_u32).prop_map(|(number, shift)| (number >> shift).to_string()),
            1 => any::<i64>().prop_map(|number| number.to_string()),
            1 => Just("true".to_owned()),
            1 => Just("\"http://a:1\"".to_owned()),
        ];
        let line = (prop::sample::select(field_names()), value);
        let lines = prop::collection::vec(line.prop_map(|(name, value)| format!("{name} = {value}\n")), 1..4);
        prop_oneof![damaged, lines.prop_map(|lines| lines.concat())]
    }

    proptest! {
        #[test]
        fn fuzz_config(text in text()) {
            // The defaults take memory, too, however short the file is.
            let found = frugal(text.len() + 8192, || {
                let defaults = Figment::from(Serialized::defaults(ServerConfig::default()));
                read(&defaults.merge(Toml::string(&text)))
            });
            if let Ok(config) = found {
                prop_assert!(config.heartbeat_ms <= config.election_min_ms / 3, "{:?}", config);
                prop_assert!(config.election_min_ms < config.election_max_ms, "{:?}", config);
            }
        }
    }
}
