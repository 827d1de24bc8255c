//! What a command works with: its flags, then environment variables, then a context of the configuration file, then defaults.
//!
//! Invariant: a context that is named by `--context` comes before environment variables: who names a cluster on the command line means
//! it, whatever the shell exports.
//!
//! Not here: the file (`config_file`), changing it (`commands::context`).

mod config_file;

use std::path::PathBuf;
use std::time::Duration;

use evershard::{Client, ClientOptions};
use evershard_proto::namespace::{self, Scope};
use evershard_security::{CA_VARIABLE, Connector, Credentials, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use serde::Serialize;

use crate::cli::{Flags, Output};
pub(crate) use config_file::{ConfigError, ConfigFile, Context, check_name};

const ENDPOINTS: &str = "EVERSHARD_ENDPOINTS";
const CONTEXT: &str = "EVERSHARD_CONTEXT";
const NAMESPACE: &str = "EVERSHARD_NAMESPACE";
const OUTPUT: &str = "EVERSHARD_OUTPUT";
const TIMEOUT: &str = "EVERSHARD_TIMEOUT";

/// Most seconds that may be waited.
pub(crate) const TIMEOUT_MAX: u64 = 86_400;

/// What every command works with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Global {
    /// Nodes to ask; one that answers is enough.
    pub(crate) endpoints: Vec<String>,
    pub(crate) output: Output,
    /// In seconds.
    pub(crate) timeout: u64,
    pub(crate) credentials: Credentials,
    pub(crate) namespace: Scope,
    /// Whether a flag, variable or context has named it.
    pub(crate) is_namespace_given: bool,
    /// `--internal`.
    pub(crate) shows_internal: bool,
}

impl Global {
    pub(crate) fn connector(&self) -> Connector {
        Connector::for_client(self.credentials.clone()).in_namespace(self.namespace.as_str())
    }

    pub(crate) async fn client(&self, addresses: &str) -> Result<Client, evershard::Error> {
        let options = ClientOptions { deadline: self.timeout(), ..ClientOptions::default() };
        Client::connect_in(addresses, self.namespace.as_str(), options, self.credentials.clone()).await
    }

    /// Whether a listing has the table of this stored name. Programs get all of them.
    pub(crate) fn lists(&self, table: &str) -> bool {
        self.shows_internal || self.output == Output::Json || !evershard_checkpoint::name::is_internal(table)
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

/// A value and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Setting<T> {
    pub(crate) value: T,
    /// "flag", the name of a variable, "context" or "default".
    pub(crate) from: &'static str,
}

/// All of them, and the context that is in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Settings {
    pub(crate) context: Option<Setting<String>>,
    pub(crate) endpoints: Setting<Vec<String>>,
    pub(crate) output: Setting<Output>,
    pub(crate) timeout: Setting<u64>,
    pub(crate) tls_ca: Setting<Option<PathBuf>>,
    /// Has no value if the token itself is in the environment.
    pub(crate) token_file: Setting<Option<PathBuf>>,
    pub(crate) namespace: Setting<String>,
    #[serde(skip)]
    scope: Scope,
    #[serde(skip)]
    credentials: Credentials,
}

impl Settings {
    /// `variable` reads the environment; an empty variable says nothing.
    pub(crate) fn resolve(
        flags: &Flags,
        variable: impl Fn(&str) -> Option<String>,
        file: &ConfigFile,
    ) -> Result<Self, ConfigError> {
        let variable = |name: &'static str| variable(name).filter(|value| !value.is_empty());
        let named = |value: Option<String>, from| value.map(|value| Setting { value, from });
        let context = named(flags.context.clone(), "flag")
            .or_else(|| named(variable(CONTEXT), CONTEXT))
            .or_else(|| named(file.current().map(str::to_owned), "file"));
        let chosen = context.as_ref().map(|name| file.context(&name.value)).transpose()?.unwrap_or_default();
        let order = Order { context_first: flags.context.is_some() };

        let endpoints = variable(ENDPOINTS).map(|text| text.split(',').map(str::to_owned).collect());
        let output = variable(OUTPUT).map(|text| parse_output(&text)).transpose()?;
        let timeout = variable(TIMEOUT).map(|text| parse_timeout(&text)).transpose()?;
        let nearby = || vec!["http://127.0.0.1:7400".to_owned()];
        let path = |name| (variable(name).map(|path| Some(PathBuf::from(path))), name);
        let tls_ca =
            order.pick(flags.tls_ca.clone().map(Some), path(CA_VARIABLE), chosen.tls_ca.map(Some), || None);
        let token = variable(TOKEN_VARIABLE);
        let exported = if token.is_some() { (Some(None), TOKEN_VARIABLE) } else { path(TOKEN_FILE_VARIABLE) };
        let token_file =
            order.pick(flags.token_file.clone().map(Some), exported, chosen.token_file.map(Some), || None);
        let namespace = order.pick(
            flags.namespace.as_ref().map(Scope::to_string),
            (variable(NAMESPACE), NAMESPACE),
            chosen.namespace,
            || namespace::DEFAULT.to_owned(),
        );
        let invalid =
            |source| ConfigError::Namespace { value: namespace.value.clone(), from: namespace.from, source };
        Ok(Settings {
            scope: namespace.value.parse().map_err(invalid)?,
            namespace,
            credentials: Credentials {
                ca_file: tls_ca.value.clone(),
                token: token.filter(|_| token_file.from == TOKEN_VARIABLE),
                token_file: token_file.value.clone(),
            },
            tls_ca,
            token_file,
            endpoints: order.pick(flags.endpoints.clone(), (endpoints, ENDPOINTS), chosen.endpoints, nearby),
            output: order.pick(flags.output, (output, OUTPUT), chosen.output, || Output::Table),
            timeout: order.pick(flags.timeout, (timeout, TIMEOUT), chosen.timeout, || 30),
            context,
        })
    }

    pub(crate) fn global(&self) -> Global {
        Global {
            endpoints: self.endpoints.value.clone(),
            output: self.output.value,
            timeout: self.timeout.value,
            credentials: self.credentials.clone(),
            namespace: self.scope.clone(),
            is_namespace_given: self.namespace.from != "default",
            shows_internal: false,
        }
    }
}

/// The environment variables that take precedence over the default context `name`.
pub(crate) fn overriding(
    name: &str,
    context: &Context,
    variable: impl Fn(&str) -> Option<String>,
) -> Vec<&'static str> {
    let shown = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    // These select what a command acts on, so they matter even where the context relies on the default.
    let selectors = [
        (CONTEXT, Some(name.to_owned())),
        (ENDPOINTS, Some(context.endpoints.clone().unwrap_or_default().join(","))),
        (NAMESPACE, Some(context.namespace.as_deref().unwrap_or(namespace::DEFAULT).to_owned())),
    ];
    let others = [
        (OUTPUT, context.output.map(|output| output.name().to_owned())),
        (TIMEOUT, context.timeout.map(|seconds| seconds.to_string())),
        (CA_VARIABLE, shown(&context.tls_ca)),
        (TOKEN_FILE_VARIABLE, shown(&context.token_file)),
        (TOKEN_VARIABLE, shown(&context.token_file)),
    ];
    let differs = |(key, own): (&'static str, Option<String>)| {
        (variable(key).filter(|value| !value.is_empty())? != own?).then_some(key)
    };
    selectors.into_iter().chain(others).filter_map(differs).collect()
}

struct Order {
    context_first: bool,
}

impl Order {
    fn pick<T>(
        &self,
        flag: Option<T>,
        (variable, name): (Option<T>, &'static str),
        context: Option<T>,
        default: impl Fn() -> T,
    ) -> Setting<T> {
        let setting = |from: &'static str| move |value: T| Setting { value, from };
        let (variable, context) = (variable.map(setting(name)), context.map(setting("context")));
        let (first, second) = if self.context_first { (context, variable) } else { (variable, context) };
        flag.map(setting("flag")).or(first).or(second).unwrap_or_else(|| setting("default")(default()))
    }
}

fn parse_output(text: &str) -> Result<Output, ConfigError> {
    <Output as clap::ValueEnum>::from_str(text, false).map_err(|_| ConfigError::Variable {
        name: OUTPUT,
        value: text.to_owned(),
        expected: "table or json",
    })
}

fn parse_timeout(text: &str) -> Result<u64, ConfigError> {
    let seconds = text.parse().ok().filter(|seconds| (1..=TIMEOUT_MAX).contains(seconds));
    seconds.ok_or_else(|| ConfigError::Variable {
        name: TIMEOUT,
        value: text.to_owned(),
        expected: "a number of seconds from 1 to 86400",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> ConfigFile {
        let text = r#"
            current = "near"
            [contexts.near]
            endpoints = ["http://near:1"]
            timeout = 5
            [contexts.far]
            endpoints = ["http://far:1", "http://far:2"]
            output = "json"
        "#;
        ConfigFile::parse("ctl.toml".into(), text).unwrap()
    }

    fn resolve(flags: &Flags, variables: &[(&str, &str)]) -> Result<Settings, ConfigError> {
        let variable = |name: &str| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        Settings::resolve(flags, variable, &file())
    }

    #[test]
    fn flags_over_environment_over_context_over_defaults() {
        let none = Flags::default();
        let found = resolve(&none, &[]).unwrap();
        assert_eq!(
            (&*found.endpoints.value, found.endpoints.from),
            (&["http://near:1".to_owned()][..], "context")
        );
        assert_eq!((found.timeout.value, found.output.from), (5, "default"));

        let found = resolve(&none, &[(ENDPOINTS, "http://a:1,http://b:1"), (TIMEOUT, "")]).unwrap();
        assert_eq!((found.endpoints.value.len(), found.endpoints.from), (2, ENDPOINTS));
        assert_eq!(found.timeout.from, "context", "an empty variable says nothing");

        let flags = Flags { endpoints: Some(vec!["http://flag:1".to_owned()]), timeout: Some(7), ..none };
        let found = resolve(&flags, &[(ENDPOINTS, "http://a:1"), (TIMEOUT, "9")]).unwrap();
        assert_eq!((found.endpoints.from, found.timeout.value), ("flag", 7));
    }

    #[test]
    fn a_context_that_is_named_by_a_flag_comes_before_the_environment() {
        let flags = Flags { context: Some("far".to_owned()), ..Flags::default() };
        let exported = [(ENDPOINTS, "http://a:1"), (CONTEXT, "near"), (TIMEOUT, "9")];
        let found = resolve(&flags, &exported).unwrap();
        assert_eq!((found.endpoints.value.len(), found.endpoints.from), (2, "context"));
        assert_eq!((found.output.value, found.timeout.from), (Output::Json, TIMEOUT));
        let found = resolve(&Flags::default(), &[(CONTEXT, "far")]).unwrap();
        assert_eq!((found.endpoints.value.len(), found.context.unwrap().from), (2, CONTEXT));
    }

    #[test]
    fn an_exported_token_yields_to_a_flag_and_is_never_shown() {
        let exported = [(TOKEN_VARIABLE, "es_secret")];
        let found = resolve(&Flags::default(), &exported).unwrap();
        assert_eq!(found.credentials.token.as_deref(), Some("es_secret"));
        assert!(!format!("{found:?} {}", serde_json::json!(found)).contains("es_secret"));
        let flags = Flags { token_file: Some("a.token".into()), ..Flags::default() };
        let Credentials { token, token_file, .. } = resolve(&flags, &exported).unwrap().credentials;
        assert_eq!((token, token_file), (None, flags.token_file));
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        let flags = Flags { context: Some("fra".to_owned()), ..Flags::default() };
        let error = resolve(&flags, &[]).unwrap_err().to_string();
        assert!(error.contains("fra") && error.contains("far, near"), "{error}");
        for (name, value) in [(TIMEOUT, "soon"), (TIMEOUT, "0"), (OUTPUT, "yaml"), (NAMESPACE, "a/b")] {
            let error = resolve(&Flags::default(), &[(name, value)]).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains(value), "{error}");
        }
    }
}
