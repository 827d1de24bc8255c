//! A directory with a CA, the node certificates that it signed, and tokens. All methods block on the disk.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use crate::access_list::hex;
use crate::node_tls::{Loaded, server_name};
use crate::{AccessList, Credentials, Grant, NODE_NAME, NodeFiles, Role, SecurityError, hash_token, pem};

/// How long node certificates are valid by default.
pub const DEFAULT_DAYS: u32 = 365;
const CA_DAYS: u32 = 3650;
const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// What a new token allows. A [`Role`] converts to that role on the whole cluster, without an expiry.
#[derive(Debug, Clone, Default)]
pub struct Permissions {
    /// The role on the whole cluster.
    pub role: Option<Role>,
    /// The roles in single namespaces.
    pub namespaces: BTreeMap<String, Role>,
    /// Unix time in seconds.
    pub expires_at: Option<u64>,
}

impl From<Role> for Permissions {
    fn from(role: Role) -> Self {
        Permissions { role: Some(role), ..Self::default() }
    }
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Authority {
    dir: PathBuf,
}

impl Authority {
    /// Does not touch the directory.
    #[must_use]
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Authority { dir: dir.into() }
    }

    /// The CA certificate, for clients.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// The access file, for servers.
    #[must_use]
    pub fn access_file(&self) -> PathBuf {
        self.dir.join("access.toml")
    }

    /// The file of the token `name`.
    #[must_use]
    pub fn token_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.token"))
    }

    /// For a client that holds the token `name`.
    #[must_use]
    pub fn credentials(&self, name: &str) -> Credentials {
        Credentials { ca_file: Some(self.ca_file()), token: None, token_file: Some(self.token_file(name)) }
    }

    /// The files of the node certificate whose first host is `host`.
    #[must_use]
    pub fn node_files(&self, host: &str) -> NodeFiles {
        NodeFiles::in_directory(&self.dir.join(host.trim_start_matches("*.")))
    }

    /// The flags that start a server with that certificate.
    #[must_use]
    pub fn server_flags(&self, host: &str) -> Vec<String> {
        let NodeFiles { cert, key, ca } = self.node_files(host);
        let flags =
            [("tls-cert", cert), ("tls-key", key), ("tls-ca", ca), ("access-file", self.access_file())];
        flags.into_iter().map(|(flag, path)| format!("--{flag}={}", path.display())).collect()
    }

    /// Creates the CA and one token per role, named after it.
    ///
    /// # Errors
    /// The directory already holds a CA or an access file, or cannot be written.
    pub fn init(&self) -> Result<(), SecurityError> {
        let _lock = self.lock()?;
        let key_file = self.dir.join("ca.key");
        if let Some(found) =
            [&key_file, &self.ca_file(), &self.access_file()].into_iter().find(|path| path.exists())
        {
            return Err(SecurityError::file(found, "exists already and is never overwritten"));
        }
        let key = KeyPair::generate().map_err(invalid)?;
        let certificate = ca_params().self_signed(&key).map_err(invalid)?;
        let grants = Role::ALL.into_iter().map(|role| self.new_token(&role.to_string(), role.into()));
        self.write_list(&AccessList { grants: grants.collect::<Result<_, _>>()? })?;
        write(&key_file, &key.serialize_pem(), SECRET)?;
        write(&self.ca_file(), &certificate.pem(), PUBLIC)
    }

    /// Creates the CA if there is none, and a fresh certificate for servers on 127.0.0.1.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn prepare_loopback(&self) -> Result<(), SecurityError> {
        if !self.ca_file().exists() {
            self.init()?;
        }
        self.issue(&["127.0.0.1", "localhost"], DEFAULT_DAYS).map(drop)
    }

    /// Checks the arguments of [`Authority::issue`].
    ///
    /// # Errors
    /// No host, or one that is not a DNS name, a wildcard or an IP address.
    pub fn check_hosts(hosts: &[&str]) -> Result<(), SecurityError> {
        if hosts.is_empty() {
            return Err(invalid("a certificate needs a host name"));
        }
        hosts.iter().try_for_each(|host| server_name(host.trim_prefix("*.")).map(drop))
    }

    /// Creates or renews a node certificate.
    ///
    /// # Errors
    /// An invalid host, or the directory holds no CA made by [`Authority::init`].
    pub fn issue(&self, hosts: &[&str], days: u32) -> Result<NodeFiles, SecurityError> {
        self.issue_until(hosts, std::time::SystemTime::now() + Duration::days(days.min(CA_DAYS).into()))
    }

    /// As [`Authority::issue`], with an exact expiry time.
    ///
    /// # Errors
    /// Also if `expiry` has passed.
    pub fn issue_until(
        &self,
        hosts: &[&str],
        expiry: std::time::SystemTime,
    ) -> Result<NodeFiles, SecurityError> {
        Self::check_hosts(hosts)?;
        let hosts: Vec<&str> = hosts.iter().map(|host| host.trim_matches(['[', ']'])).collect();
        let key_file = self.dir.join("ca.key");
        let ca_key = KeyPair::from_pem(&pem::read(&key_file)?)
            .map_err(|_| SecurityError::file(&key_file, "not a PEM private key"))?;
        let _lock = self.lock()?;
        let names: Vec<String> = hosts.iter().chain([&NODE_NAME]).map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).map_err(invalid)?;
        describe(&mut params, "Evershard node", expiry.into());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(invalid)?;
        let certificate = params.signed_by(&key, &Issuer::new(ca_params(), ca_key)).map_err(invalid)?;

        let files = self.node_files(hosts[0]);
        let texts = [certificate.pem(), key.serialize_pem(), pem::read(&self.ca_file())?];
        Loaded::check(&files, texts.clone(), NODE_NAME)?;
        create_directory(files.cert.parent().unwrap_or(&self.dir))?;
        write(&files.ca, &texts[2], PUBLIC)?;
        write(&files.key, &texts[1], SECRET)?;
        write(&files.cert, &texts[0], PUBLIC)?;
        Ok(files)
    }

    /// Creates a token and adds it to the access file.
    ///
    /// # Errors
    /// The name is invalid or taken, no role is given, or the access file is unusable.
    pub fn add_token(&self, name: &str, permissions: impl Into<Permissions>) -> Result<(), SecurityError> {
        self.change_list(|list| {
            if list.grants.iter().any(|grant| grant.name == name) {
                return Err(invalid(format!("there is already a token named {name}")));
            }
            list.grants.push(self.new_token(name, permissions.into())?);
            Ok(())
        })
    }

    /// Removes a token from the access file.
    ///
    /// # Errors
    /// There is no such token, or the access file is unusable.
    pub fn revoke_token(&self, name: &str) -> Result<(), SecurityError> {
        self.change_list(|list| {
            if !list.grants.iter().any(|grant| grant.name == name) {
                let names: Vec<&str> = list.grants.iter().map(|grant| grant.name.as_str()).collect();
                return Err(invalid(format!("there is no such token; there are: {}", names.join(", "))));
            }
            list.grants.retain(|grant| grant.name != name);
            Ok(())
        })
    }

    fn change_list(
        &self,
        change: impl FnOnce(&mut AccessList) -> Result<(), SecurityError>,
    ) -> Result<(), SecurityError> {
        // A mistyped directory is reported before the lock would create it.
        AccessList::read(&self.access_file())?;
        let _lock = self.lock()?;
        let mut list = AccessList::read(&self.access_file())?;
        change(&mut list)?;
        self.write_list(&list)
    }

    fn new_token(&self, name: &str, permissions: Permissions) -> Result<Grant, SecurityError> {
        let random: [u8; 32] =
            aws_lc_rs::rand::generate(&aws_lc_rs::rand::SystemRandom::new()).map_err(invalid)?.expose();
        let token = format!("es_{}", hex(&random));
        let Permissions { role, namespaces, expires_at } = permissions;
        let grant = Grant { name: name.to_owned(), role, sha256: hash_token(&token), expires_at, namespaces };
        grant.check()?;
        write(&self.token_file(name), &format!("{token}\n"), SECRET)?;
        Ok(grant)
    }

    fn write_list(&self, list: &AccessList) -> Result<(), SecurityError> {
        write(&self.access_file(), &toml::to_string(list).map_err(invalid)?, PUBLIC)
    }

    /// Concurrent commands could otherwise undo a revocation.
    fn lock(&self) -> Result<std::fs::File, SecurityError> {
        create_directory(&self.dir)?;
        let dir = std::fs::File::open(&self.dir).map_err(|error| SecurityError::file(&self.dir, error))?;
        dir.try_lock().map_err(|error| SecurityError::file(&self.dir, format!("cannot lock it: {error}")))?;
        Ok(dir)
    }
}

fn invalid(error: impl ToString) -> SecurityError {
    SecurityError::Invalid(error.to_string())
}

fn describe(params: &mut CertificateParams, name: &str, expiry: OffsetDateTime) {
    params.distinguished_name.push(DnType::CommonName, name);
    // Tolerates hosts whose clocks are behind.
    params.not_before = OffsetDateTime::now_utc() - Duration::hours(1);
    params.not_after = expiry;
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    describe(&mut params, "Evershard CA", OffsetDateTime::now_utc() + Duration::days(CA_DAYS.into()));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn create_directory(dir: &Path) -> Result<(), SecurityError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| SecurityError::file(dir, error))
}

/// Replaces the file atomically, because servers may be reading it.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), SecurityError> {
    let replace = || -> std::io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
        file.write_all(text.as_bytes())?;
        file.as_file().set_permissions(std::fs::Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(())
    };
    replace().map_err(|error| SecurityError::file(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeTls;

    fn authority() -> (tempfile::TempDir, Authority) {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::at(dir.path().join("certs"));
        authority.init().unwrap();
        (dir, authority)
    }

    #[test]
    fn a_certificate_is_valid_for_its_hosts_only() {
        let (_dir, authority) = authority();
        let files = authority.issue(&["*.ps.example", "10.0.0.1", "[::1]"], 30).unwrap();
        for host in ["a.ps.example", "10.0.0.1", "[::1]"] {
            let expires_at = NodeTls::load(files.clone(), host).unwrap().expires_at().unwrap();
            let left = expires_at.cast_signed() - OffsetDateTime::now_utc().unix_timestamp();
            assert!((29 * 86_400..=30 * 86_400).contains(&left), "{left}");
        }
        let error = NodeTls::load(files, "10.0.0.2").unwrap_err().to_string();
        assert!(error.contains("wrong certificate") && error.contains("10.0.0.2"), "{error}");
        for host in ["", "../up", "a:7400", "a/b"] {
            assert!(authority.issue(&[host], 30).is_err(), "{host}");
        }
    }

    #[test]
    fn mixed_up_files_are_named() {
        let ((_a, ours), (_b, theirs)) = (authority(), authority());
        let (files, other) = (ours.issue(&["a"], 1).unwrap(), theirs.issue(&["a"], 1).unwrap());
        for (files, problem) in [
            (NodeFiles { ca: other.ca, ..files.clone() }, "not signed by the configured CA"),
            (NodeFiles { key: other.key, ..files.clone() }, "does not match the private key"),
            (NodeFiles { cert: files.key.clone(), ..files.clone() }, "not a PEM certificate"),
            (NodeFiles { key: files.cert.clone(), ..files.clone() }, "private key"),
        ] {
            let error = NodeTls::load(files, "a").unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn another_certificate_of_the_same_ca_is_no_node() {
        let (_dir, authority) = authority();
        let ca_key = KeyPair::from_pem(&pem::read(&authority.dir.join("ca.key")).unwrap()).unwrap();
        let signed = |name: &str| {
            let params = CertificateParams::new([name.to_owned()]).unwrap();
            params.signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca_params(), &ca_key)).unwrap()
        };
        assert!(crate::is_node(signed(NODE_NAME).der()));
        assert!(!crate::is_node(signed("worker.example").der()));
    }

    #[test]
    fn secrets_are_private_and_never_overwritten() {
        let (_dir, authority) = authority();
        let files = authority.issue(&["a"], 1).unwrap();
        for path in [authority.dir.join("ca.key"), authority.token_file("admin"), files.key] {
            assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, SECRET, "{path:?}");
        }
        let token = pem::read(&authority.token_file("admin")).unwrap();
        assert!(authority.init().is_err() && authority.add_token("admin", Role::Read).is_err());
        assert_eq!(pem::read(&authority.token_file("admin")).unwrap(), token);
        assert!(!pem::read(&authority.access_file()).unwrap().contains(token.trim()));
    }
}
