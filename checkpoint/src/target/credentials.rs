//! Translates the credential settings of the clouds' own tools into variables that `object_store` knows.
//!
//! A setting that cannot be honoured is refused by name. Ignoring it would silently use the machine's own role instead.

use std::collections::BTreeMap;

use ini::Ini;

type Variables = BTreeMap<String, String>;

/// Below the home directory.
const GCLOUD_FILE: &str = ".config/gcloud/application_default_credentials.json";

/// Everything that a client is built from. It changes when a key in a file is rotated.
#[derive(PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) variables: Vec<(String, String)>,
    /// The contents of the files that `object_store` reads once.
    key_files: Vec<Option<Vec<u8>>>,
}

impl Settings {
    /// Blocks on the disk.
    pub(super) fn read(scheme: &str, variables: &[(String, String)]) -> Result<Self, String> {
        let variables = resolve(scheme, variables)?;
        let key_file = |(name, value): &(String, String)| match name.as_str() {
            "GOOGLE_SERVICE_ACCOUNT" | "GOOGLE_SERVICE_ACCOUNT_PATH" | "GOOGLE_APPLICATION_CREDENTIALS" => {
                Some(value.clone())
            }
            "HOME" => Some(format!("{value}/{GCLOUD_FILE}")),
            _ => None,
        };
        let paths = variables.iter().filter(|_| scheme == "gs").filter_map(key_file);
        Ok(Settings { key_files: paths.map(|path| std::fs::read(path).ok()).collect(), variables })
    }
}

/// Refuses, by name, a value of which no request can be made.
pub(super) fn check(scheme: &str, variables: &[(String, String)]) -> Result<(), String> {
    let cloud = match scheme {
        "s3" | "s3a" => "AWS_",
        "gs" => "GOOGLE_",
        "https" => return Ok(()),
        _ => "AZURE_",
    };
    for (name, value) in variables {
        let is_url = |value: &str| {
            let url = url::Url::parse(value);
            url.is_ok_and(|url| matches!(url.scheme(), "http" | "https")) && value.contains("://")
        };
        let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic());
        match name.strip_prefix(cloud).unwrap_or_default() {
            "ENDPOINT" | "ENDPOINT_URL" | "ENDPOINT_URL_S3" | "STORAGE_ENDPOINT" | "BASE_URL"
                if !is_url(value) || !is_plain =>
            {
                return Err(format!("{name} must be a URL that begins with https:// or http://"));
            }
            "ACCESS_KEY_ID"
            | "SESSION_TOKEN"
            | "REGION"
            | "DEFAULT_REGION"
            | "BEARER_TOKEN"
            | "STORAGE_ACCOUNT_NAME"
            | "STORAGE_TOKEN"
                if value.contains(char::is_control) =>
            {
                return Err(format!("{name} contains a line break or another control character"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Adds what the settings for the URL scheme imply. Explicit variables win. Blocks on the disk.
fn resolve(scheme: &str, variables: &[(String, String)]) -> Result<Vec<(String, String)>, String> {
    // A secret that was made with `echo` ends in a newline.
    let trimmed = variables.iter().map(|(name, value)| (name.clone(), value.trim().to_owned()));
    let mut variables: Variables = trimmed.filter(|(_, value)| !value.is_empty()).collect();
    let implied = match scheme {
        "s3" | "s3a" => aws(&variables)?,
        "gs" => google(&variables).map(|()| Vec::new())?,
        "az" | "azure" | "adl" | "abfs" | "abfss" => azure(&variables)?,
        _ => Vec::new(),
    };
    for (name, value) in implied {
        variables.entry(name.into()).or_insert(value);
    }
    Ok(variables.into_iter().collect())
}

fn has_any(variables: &Variables, names: &[&str]) -> bool {
    names.iter().any(|name| variables.contains_key(*name))
}

fn aws(variables: &Variables) -> Result<Vec<(&'static str, String)>, String> {
    let named = variables.get("AWS_PROFILE").or(variables.get("AWS_DEFAULT_PROFILE"));
    let profile = named.map_or("default", String::as_str);
    let needs_keys =
        !has_any(variables, &["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE"]);
    if !needs_keys && named.is_none() {
        return Ok(Vec::new());
    }
    let mut settings = Variables::new();
    for (variable, file) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
        let default = variables.get("HOME").map(|home| format!("{home}/.aws/{file}"));
        let Some(path) =
            variables.get(variable).cloned().or(default.filter(|path| std::path::Path::new(path).exists()))
        else {
            continue;
        };
        let ini = match Ini::load_from_file_noescape(&path) {
            Ok(ini) => ini,
            Err(error) if needs_keys => return Err(format!("cannot read {path} ({variable}): {error}")),
            Err(_) => continue,
        };
        let section = ini.section(Some(format!("profile {profile}"))).or(ini.section(Some(profile)));
        settings
            .extend(section.into_iter().flatten().map(|(key, value)| (key.to_lowercase(), value.to_owned())));
    }
    let mut wanted = Vec::new();
    if !variables.contains_key("AWS_DEFAULT_REGION") {
        wanted.push(("AWS_REGION", "region"));
    }
    if needs_keys {
        let remedy = "set the variables that `aws configure export-credentials --format env` prints";
        if let Some(key) = ["role_arn", "credential_process", "sso_session", "sso_start_url", "login_session"]
            .iter()
            .find(|key| settings.contains_key(**key))
        {
            return Err(format!("AWS_PROFILE {profile} uses {key}, which is not supported: {remedy}"));
        }
        if named.is_some() && settings.is_empty() {
            return Err(format!("AWS_PROFILE {profile} is not in the AWS config or credentials file"));
        }
        if variables.contains_key("AWS_ROLE_ARN") {
            return Err(format!("AWS_ROLE_ARN works only with AWS_WEB_IDENTITY_TOKEN_FILE: {remedy}"));
        }
        wanted.extend([
            ("AWS_ACCESS_KEY_ID", "aws_access_key_id"),
            ("AWS_SECRET_ACCESS_KEY", "aws_secret_access_key"),
            ("AWS_SESSION_TOKEN", "aws_session_token"),
        ]);
    }
    if !variables.contains_key("AWS_ENDPOINT") {
        wanted.push(("AWS_ENDPOINT_URL", "endpoint_url"));
    }
    Ok(wanted.into_iter().filter_map(|(variable, key)| Some((variable, settings.remove(key)?))).collect())
}

fn google(variables: &Variables) -> Result<(), String> {
    if variables
        .keys()
        .any(|name| name.starts_with("GOOGLE_SERVICE_ACCOUNT") || name == "GOOGLE_BEARER_TOKEN")
    {
        return Ok(());
    }
    let remedy = "point GOOGLE_APPLICATION_CREDENTIALS at a service_account or authorized_user file";
    let explicit = variables.get("GOOGLE_APPLICATION_CREDENTIALS").cloned();
    let unsupported = ["GOOGLE_CREDENTIALS", "GOOGLE_OAUTH_ACCESS_TOKEN", "CLOUDSDK_AUTH_ACCESS_TOKEN"];
    if let Some(name) = unsupported.iter().find(|name| explicit.is_none() && variables.contains_key(**name)) {
        return Err(format!("{name} is not supported: {remedy}"));
    }
    let default = || Some(format!("{}/{GCLOUD_FILE}", variables.get("HOME")?));
    let path = explicit.or_else(default).unwrap_or_default();
    // The store reports a file that cannot be read.
    let file: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).unwrap_or_default()).unwrap_or_default();
    match file["type"].as_str() {
        None | Some("service_account" | "authorized_user") => Ok(()),
        Some(other) => Err(format!("{path} is of type {other}, which is not supported: {remedy}")),
    }
}

fn azure(variables: &Variables) -> Result<Vec<(&'static str, String)>, String> {
    const ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
    const KEY: &str = "AZURE_STORAGE_ACCOUNT_KEY";
    const ENDPOINT: &str = "AZURE_STORAGE_ENDPOINT";
    let explicit = [
        KEY,
        "AZURE_STORAGE_ACCESS_KEY",
        "AZURE_STORAGE_SAS_KEY",
        "AZURE_STORAGE_SAS_TOKEN",
        "AZURE_STORAGE_TOKEN",
        "AZURE_CLIENT_SECRET",
    ];
    let is_complete = variables.contains_key(ACCOUNT) && has_any(variables, &explicit);
    if is_complete {
        return Ok(Vec::new());
    }
    let text = variables.get("AZURE_STORAGE_CONNECTION_STRING").map_or("", String::as_str);
    let parts: Variables = text
        .split(';')
        .filter_map(|part| part.trim().split_once('='))
        .map(|(key, value)| (key.to_lowercase(), value.into()))
        .collect();
    if !text.is_empty() && !has_any(&parts, &["accountkey", "sharedaccesssignature", "usedevelopmentstorage"])
    {
        return Err(
            "AZURE_STORAGE_CONNECTION_STRING has neither an AccountKey nor a SharedAccessSignature".into()
        );
    }
    let names = [
        (ACCOUNT, "accountname"),
        (KEY, "accountkey"),
        ("AZURE_STORAGE_SAS_KEY", "sharedaccesssignature"),
        (ENDPOINT, "blobendpoint"),
        ("AZURE_STORAGE_USE_EMULATOR", "usedevelopmentstorage"),
    ];
    let mut implied: Vec<_> =
        names.into_iter().filter_map(|(name, key)| Some((name, parts.get(key)?.clone()))).collect();
    if let Some((account, suffix)) = parts.get("accountname").zip(parts.get("endpointsuffix")) {
        implied.push((ENDPOINT, format!("https://{account}.blob.{suffix}")));
    }
    if parts.get("blobendpoint").is_some_and(|endpoint| endpoint.starts_with("http://")) {
        implied.push(("AZURE_ALLOW_HTTP", "true".into()));
    }
    let aliases = [(ACCOUNT, "AZURE_STORAGE_ACCOUNT"), (KEY, "AZURE_STORAGE_KEY")];
    implied
        .extend(aliases.into_iter().filter_map(|(name, alias)| Some((name, variables.get(alias)?.clone()))));
    if variables.contains_key("AZURE_CLIENT_CERTIFICATE_PATH")
        && text.is_empty()
        && !has_any(variables, &["AZURE_STORAGE_KEY"])
        && !has_any(variables, &explicit)
    {
        return Err(
            "AZURE_CLIENT_CERTIFICATE_PATH is not supported: set AZURE_CLIENT_SECRET or AZURE_STORAGE_KEY"
                .into(),
        );
    }
    Ok(implied)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(scheme: &str, variables: &[(&str, &str)]) -> Result<Variables, String> {
        let variables: Vec<_> = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        resolve(scheme, &variables).map(Variables::from_iter)
    }

    #[test]
    fn an_aws_profile_is_used_or_refused_by_name() {
        let home = tempfile::tempdir().unwrap();
        let aws = home.path().join(".aws");
        std::fs::create_dir(&aws).unwrap();
        std::fs::write(aws.join("config"), "[profile ml]\nregion = eu-west-1\ns3 =\n  addressing_style = path\n[profile sso]\nsso_session = x\n").unwrap();
        std::fs::write(
            aws.join("credentials"),
            "[default]\naws_access_key_id=a\n[ml]\naws_access_key_id = b\naws_secret_access_key = c/+=\n",
        )
        .unwrap();
        let with = |profile, key| {
            resolved(
                "s3",
                &[
                    ("HOME", home.path().to_str().unwrap()),
                    ("AWS_PROFILE", profile),
                    ("AWS_ACCESS_KEY_ID", key),
                ],
            )
        };
        let ml = with("ml", "").unwrap();
        assert_eq!(
            [&ml["AWS_REGION"], &ml["AWS_ACCESS_KEY_ID"], &ml["AWS_SECRET_ACCESS_KEY"]],
            ["eu-west-1", "b", "c/+="]
        );
        assert_eq!(with("", "").unwrap()["AWS_ACCESS_KEY_ID"], "a");
        assert!(!with("ml", "explicit").unwrap().contains_key("AWS_SECRET_ACCESS_KEY"));
        assert!(with("sso", "").unwrap_err().contains("sso_session"));
        assert!(with("typo", "").unwrap_err().contains("AWS_PROFILE typo"));
    }

    #[test]
    fn azure_cli_settings_are_translated() {
        let text = "AccountName=a;AccountKey=a2V5==;BlobEndpoint=http://127.0.0.1:1/a;";
        for variables in [
            &[("AZURE_STORAGE_CONNECTION_STRING", text)][..],
            &[("AZURE_STORAGE_ACCOUNT", "a"), ("AZURE_STORAGE_KEY", "a2V5==")],
        ] {
            let found = resolved("az", variables).unwrap();
            assert_eq!(
                [&found["AZURE_STORAGE_ACCOUNT_NAME"], &found["AZURE_STORAGE_ACCOUNT_KEY"]],
                ["a", "a2V5=="]
            );
        }
        assert!(resolved("az", &[("AZURE_STORAGE_CONNECTION_STRING", "AccountName=a")]).is_err());
    }

    #[test]
    fn a_google_external_account_is_refused_by_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, r#"{"type": "external_account"}"#).unwrap();
        let error =
            resolved("gs", &[("GOOGLE_APPLICATION_CREDENTIALS", file.path().to_str().unwrap())]).unwrap_err();
        assert!(error.contains("external_account"), "{error}");
    }
}
