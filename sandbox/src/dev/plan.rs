//! Plans a development cluster, and writes all its files before any process starts.
//!
//! Its nodes run the stand-in, kctl's imitation of Kong, unless the user names a real Kong.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use kctl_net::tls::write_private;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::{Deserialize, Serialize};

use super::access::DevCredentials;
use super::ports;
use super::postgres::DevDatabase;
use crate::kong;

/// A member listens for gRPC, HTTP and Raft.
const PORTS_PER_MEMBER: usize = 3;
/// A Kong node has its Admin API, its proxy and its Status API.
const PORTS_PER_NODE: usize = 3;

/// The options of `kctl dev`.
#[derive(Clone, Debug)]
pub struct DevOptions {
    pub dir: PathBuf,
    pub members: usize,
    pub nodes: usize,
    /// Port of the first member's dashboard.
    pub port: Option<u16>,
    /// Whether to restart processes that exit.
    pub restart: bool,
    /// Version that the stand-in simulates; the newest by default.
    pub kong_version: Option<String>,
    /// A real Kong's executable, and the database made for it.
    pub kong: Option<(PathBuf, DevDatabase)>,
}

/// The addresses and paths of all processes of a cluster. It is stored as `plan.json` in `dir`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DevPlan {
    pub dir: PathBuf,
    /// Whether the supervisor restarts processes that exit.
    pub restart: bool,
    pub members: Vec<DevMember>,
    pub nodes: Vec<DevNode>,
    /// The database to drop when the cluster ends.
    pub database: Option<DevDatabase>,
    /// The entries that `dir` had before the cluster. Cleaning up leaves them there.
    #[serde(default)]
    pub kept: Vec<OsString>,
}

/// A member of the control plane: the URLs of its listeners, and its files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DevMember {
    pub id: u64,
    pub grpc: String,
    pub http: String,
    pub raft: String,
    pub data_dir: PathBuf,
    pub config: PathBuf,
}

/// A Kong with its agent: the URLs of Kong's listeners, and the files of both.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DevNode {
    pub id: String,
    /// Kong's executable.
    pub kong: PathBuf,
    pub conf: PathBuf,
    pub prefix: PathBuf,
    pub admin: String,
    pub proxy: String,
    pub status: String,
    /// Where the agent keeps its state.
    pub agent_dir: PathBuf,
    /// Where the agent places the files of plugins.
    pub lua_dir: PathBuf,
    pub agent_config: PathBuf,
}

impl DevMember {
    /// Chooses the member's addresses and creates its directory.
    fn create(id: u64, options: &DevOptions, ports: &mut ReservedPorts) -> Result<Self, Fault> {
        let home = options.dir.join(format!("members/{id}"));
        create_dir(&home)?;

        let mut http = ports.next_url("https");
        // The user may choose the port of the first dashboard. The reserved one then stays unused.
        if id == 1
            && let Some(port) = options.port
        {
            http = format!("https://127.0.0.1:{port}");
        }
        Ok(Self {
            id,
            grpc: ports.next_url("https"),
            http,
            raft: ports.next_url("https"),
            data_dir: home.join("data"),
            config: home.join("member.toml"),
        })
    }

    /// The member's table in the list of members, which every `member.toml` has.
    fn toml_table(&self) -> String {
        format!(
            "[members.{}]\ngrpc = {:?}\nhttp = {:?}\nraft = {:?}\n",
            self.id, self.grpc, self.http, self.raft
        )
    }
}

impl DevNode {
    /// Chooses the node's addresses and creates its directories below `dir`.
    fn create(
        number: usize,
        dir: &Path,
        kong: &Path,
        ports: &mut ReservedPorts,
    ) -> Result<Self, Fault> {
        let id = format!("kong-{number}");
        let home = dir.join("nodes").join(&id);
        let node = Self {
            id,
            kong: kong.to_owned(),
            conf: home.join("kong.conf"),
            prefix: home.join("prefix"),
            admin: ports.next_url("http"),
            proxy: ports.next_url("http"),
            status: ports.next_url("http"),
            agent_dir: home.join("agent"),
            lua_dir: home.join("kctl"),
            agent_config: home.join("agent.toml"),
        };
        for subdir in [&home, &node.prefix, &node.lua_dir] {
            create_dir(subdir)?;
        }
        Ok(node)
    }
}

/// The cluster's ports that no listener has been given yet.
struct ReservedPorts(std::vec::IntoIter<u16>);

impl ReservedPorts {
    /// The ports cannot run out, because [`DevPlan::make`] reserves one for each listener.
    fn next_url(&mut self, scheme: &str) -> String {
        format!("{scheme}://127.0.0.1:{}", self.0.next().unwrap_or_default())
    }
}

fn port_of(url: &str) -> &str {
    url.rsplit(':').next().unwrap_or_default()
}

fn entry_names(dir: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name()))
        .collect()
}

fn dir_fault(path: &Path, error: &io::Error) -> Fault {
    Fault::at_path(Code::DEV_DIR, path, error).hint("choose another directory with --dir")
}

/// Creates a directory with mode 0755, because Kong's workers may run as another user.
fn create_dir(dir: &Path) -> Result<(), Fault> {
    fs::create_dir_all(dir).map_err(|e| dir_fault(dir, &e))?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).map_err(|e| dir_fault(dir, &e))
}

fn write(path: &Path, text: &str) -> Result<(), Fault> {
    fs::write(path, text).map_err(|e| dir_fault(path, &e))
}

/// Writes a file that only its owner can read.
pub(super) fn write_secret(path: &Path, text: &str) -> Result<(), Fault> {
    write_private(path, text.as_bytes()).map_err(|e| dir_fault(path, &e))
}

/// Checks the cluster's size, Kong's version, and that its directory has no other cluster.
fn check_options(options: &DevOptions) -> Result<(), Fault> {
    let dir = &options.dir;
    if !matches!(options.members, 1 | 3 | 5) || !(1..=100).contains(&options.nodes) {
        return Err(Fault::new(
            Code::DEV_SIZE,
            "a cluster has 1, 3 or 5 members and 1 to 100 nodes",
        )
        .hint("kctl dev --help"));
    }
    // Only the error matters here: reject an unknown version before any file is written.
    stand_in_name(options.kong_version.as_deref())?;
    if dir.join("plan.json").exists() {
        return Err(Fault::new(
            Code::DEV_EXISTS,
            format!("{} already contains a development cluster", dir.display()),
        )
        .hint(format!("kctl dev down --dir {}", dir.display())));
    }
    Ok(())
}

/// Creates the stand-in's executable. It is a link to `kctl`, which acts as the stand-in when it is
/// started under Kong's name.
fn link_stand_in(options: &DevOptions, executable: &Path) -> Result<PathBuf, Fault> {
    let name = stand_in_name(options.kong_version.as_deref())?;
    let stand_in = options.dir.join("bin").join(name);
    symlink(executable, &stand_in).map_err(|e| dir_fault(&stand_in, &e))?;
    Ok(stand_in)
}

/// The name of the stand-in's executable, which selects the version that it simulates:
/// `kong-2.8.5`. Fails for versions before 1.2, in which kctl's sample plugin does not load.
fn stand_in_name(version: Option<&str>) -> Result<String, Fault> {
    let Some(version) = version else {
        return Ok("kong".into());
    };
    // Kong 1 ended with 1.5, so these prefixes match no later version.
    let is_too_old = ["0.", "1.0", "1.1"]
        .iter()
        .any(|old| version.starts_with(old));
    match kong::executable_name(version) {
        Some(name) if !is_too_old => Ok(name),
        _ => Err(Fault::new(
            Code::KONG_VERSION_UNKNOWN,
            format!("{version:?} is not a version of Kong from 1.2 on, such as 2.8.5"),
        )
        .hint("kctl dev --kong-version 2.8.5")),
    }
}

impl DevPlan {
    /// Makes the directories and writes every configuration file. `executable` is kctl itself.
    ///
    /// # Errors
    /// `DEV_DIR`, `DEV_EXISTS`, `NO_PORT`, `DEV_SIZE`, `KONG_VERSION_UNKNOWN`.
    pub fn make(options: &DevOptions, executable: &Path) -> Result<Self, Fault> {
        let dir = &options.dir;
        check_options(options)?;

        let kept = entry_names(dir).map_err(|e| dir_fault(dir, &e))?;
        // The empty name stands for `dir` itself, which needs the same mode.
        for subdir in ["", "bin", "log", "members", "nodes", "datastore"] {
            create_dir(&dir.join(subdir))?;
        }

        let stand_in = link_stand_in(options, executable)?;
        let kong = match &options.kong {
            Some((real_kong, _database)) => real_kong,
            None => &stand_in,
        };

        let port_count = options.members * PORTS_PER_MEMBER + options.nodes * PORTS_PER_NODE;
        let mut ports = ReservedPorts(ports::reserve(port_count)?.into_iter());
        let members = (1..=options.members as u64)
            .map(|id| DevMember::create(id, options, &mut ports))
            .collect::<Result<_, _>>()?;
        let nodes = (1..=options.nodes)
            .map(|number| DevNode::create(number, dir, kong, &mut ports))
            .collect::<Result<_, _>>()?;
        let plan = Self {
            dir: dir.clone(),
            restart: options.restart,
            members,
            nodes,
            database: options.kong.as_ref().map(|(_, database)| database.clone()),
            kept,
        };

        let credentials = DevCredentials::new(&plan.dir)?;
        plan.write_member_configs(&credentials)?;
        plan.write_context(&credentials)?;
        plan.write_node_configs(&credentials)?;
        let text = serde_json::to_string_pretty(&plan).unwrap_or_default();
        write(&plan.dir.join("plan.json"), &text)?;
        Ok(plan)
    }

    /// The ports of all members and nodes.
    pub fn ports(&self) -> Vec<u16> {
        let of_members = self
            .members
            .iter()
            .flat_map(|member| [&member.grpc, &member.http, &member.raft]);
        let of_nodes = self
            .nodes
            .iter()
            .flat_map(|node| [&node.admin, &node.proxy, &node.status]);
        of_members
            .chain(of_nodes)
            .filter_map(|url| port_of(url).parse().ok())
            .collect()
    }

    /// Deletes everything that the cluster left in its directory, and the directory unless it had
    /// something before.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn clean_up(&self) -> io::Result<()> {
        if self.kept.is_empty() {
            return fs::remove_dir_all(&self.dir);
        }
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if self.kept.contains(&entry.file_name()) {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Reads the plan of the cluster in `dir`.
    ///
    /// # Errors
    /// `DEV_NOT_FOUND` when the directory holds no cluster.
    pub fn load(dir: &Path) -> Result<Self, Fault> {
        let missing = || {
            Fault::new(
                Code::DEV_NOT_FOUND,
                format!("{} contains no development cluster", dir.display()),
            )
            .hint("check --dir")
        };
        let text = fs::read_to_string(dir.join("plan.json")).map_err(|_| missing())?;
        serde_json::from_str(&text).map_err(|_| missing())
    }

    fn endpoints(&self) -> Vec<&String> {
        self.members.iter().map(|member| &member.grpc).collect()
    }

    fn write_member_configs(&self, credentials: &DevCredentials) -> Result<(), Fault> {
        let members: String = self.members.iter().map(DevMember::toml_table).collect();
        for member in &self.members {
            let listen = |url| format!("127.0.0.1:{}", port_of(url));
            let text = format!(
                "id = {}\n\
                 data_dir = {:?}\n\
                 listen = {{ grpc = {:?}, http = {:?}, raft = {:?} }}\n\
                 {members}{}",
                member.id,
                member.data_dir,
                listen(&member.grpc),
                listen(&member.http),
                listen(&member.raft),
                credentials.member_toml()
            );
            write(&member.config, &text)?;
        }
        Ok(())
    }

    /// Writes the context file with which `kctl` reaches the cluster.
    fn write_context(&self, credentials: &DevCredentials) -> Result<(), Fault> {
        let endpoints = self.endpoints();
        let context = format!(
            "current = \"dev\"\n\n[contexts.dev]\nendpoints = {endpoints:?}\n{}",
            credentials.context_toml()
        );
        write_secret(&self.dir.join("kctl.toml"), &context)
    }

    /// Writes each node's `kong.conf`, and the configuration and certificate of its agent.
    fn write_node_configs(&self, credentials: &DevCredentials) -> Result<(), Fault> {
        let endpoints = self.endpoints();
        let datastore = match &self.database {
            Some(database) => database.kong_conf(),
            // The stand-in keeps its database in the directory that `pg_host` names.
            None => format!(
                "database = postgres\npg_host = {}\npg_database = kong\n",
                self.dir.join("datastore").display()
            ),
        };
        for node in &self.nodes {
            let conf = format!(
                "# Kong node {} of a development cluster.\n\
                 prefix = {}\n\
                 {datastore}proxy_listen = 127.0.0.1:{}\n\
                 admin_listen = 127.0.0.1:{}\n\
                 status_listen = 127.0.0.1:{}\n\
                 admin_gui_listen = off\n\
                 anonymous_reports = off\n\
                 nginx_main_worker_processes = 2\n\
                 db_update_frequency = 0.5\n\
                 worker_state_update_frequency = 0.5\n\
                 plugins = bundled\n",
                node.id,
                node.prefix.display(),
                port_of(&node.proxy),
                port_of(&node.admin),
                port_of(&node.status)
            );
            write(&node.conf, &conf)?;

            let agent = format!(
                "node = {:?}\n\
                 group = \"default\"\n\
                 control_plane = {endpoints:?}\n\
                 state_dir = {:?}\n\
                 lua_dir = {:?}\n\n\
                 [kong]\nbin = {:?}\n\
                 conf = {:?}\n\
                 prefix = {:?}\n",
                node.id, node.agent_dir, node.lua_dir, node.kong, node.conf, node.prefix
            );
            write(&node.agent_config, &agent)?;
            credentials
                .certify(&node.id)?
                .save(&node.agent_dir.join("certificates"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_kong_version_leaves_the_directory_empty() {
        let dir = tempfile::tempdir().unwrap();
        let options = DevOptions {
            dir: dir.path().to_owned(),
            members: 1,
            nodes: 1,
            port: None,
            restart: false,
            kong_version: Some("0.14.1".into()),
            kong: None,
        };
        let fault = DevPlan::make(&options, Path::new("kctl")).unwrap_err();
        assert_eq!(fault.code, Code::KONG_VERSION_UNKNOWN);
        assert!(entry_names(dir.path()).unwrap().is_empty());
    }
}
