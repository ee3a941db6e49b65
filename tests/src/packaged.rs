//! A fixture for tests of users and permissions. It converts a node of a development cluster to
//! look as if Kong were installed from its Linux package: Kong's configuration, prefix and
//! executable belong to Kong's user, and the agent runs as root.
//!
//! This Kong also listens on port 443, with a TLS key that only root and one group can read.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::cluster::{Cluster, KctlOutput, kctl_binary};
use crate::daemon::Daemon;
use crate::dev_node::DevNode;
use crate::extra_nodes::agent_config;
use crate::kong_nodes::{restart_with_settings, stop_kong};
use crate::process::stop;
use crate::skip;

/// Kong's user. nginx needs an account with a group of the same name, and every Linux has this one.
pub const KONG_ACCOUNT: &str = "daemon";
/// A local user who has nothing to do with Kong.
pub const UNRELATED_UID: u32 = 4242;
/// The group that may read the TLS key. Kong's account is not a member: the process gets the group
/// from the command that starts it.
pub const KEY_GROUP: u32 = 4300;

/// Who runs Kong's master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Master {
    Root,
    /// With [`KEY_GROUP`], and the capability for low ports.
    KongsUser,
}

#[derive(Debug)]
pub struct PackagedNode {
    /// Its entry of `dev.json`, with the new paths.
    pub node: DevNode,
    /// The directory that holds all files of the node. It belongs to root.
    pub home: PathBuf,
    /// The agent's configuration file.
    pub config: PathBuf,
    agent: Option<Daemon>,
}

/// Whether this process can act as other users. Skips the test otherwise.
pub fn can_switch_users() -> bool {
    let is_root = fs::metadata("/proc/self").unwrap().uid() == 0;
    if !is_root {
        skip("only root can run Kong as another user");
    }
    is_root
}

pub fn kong_user_id() -> u32 {
    run(Command::new("id").args(["-u", KONG_ACCOUNT]))
        .trim()
        .parse()
        .unwrap()
}

/// Builds a command that runs a line of bash as `user`, in `directory`.
pub fn shell_as(user: u32, directory: &Path, line: &str) -> Command {
    let mut command = Command::new("bash");
    command
        .args(["-ec", line])
        .uid(user)
        .gid(user)
        .current_dir(directory)
        .env_remove("BASH_ENV");
    command
}

pub fn write_with_mode(path: &Path, content: &str, mode: u32) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Makes Kong's user the owner of `path` and all below it, as the package's install script does.
pub fn chown_to_kong(path: &Path) {
    // Ignore failures, because a running Kong may delete a file during the walk.
    let _ = Command::new("chown")
        .args(["-R", &format!("{KONG_ACCOUNT}:")])
        .arg(path)
        .output();
    let _ = Command::new("chmod").args(["-R", "g=u"]).arg(path).output();
    assert_eq!(fs::symlink_metadata(path).unwrap().uid(), kong_user_id());
}

#[track_caller]
fn run(command: &mut Command) -> String {
    KctlOutput::from(command.output().unwrap()).ok()
}

impl PackagedNode {
    /// Converts a node of a cluster with `--no-restart`. Kong runs afterwards, but no agent.
    pub fn convert(cluster: &Cluster, id: &str, master: Master) -> Self {
        let original_node = cluster.node(id);
        let is_agent_running = original_node.agent_pid != 0;
        if is_agent_running {
            stop(&original_node.agent_pid);
        }
        stop_kong(&original_node);

        let config = agent_config(&original_node);
        let home = config.parent().unwrap().to_owned();
        let mut packaged = Self {
            node: original_node,
            home,
            config,
            agent: None,
        };
        packaged.move_configuration();
        let [certificate, key] = packaged.create_key();
        packaged.wrap_executable();
        chown_to_kong(&cluster.dir.join("datastore"));
        packaged.upgrade_package();

        if master == Master::KongsUser {
            let line = format!(
                "setpriv --reuid {KONG_ACCOUNT} --regid {KONG_ACCOUNT} --groups {KEY_GROUP} \
                 --inh-caps +net_bind_service --ambient-caps +net_bind_service env -C /"
            );
            // `run_kong` puts this line before every command of Kong.
            packaged.node.supervisor = line;
        }

        let listen = packaged.proxy_listen_with_tls();
        restart_with_settings(
            &packaged.node,
            &[
                ("proxy_listen", &listen),
                ("ssl_cert", &certificate),
                ("ssl_cert_key", &key),
                ("nginx_user", KONG_ACCOUNT),
            ],
        );
        packaged
    }

    /// The value of `proxy_listen`: the node's proxy address, and port 443. All nodes use that
    /// port, so each derives its own loopback address from its unique proxy port.
    fn proxy_listen_with_tls(&self) -> String {
        let proxy = self.node.proxy.trim_start_matches("http://");
        let (_, port) = proxy.rsplit_once(':').unwrap();
        let [high, low] = port.parse::<u16>().unwrap().to_be_bytes();
        format!("{proxy}, 127.1.{high}.{low}:443 ssl")
    }

    /// Moves kong.conf, and copies the files that it names, into `etc`.
    fn move_configuration(&mut self) {
        let etc = self.home.join("etc");
        fs::create_dir(&etc).unwrap();
        let mut conf = String::new();
        for line in fs::read_to_string(&self.node.conf).unwrap().lines() {
            conf += &match line.split_once(" = ") {
                Some((
                    key @ ("declarative_config" | "cluster_cert" | "cluster_cert_key"),
                    file,
                )) => {
                    let copy = etc.join(Path::new(file).file_name().unwrap());
                    fs::copy(file, &copy).unwrap();
                    format!("{key} = {}\n", copy.display())
                }
                _ => format!("{line}\n"),
            };
        }
        write_with_mode(&etc.join("kong.conf"), &conf, 0o640);
        self.node.conf = self.replace_path(&self.node.conf, &etc.join("kong.conf"));
    }

    /// Writes a certificate and its key, and returns their paths in this order.
    fn create_key(&self) -> [String; 2] {
        let [certificate, key] =
            ["tls.crt", "tls.key"].map(|name| self.home.join(name).display().to_string());
        let certified_key = rcgen::generate_simple_self_signed(["localhost".into()]).unwrap();
        write_with_mode(Path::new(&certificate), &certified_key.cert.pem(), 0o644);
        write_with_mode(
            Path::new(&key),
            &certified_key.signing_key.serialize_pem(),
            0o640,
        );
        chown(&key, None, Some(KEY_GROUP)).unwrap();
        [certificate, key]
    }

    /// Replaces Kong's executable with a script that records the user and the variables of each
    /// call.
    fn wrap_executable(&mut self) {
        let mut real_kong = PathBuf::from(&self.node.kong);
        let is_closed_to_others = |path: &Path| fs::metadata(path).unwrap().mode() & 0o001 == 0;
        // The stand-in may be built in root's home, which Kong's user cannot enter.
        if fs::canonicalize(&real_kong)
            .unwrap()
            .ancestors()
            .any(is_closed_to_others)
        {
            run(Command::new("cp").arg(&real_kong).arg(&self.home));
            real_kong = self.home.join(real_kong.file_name().unwrap());
        }
        self.clear_calls();
        let script = format!(
            "#!/bin/sh\n{{ echo \"call by $(id -u)\"; export -p; }} >>'{}'\nexec '{}' \"$@\"\n",
            self.home.join("calls").display(),
            real_kong.display()
        );
        write_with_mode(&self.home.join("bin/kong"), &script, 0o755);
        self.node.kong = self.replace_path(&self.node.kong, &self.home.join("bin/kong"));
    }

    /// Replaces a path in the agent's configuration. Returns the new one, for the field of `node`.
    #[must_use]
    pub fn replace_path(&self, former: &str, new: &Path) -> String {
        let config = fs::read_to_string(&self.config).unwrap();
        // With their quotes, so that longer paths stay as they are.
        let edited = config.replace(&json!(former).to_string(), &json!(new).to_string());
        fs::write(&self.config, edited).unwrap();
        new.display().to_string()
    }

    /// Gives Kong's files to its user again, as an upgrade of the package does.
    pub fn upgrade_package(&self) {
        for directory in [
            self.home.join("etc"),
            self.home.join("bin"),
            PathBuf::from(&self.node.prefix),
        ] {
            chown_to_kong(&directory);
        }
    }

    /// The recorded calls of Kong's executable: for each, `call by USER` and then its variables.
    pub fn calls(&self) -> String {
        fs::read_to_string(self.home.join("calls")).unwrap()
    }

    pub fn clear_calls(&self) {
        write_with_mode(&self.home.join("calls"), "", 0o666);
    }

    /// Runs a line of bash as Kong's user, in the node's home.
    #[track_caller]
    pub fn run_as_kong(&self, line: &str) {
        run(&mut shell_as(kong_user_id(), &self.home, line));
    }

    /// Starts the agent, and waits until it has observed Kong and reached a member.
    pub fn start_agent(&mut self) {
        let agent = Daemon::agent(&self.config);
        agent.wait_for_log("connected");
        self.agent = Some(agent);
    }

    pub fn stop_agent(&mut self) {
        if let Some(agent) = self.agent.take() {
            agent.stop();
        }
    }

    /// Stops the agent and Kong, as before a reboot.
    pub fn shut_down(&mut self) {
        self.stop_agent();
        stop_kong(&self.node);
    }

    /// Builds the command that corrects the node's plugins before Kong starts.
    pub fn boot_gate(&self) -> Command {
        let mut command = Command::new(kctl_binary());
        command
            .args(["node-agent", "sync", "--once", "--config"])
            .arg(&self.config);
        command
    }
}
