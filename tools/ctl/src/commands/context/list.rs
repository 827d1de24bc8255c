//! `evershardctl context list`.

use serde::Serialize;
use serde_json::json;

use crate::cli::Output;
use crate::error::CtlError;
use crate::output;
use crate::settings::{ConfigFile, Context};

#[derive(Debug, Serialize)]
struct ContextView<'a> {
    name: &'a str,
    /// It is used when nothing else is said.
    current: bool,
    #[serde(flatten)]
    context: &'a Context,
}

pub(super) fn run(file: &ConfigFile, output: Output) -> Result<(), CtlError> {
    let current = file.current();
    let view = |(name, context)| {
        let name: &String = name;
        ContextView { name, current: current == Some(name), context }
    };
    let views: Vec<ContextView<'_>> = file.contexts().iter().map(view).collect();
    if output == Output::Json {
        return output::json(&json!({ "file": file.shown_path(), "contexts": views }));
    }
    if views.is_empty() {
        eprintln!("no contexts yet: `evershardctl context set NAME --endpoints URL` makes one");
        return Ok(());
    }
    let rows = views.iter().map(|view| {
        let Context { endpoints, output, timeout, namespace, .. } = view.context;
        let dash = || "-".to_owned();
        [
            if view.current { "*".to_owned() } else { String::new() },
            view.name.to_owned(),
            endpoints.as_ref().map_or_else(dash, |endpoints| endpoints.join(",")),
            output.map_or_else(dash, |output| output.name().to_owned()),
            timeout.map_or_else(dash, |seconds| format!("{seconds} s")),
            namespace.clone().unwrap_or_else(dash),
        ]
    });
    output::print(&output::table(["", "context", "endpoints", "output", "timeout", "namespace"], rows))
}
