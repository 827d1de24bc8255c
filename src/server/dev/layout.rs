//! Where a development cluster keeps its things, and what it remembers of its first start.
//!
//! ```text
//! D/dev.json           first settings, added nodes        D/endpoints        URLs, comma-separated, one line
//! D/control            unix socket of the living parent   D/lock             held by the living parent
//! D/node-<id>/{pid,log,data}                              D/certs            with --tls
//! ```

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use evershard_api::access::can_tell_users;
use evershard_config::Durability;
use evershard_security::Authority;
use serde::{Deserialize, Serialize};

use super::{DevArgs, DevError};

/// Servers of one development cluster.
const NODES_MAX: u64 = 64;

/// The directory of a development cluster.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    dir: PathBuf,
}

impl Layout {
    pub(crate) fn new(dir: &Path) -> Result<Self, DevError> {
        let dir = std::path::absolute(dir).map_err(|source| DevError::File {
            action: "use",
            path: dir.to_path_buf(),
            source,
        })?;
        Ok(Layout { dir })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn settings(&self) -> PathBuf {
        self.dir.join("dev.json")
    }

    pub(crate) fn endpoints(&self) -> PathBuf {
        self.dir.join("endpoints")
    }

    pub(crate) fn authority(&self) -> Authority {
        Authority::at(self.dir.join("certs"))
    }

    pub(crate) fn lock(&self) -> PathBuf {
        self.dir.join("lock")
    }

    pub(crate) fn control(&self) -> PathBuf {
        self.dir.join("control")
    }

    pub(crate) fn node(&self, node: u64) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub(crate) fn pid(&self, node: u64) -> PathBuf {
        self.node(node).join("pid")
    }

    pub(crate) fn log(&self, node: u64) -> PathBuf {
        self.node(node).join("log")
    }

    pub(crate) fn data(&self, node: u64) -> PathBuf {
        self.node(node).join("data")
    }

    pub(crate) fn create_dir(&self, path: &Path) -> Result<(), DevError> {
        fs::create_dir_all(path).map_err(|source| DevError::File {
            action: "create",
            path: path.to_path_buf(),
            source,
        })
    }

    /// Refuses a directory without a cluster in which the cluster's files would replace others.
    pub(crate) fn expect_own(&self) -> Result<(), DevError> {
        let files = [self.lock(), self.control(), self.endpoints(), self.endpoints().with_extension("part")];
        // A first start that failed leaves an empty lock.
        let has_content =
            |path: &PathBuf| path.symlink_metadata().is_ok_and(|it| !it.is_file() || it.len() > 0);
        match files.into_iter().chain((1..=NODES_MAX).map(|node| self.node(node))).find(has_content) {
            Some(path) if !self.settings().exists() => Err(DevError::Invalid {
                what: format!(
                    "{} exists, and belongs to no cluster: choose another directory",
                    path.display()
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Replaces a small file whole: readers see the old one or the new one.
    pub(crate) fn write(&self, path: &Path, content: &str) -> Result<(), DevError> {
        let part = path.with_extension("part");
        let write = || -> std::io::Result<()> {
            let mut file = fs::File::create(&part)?;
            file.write_all(content.as_bytes())?;
            file.sync_all()?;
            fs::rename(&part, path)
        };
        write().map_err(|source| DevError::File { action: "write", path: path.to_path_buf(), source })
    }
}

/// What a development cluster was created with. Kept in `dev.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settings {
    /// At the first start; see `node_count`.
    pub(crate) nodes: u64,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) base_port: u16,
    pub(crate) durability: Durability,
    pub(crate) server_args: Vec<String>,
    /// The cluster exists: it is never created again in this directory.
    pub(crate) created: bool,
    /// Their ids follow `nodes`. Omitted while empty, so that older builds can read the file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) added: Vec<AddedNode>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tls: bool,
}

/// A node that `add-node` started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddedNode {
    /// gRPC; HTTP is on the next port.
    pub(crate) port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<String>,
}

impl Settings {
    /// The settings of the cluster in `layout`, when there is one.
    pub(crate) fn load(layout: &Layout) -> Result<Option<Self>, DevError> {
        let path = layout.settings();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DevError::File { action: "read", path, source }),
        };
        Self::parse(path, &text).map(Some)
    }

    /// Reads what [`Settings::save`] wrote. It may have been edited: ports are counted by it.
    fn parse(path: PathBuf, text: &str) -> Result<Self, DevError> {
        let settings: Self =
            serde_json::from_str(text).map_err(|source| DevError::Settings { path, source })?;
        settings.validate()?;
        Ok(settings)
    }

    /// The settings of the cluster in `layout`.
    pub(crate) fn existing(layout: &Layout) -> Result<Self, DevError> {
        Self::load(layout)?.ok_or_else(|| DevError::NoCluster { dir: layout.dir().to_path_buf() })
    }

    pub(crate) fn save(&self, layout: &Layout) -> Result<(), DevError> {
        let path = layout.settings();
        let text = serde_json::to_string_pretty(self)
            .map_err(|source| DevError::Settings { path: path.clone(), source })?;
        layout.write(&path, &(text + "\n"))
    }

    pub(crate) fn write_endpoints(&self, layout: &Layout) -> Result<(), DevError> {
        layout.write(&layout.endpoints(), &(self.addresses().join(",") + "\n"))
    }

    /// What `args` ask for, reconciled with what the directory's cluster already is.
    pub(crate) fn resolve(layout: &Layout, args: &DevArgs) -> Result<Self, DevError> {
        let mut settings = match Self::load(layout)? {
            Some(existing) => existing.keep(layout, args)?,
            None => {
                let nodes = args.nodes.unwrap_or(3);
                Settings {
                    nodes,
                    shards: args.shards.unwrap_or(8),
                    replicas: args.replicas.unwrap_or(u32::try_from(nodes.min(3)).unwrap_or(3)),
                    base_port: args.base_port.unwrap_or(7400),
                    durability: args.durability.unwrap_or(Durability::Fsync),
                    server_args: args.server_args.clone(),
                    created: false,
                    added: Vec::new(),
                    tls: args.tls,
                }
            }
        };
        // Without TLS, such a machine's servers would refuse their own user. The nodes' addresses cannot change later.
        let is_open = settings.server_args.iter().any(|flag| flag.starts_with("--insecure"));
        settings.tls |= !settings.created && !is_open && !can_tell_users();
        settings.validate()?;
        Ok(settings)
    }

    fn keep(mut self, layout: &Layout, args: &DevArgs) -> Result<Self, DevError> {
        let refuse = |field, existing: String, asked: Option<String>| match asked {
            Some(asked) if asked != existing => {
                Err(DevError::Contradiction { dir: layout.dir().to_path_buf(), field, existing, asked })
            }
            _ => Ok(()),
        };
        refuse("--nodes", self.nodes.to_string(), args.nodes.map(|n| n.to_string()))?;
        refuse("--shards", self.shards.to_string(), args.shards.map(|n| n.to_string()))?;
        refuse("--replicas", self.replicas.to_string(), args.replicas.map(|n| n.to_string()))?;
        refuse("--base-port", self.base_port.to_string(), args.base_port.map(|n| n.to_string()))?;
        refuse(
            "--durability",
            self.durability_flag().to_owned(),
            args.durability.map(|d| flag_of(d).to_owned()),
        )?;
        refuse("--tls", self.tls.to_string(), args.tls.then(|| true.to_string()))?;
        if !args.server_args.is_empty() {
            self.server_args.clone_from(&args.server_args);
        }
        Ok(self)
    }

    pub(crate) fn validate(&self) -> Result<(), DevError> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            let what = format!("--nodes is {}: from 1 to {NODES_MAX} are possible", self.nodes);
            return Err(DevError::Invalid { what });
        }
        if u64::from(self.replicas) > self.nodes {
            return Err(DevError::Invalid {
                what: format!(
                    "--replicas {} needs as many nodes, but --nodes is {}",
                    self.replicas, self.nodes
                ),
            });
        }
        if u64::from(self.base_port) + 2 * self.nodes - 1 > u64::from(u16::MAX) {
            return Err(DevError::Invalid {
                what: format!(
                    "--base-port {} is too high for {} nodes, two ports each",
                    self.base_port, self.nodes
                ),
            });
        }
        if self.node_count() > NODES_MAX {
            let what = format!("a development cluster can have at most {NODES_MAX} nodes");
            return Err(DevError::Invalid { what });
        }
        for (node, AddedNode { port, .. }) in (self.nodes + 1..).zip(&self.added) {
            if !(1..u16::MAX).contains(port) || (1..node).any(|other| self.overlaps(other, *port)) {
                let what = format!("node {node} cannot use port {port} and the next: correct dev.json");
                return Err(DevError::Invalid { what });
            }
        }
        Ok(())
    }

    /// Whether `node` uses `port` or the one after it.
    fn overlaps(&self, node: u64, port: u16) -> bool {
        self.grpc_port(node).abs_diff(port) < 2
    }

    /// The gRPC port for one more node. Skips the ports of other nodes even while these are down.
    pub(crate) fn next_port(&self, is_free: impl Fn(u16) -> bool) -> Result<u16, DevError> {
        let first = u64::from(self.base_port) + 2 * self.node_count();
        (u16::try_from(first).unwrap_or(u16::MAX)..u16::MAX)
            .step_by(2)
            .filter(|port| !self.node_ids().any(|node| self.overlaps(node, *port)))
            .find(|port| is_free(*port) && is_free(port + 1))
            .ok_or_else(|| DevError::Invalid {
                what: format!("no two free ports from {first} on: create a cluster with a lower --base-port"),
            })
    }

    /// Added nodes included.
    pub(crate) fn node_count(&self) -> u64 {
        self.nodes + self.added.len() as u64
    }

    fn added(&self, node: u64) -> Option<&AddedNode> {
        self.added.get(usize::try_from(node.checked_sub(self.nodes + 1)?).ok()?)
    }

    /// The user's server flags, with the node's own zone in place of a common one.
    pub(crate) fn server_args_of(&self, node: u64) -> Vec<String> {
        let mut args = self.server_args.clone();
        if let Some(zone) = self.added(node).and_then(|added| added.zone.as_ref()) {
            if let Some(at) = args.iter().position(|word| word == "--zone") {
                args.drain(at..args.len().min(at + 2));
            }
            args.retain(|word| !word.starts_with("--zone="));
            args.push(format!("--zone={zone}"));
        }
        args
    }

    pub(crate) fn durability_flag(&self) -> &'static str {
        flag_of(self.durability)
    }

    /// The gRPC port of a node of this cluster.
    pub(crate) fn grpc_port(&self, node: u64) -> u16 {
        match self.added(node) {
            Some(added) => added.port,
            // `validate` made sure that it fits.
            None => self.base_port + u16::try_from(2 * (node - 1)).unwrap_or(0),
        }
    }

    pub(crate) fn http_port(&self, node: u64) -> u16 {
        self.grpc_port(node) + 1
    }

    pub(crate) fn address(&self, node: u64) -> String {
        self.url(self.grpc_port(node))
    }

    pub(crate) fn url(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.tls { "https" } else { "http" })
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.node_ids().map(|node| self.address(node)).collect()
    }

    pub(crate) fn node_ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.node_count()
    }

    pub(crate) fn check_node(&self, node: u64) -> Result<(), DevError> {
        if (1..=self.node_count()).contains(&node) {
            Ok(())
        } else {
            Err(DevError::UnknownNode { node, nodes: self.node_count() })
        }
    }
}

fn flag_of(durability: Durability) -> &'static str {
    match durability {
        Durability::Fsync => "fsync",
        Durability::Memory => "memory",
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeSet;

    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    fn args(dir: &Path) -> DevArgs {
        DevArgs {
            nodes: None,
            shards: None,
            replicas: None,
            dir: dir.to_path_buf(),
            base_port: None,
            durability: None,
            tls: false,
            ready_timeout: 120,
            end_with_stdin: false,
            server_args: Vec::new(),
            command: None,
        }
    }

    #[test]
    fn a_second_start_keeps_the_settings_of_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path()).unwrap();
        let first = DevArgs { shards: Some(2), base_port: Some(9000), ..args(dir.path()) };
        Settings::resolve(&layout, &first).unwrap().save(&layout).unwrap();

        let second = Settings::resolve(&layout, &args(dir.path())).unwrap();
        assert_eq!((second.shards, second.base_port, second.nodes), (2, 9000, 3));

        let other = DevArgs { shards: Some(4), ..args(dir.path()) };
        let error = Settings::resolve(&layout, &other).unwrap_err();
        assert!(error.to_string().contains("--shards 2, not 4"), "{error}");
    }

    #[test]
    fn more_replicas_than_nodes_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path()).unwrap();
        let asked = DevArgs { nodes: Some(2), replicas: Some(3), ..args(dir.path()) };
        assert_matches!(Settings::resolve(&layout, &asked), Err(DevError::Invalid { .. }));
        let fewer = DevArgs { nodes: Some(2), ..args(dir.path()) };
        assert_eq!(Settings::resolve(&layout, &fewer).unwrap().replicas, 2);
    }

    #[test]
    fn ports_are_two_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path()).unwrap();
        let settings = Settings::resolve(&layout, &args(dir.path())).unwrap();
        assert_eq!(
            settings.addresses().join(","),
            "http://127.0.0.1:7400,http://127.0.0.1:7402,http://127.0.0.1:7404"
        );
        assert_eq!(settings.http_port(3), 7405);
        let high = DevArgs { base_port: Some(65_533), ..args(dir.path()) };
        assert_matches!(Settings::resolve(&layout, &high), Err(DevError::Invalid { .. }));
    }

    #[test]
    fn a_file_without_added_nodes_keeps_its_format() {
        let text = r#"{"nodes":3,"shards":8,"replicas":3,"base_port":7400,"durability":"fsync","server_args":[],"created":true}"#;
        let settings = Settings::parse("dev.json".into(), text).unwrap();
        assert_eq!(serde_json::to_string(&settings).unwrap(), text);
    }

    #[test]
    fn an_added_node_takes_the_next_pair_that_is_free_and_unassigned() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::resolve(&Layout::new(dir.path()).unwrap(), &args(dir.path())).unwrap();
        assert_eq!(settings.next_port(|_| true).unwrap(), 7406);
        assert_eq!(settings.next_port(|port| port != 7407).unwrap(), 7408);
        settings.added.push(AddedNode { port: 7408, zone: None });
        assert_eq!(settings.next_port(|_| true).unwrap(), 7410, "7408 belongs to node 4");
        assert!(settings.next_port(|_| false).is_err());
        settings.added.push(AddedNode { port: 7409, zone: None });
        assert!(settings.validate().unwrap_err().to_string().contains("node 5 cannot use port 7409"));
    }

    #[test]
    fn the_zone_of_an_added_node_replaces_the_common_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::resolve(&Layout::new(dir.path()).unwrap(), &args(dir.path())).unwrap();
        settings.added.push(AddedNode { port: 7406, zone: Some("b".into()) });
        for common in ["--zone a --x", "--x --zone=a", "--x"] {
            settings.server_args = common.split(' ').map(str::to_owned).collect();
            assert_eq!(settings.server_args_of(3), settings.server_args);
            assert_eq!(settings.server_args_of(4), ["--x", "--zone=b"]);
        }
    }

    /// As saved, with numbers that make sense or not.
    fn saved() -> impl Strategy<Value = Vec<u8>> {
        let nodes = prop_oneof![3 => 0..70_u64, 1 => any::<u64>()];
        let replicas = prop_oneof![3 => 0..5_u32, 1 => any::<u32>()];
        let ports = prop::collection::vec(prop_oneof![0..8_u16, 65_530..=u16::MAX, any::<u16>()], 0..3);
        (nodes, replicas, any::<(u32, u16)>(), ports).prop_map(
            |(nodes, replicas, (shards, base_port), ports)| {
                let settings = Settings {
                    nodes,
                    shards,
                    replicas,
                    base_port,
                    durability: Durability::Fsync,
                    server_args: vec!["--heartbeat-ms".to_owned(), "100".to_owned()],
                    created: true,
                    tls: false,
                    added: ports.into_iter().map(|port| AddedNode { port, zone: None }).collect(),
                };
                serde_json::to_vec_pretty(&settings).expect("as it is saved")
            },
        )
    }

    proptest! {
        /// What is read has a port of its own for every node and purpose.
        #[test]
        fn fuzz_dev_settings(bytes in prop_oneof![saved(), bytes_or_damaged(saved())]) {
            let text = String::from_utf8_lossy(&bytes);
            if let Ok(settings) = frugal(text.len(), || Settings::parse("dev.json".into(), &text)) {
                let ports = settings.node_ids().flat_map(|node| [settings.grpc_port(node), settings.http_port(node)]);
                prop_assert_eq!(ports.collect::<BTreeSet<u16>>().len() as u64, 2 * settings.node_count());
                prop_assert!(settings.check_node(settings.nodes).is_ok() && settings.check_node(0).is_err());
            }
        }
    }
}
