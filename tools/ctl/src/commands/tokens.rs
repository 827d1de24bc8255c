//! The flags of `certs add-token`, and the output of `certs list-tokens`.

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use evershard_checkpoint::when::when;
use evershard_security::{AccessList, Grant, Permissions, Role};
use serde_json::json;

use super::namespace::parse_name;
use crate::cli::Output;
use crate::error::CtlError;
use crate::output;

#[derive(Debug, Args)]
pub(super) struct PermissionArgs {
    /// Role on the whole cluster: read, train or admin.
    #[arg(long, required_unless_present = "grants")]
    role: Option<Role>,
    /// Role in one namespace. Repeat for each.
    #[arg(long = "grant", value_name = "NAMESPACE=ROLE", value_parser = parse_grant)]
    grants: Vec<(String, Role)>,
    /// A duration such as 30d or 12h, or a time such as 2030-01-31T00:00:00Z [default: never].
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    expires: Option<u64>,
}

impl PermissionArgs {
    pub(super) fn permissions(&self) -> Result<Permissions, CtlError> {
        let mut permissions =
            Permissions { role: self.role, expires_at: self.expires, ..Permissions::default() };
        for (namespace, role) in &self.grants {
            if permissions.namespaces.insert(namespace.clone(), *role).is_some() {
                return Err(CtlError::Usage { what: format!("--grant names {namespace} twice") });
            }
        }
        Ok(permissions)
    }
}

fn parse_grant(text: &str) -> Result<(String, Role), Box<dyn std::error::Error + Send + Sync>> {
    let (namespace, role) = text.split_once('=').ok_or("expected NAMESPACE=ROLE, such as ads=train")?;
    Ok((parse_name(namespace)?.to_string(), role.parse()?))
}

/// Returns Unix seconds.
fn parse_expiry(text: &str) -> Result<u64, &'static str> {
    let now = SystemTime::now();
    let at = match chrono::DateTime::parse_from_rfc3339(text) {
        Ok(time) => Some(time.into()),
        Err(_) => humantime::parse_duration(text).ok().and_then(|duration| now.checked_add(duration)),
    };
    let at = at.ok_or("expected a duration such as 30d, or a time such as 2030-01-31T00:00:00Z")?;
    let since_epoch = at.duration_since(UNIX_EPOCH).ok().filter(|_| at > now);
    Ok(since_epoch.ok_or("that time has passed")?.as_secs())
}

pub(super) fn list(list: &AccessList, format: Option<Output>) -> Result<(), CtlError> {
    if format == Some(Output::Json) {
        let view = |grant: &Grant| {
            json!({
                "name": grant.name,
                "role": grant.role,
                "namespaces": grant.namespaces,
                "expires_at": grant.expires_at,
                "expired": grant.is_expired(),
            })
        };
        return output::json(&json!({ "tokens": list.grants.iter().map(view).collect::<Vec<_>>() }));
    }
    let rows = list.grants.iter().map(|grant| {
        let scoped: Vec<String> =
            grant.namespaces.iter().map(|(name, role)| format!("{name}={role}")).collect();
        let expiry = grant.expires_at.map_or("never".to_owned(), |at| when(at.saturating_mul(1000)));
        [
            grant.name.clone(),
            grant.role.map_or("-".to_owned(), |role| role.to_string()),
            if scoped.is_empty() { "-".to_owned() } else { scoped.join(",") },
            if grant.is_expired() { format!("{expiry} (expired)") } else { expiry },
        ]
    });
    output::print(&output::table(["token", "cluster role", "namespaces", "expires (utc)"], rows))
}
