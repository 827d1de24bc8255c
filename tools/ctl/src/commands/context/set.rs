//! `evershardctl context set NAME --endpoints ...`.

use std::path::PathBuf;

use serde_json::json;

use crate::cli::{Flags, Output};
use crate::connection::Node;
use crate::error::CtlError;
use crate::output;
use crate::settings::{ConfigFile, Context, check_name};

pub(super) fn run(flags: &Flags, name: &str, file: &mut ConfigFile) -> Result<(), CtlError> {
    check_name(name)?;
    let absolute = |path: &Option<PathBuf>| {
        let unusable = |path: &PathBuf| CtlError::Usage { what: format!("{} is not a file", path.display()) };
        let found = |path| std::path::absolute(path).ok().filter(|path| path.is_file());
        path.as_ref().map(|path| found(path.clone()).ok_or_else(|| unusable(path))).transpose()
    };
    let changes = Context {
        endpoints: flags.endpoints.clone(),
        namespace: flags.namespace.as_ref().map(ToString::to_string),
        output: flags.output,
        timeout: flags.timeout,
        tls_ca: absolute(&flags.tls_ca)?,
        token_file: absolute(&flags.token_file)?,
    };
    if changes == Context::default() {
        let what =
            "nothing to set: give --endpoints, --namespace, --tls-ca, --token-file, --output or --timeout";
        return Err(CtlError::Usage { what: what.to_owned() });
    }
    for endpoint in changes.endpoints.iter().flatten() {
        // An address that is none is refused now, not when somebody is in a hurry.
        Node::new(endpoint, &Default::default())?;
    }
    let is_first = file.contexts().is_empty();
    file.set_context(name, &changes);
    if is_first {
        file.set_current(Some(name));
    }
    file.write()?;
    if flags.output == Some(Output::Json) {
        return output::json(&json!({ "name": name, "context": file.context(name)? }));
    }
    let used = if is_first { ", and is used from now on" } else { "" };
    eprintln!("context {name} is set{used}");
    Ok(())
}
