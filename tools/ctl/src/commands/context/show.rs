//! `evershardctl context show`: what a command would work with, and who says so.

use serde_json::json;

use crate::cli::{Flags, Output};
use crate::error::CtlError;
use crate::output;
use crate::settings::{ConfigFile, Settings};

pub(super) fn run(
    flags: &Flags,
    name: Option<String>,
    variable: impl Fn(&str) -> Option<String>,
    file: &ConfigFile,
) -> Result<(), CtlError> {
    let flags = Flags { context: name.or_else(|| flags.context.clone()), ..flags.clone() };
    let settings = Settings::resolve(&flags, variable, file)?;
    if settings.output.value == Output::Json {
        return output::json(&json!({ "file": file.shown_path(), "settings": settings }));
    }
    let Settings { context, endpoints, output, timeout, tls_ca, token_file, namespace, .. } = &settings;
    let shown = |path: &Option<std::path::PathBuf>| {
        path.as_ref().map_or("-".into(), |path| path.display().to_string())
    };
    let (name, named) = context.as_ref().map_or(("none", "-"), |context| (&*context.value, context.from));
    let path = file.shown_path().unwrap_or_else(|| "-".to_owned());
    let row = |what: &str, value: String, from: &str| [what.to_owned(), value, from.to_owned()];
    let rows = [
        row("context", name.to_owned(), named),
        row("endpoints", endpoints.value.join(","), endpoints.from),
        row("namespace", namespace.value.clone(), namespace.from),
        row("output", output.value.name().to_owned(), output.from),
        row("timeout", format!("{} s", timeout.value), timeout.from),
        row("tls-ca", shown(&tls_ca.value), tls_ca.from),
        row("token-file", shown(&token_file.value), token_file.from),
        row("file", path, ""),
    ];
    output::print(&output::table(["setting", "value", "from"], rows))
}
