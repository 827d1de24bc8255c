//! `evershardctl context ...`: the configuration file. No cluster is asked.

mod list;
mod set;
mod show;

use std::process::ExitCode;

use clap::Subcommand;
use serde_json::json;

use crate::cli::{Flags, Output};
use crate::error::CtlError;
use crate::output;
use crate::settings::{ConfigFile, Settings, overriding};

/// Manage named clusters and their connection settings.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Contexts are stored in the file named by EVERSHARD_CONFIG, else $XDG_CONFIG_HOME/evershard/ctl.toml, else
~/.config/evershard/ctl.toml. The current context is chosen by --context, else EVERSHARD_CONTEXT, else the
last `context use`. A context named by --context overrides environment variables; otherwise they
override it.

The file is TOML. `current` names a context, and each [contexts.NAME] can have endpoints (a list), namespace,
output, timeout, tls_ca and token_file.")]
pub(crate) enum ContextCommand {
    /// List all contexts and mark the default.
    #[command(after_help = "Example:\n  evershardctl context list")]
    List,
    /// Show the effective settings and the source of each.
    #[command(after_help = "Examples:\n  evershardctl context show\n  evershardctl context show prod")]
    Show {
        /// Context to show, as if given by --context [default: the current context].
        name: Option<String>,
    },
    /// Set the default context.
    #[command(after_help = "Example:\n  evershardctl context use prod")]
    Use {
        /// The context's name.
        name: String,
    },
    /// Create or update a context from --endpoints, --namespace, --tls-ca, --token-file, --output and --timeout.
    #[command(after_help = "The first context created becomes the default.

Example:
  evershardctl context set prod --endpoints http://10.0.0.1:7400,http://10.0.0.2:7400 --timeout 60")]
    Set {
        /// The context's name.
        name: String,
    },
    /// Remove a context. The cluster is not affected.
    #[command(after_help = "Example:\n  evershardctl context remove old")]
    Remove {
        /// The context's name.
        name: String,
    },
}

pub(crate) fn run(
    flags: &Flags,
    command: &ContextCommand,
    variable: impl Fn(&str) -> Option<String> + Copy,
) -> Result<ExitCode, CtlError> {
    let is_set = matches!(command, ContextCommand::Set { .. });
    let mut file = ConfigFile::read(variable, is_set)?;
    // A current context that was removed by hand must not keep anybody from naming another.
    let output = |file: &ConfigFile| {
        Settings::resolve(flags, variable, file).map_or(Output::Table, |settings| settings.output.value)
    };
    match command {
        ContextCommand::List => list::run(&file, output(&file))?,
        ContextCommand::Show { name } => show::run(flags, name.clone(), variable, &file)?,
        ContextCommand::Use { name } => {
            file.context(name)?;
            file.set_current(Some(name));
            file.write()?;
            say(output(&file), "current", name, "is used from now on")?;
        }
        ContextCommand::Set { name } => set::run(flags, name, &mut file)?,
        ContextCommand::Remove { name } => {
            file.context(name)?;
            let output = output(&file);
            file.remove_context(name);
            file.write()?;
            say(output, "removed", name, "is removed")?;
        }
    }
    if let ContextCommand::Use { name } | ContextCommand::Set { name } = command
        && file.current() == Some(name)
    {
        for key in overriding(name, &file.context(name)?, variable) {
            eprintln!("warning: {key} overrides context {name}; unset it, or pass --context {name}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn say(output: Output, field: &str, name: &str, what: &str) -> Result<(), CtlError> {
    match output {
        Output::Json => output::json(&json!({ field: name })),
        Output::Table => {
            eprintln!("context {name} {what}");
            Ok(())
        }
    }
}
