//! Finds the Kong for `--local`, and checks that nothing else manages it.
//!
//! The paths that it finds are stored in local.toml, so that later commands need no `--conf`.

use std::path::{Path, PathBuf};

use kctl_client::CommandOutcome;
use kctl_client::paths::{AGENT_CONFIG, find_lua_dirs};
use kctl_doctor::discovery::{self, DiscoveredKong};
use kctl_host::directory_lock::DirectoryLock;
use kctl_kong::process::{self, ProcessTree};
use kctl_node_agent::config::{KongSection, NodeAgentConfig};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use toml_edit::{DocumentMut, value};

use super::LocalRequest;
use super::directory::{self, LocalDirectory};

const NEW_CONFIG: &str = "\
# Written by `kctl --local`, which keeps your changes. It takes the keys of an agent's configuration.
node = \"local\"

[kong]
";

/// Finds Kong and writes its paths to local.toml. Returns the configuration for the embedded agent,
/// and the lock that keeps other agents away from this Kong.
pub(crate) async fn find(
    directory: &LocalDirectory,
    request: &LocalRequest,
) -> CommandOutcome<(NodeAgentConfig, DirectoryLock)> {
    let path = directory.config();
    let text = if path.exists() {
        kctl_net::file::read_settings(&path)?
    } else {
        NEW_CONFIG.to_owned()
    };
    let stored = NodeAgentConfig::parse(&text, &path)?.kong;

    let kong = discover(&stored, request).await?;
    ensure_same_kong(directory, &stored, &kong)?;
    ensure_no_agent(&kong)?;
    ensure_no_other_lua_dir(directory, &kong)?;
    let lock = DirectoryLock::acquire(&[&kong.prefix]).map_err(|_| agent_error(&kong))?;
    ensure_user_may_control(&kong)?;

    // Store the paths for later commands.
    let mut document: DocumentMut = text
        .parse()
        .map_err(|e| Fault::new(Code::CONFIG_INVALID, format!("{e}")))?;
    for (key, path) in [
        ("bin", &kong.bin),
        ("conf", &kong.conf),
        ("prefix", &kong.prefix),
    ] {
        document["kong"][key] = value(&*path.to_string_lossy());
    }
    let text = document.to_string();
    directory.prepare(&text)?;

    let config = NodeAgentConfig {
        state_dir: directory.agent(),
        lua_dir: directory.lua(),
        ..NodeAgentConfig::parse(&text, &path)?
    };
    Ok((config, lock))
}

/// Finds Kong from the options and the stored paths; the options win.
async fn discover(stored: &KongSection, request: &LocalRequest) -> CommandOutcome<DiscoveredKong> {
    let hints = merge_paths(stored, request)?;
    let result = match discovery::find_kong(&hints).await {
        // Fall back on the stored executable, because `sudo` has a PATH of its own.
        Err(fault) if fault.code == Code::KONG_NOT_FOUND && stored.bin.is_some() => {
            discovery::find_kong(&KongSection {
                bin: stored.bin.clone(),
                ..hints
            })
            .await
        }
        result => result,
    };
    result.map_err(|fault| match fault.code {
        Code::KONG_NOT_FOUND => fault
            .hint("install Kong first, or add the directory of its executable to PATH")
            .into(),
        Code::CONF_MISSING => fault
            .hint("name the file that Kong is started with: --conf FILE")
            .into(),
        _ => fault.into(),
    })
}

fn merge_paths(stored: &KongSection, request: &LocalRequest) -> CommandOutcome<KongSection> {
    let absolute = |path: &Option<PathBuf>| path.as_ref().map(std::path::absolute).transpose();
    let conf = absolute(&request.conf)?;
    let prefix = absolute(&request.prefix)?;
    // The stored prefix belongs to the stored kong.conf, so ignore it if `--conf` names another.
    let stored_prefix = match (&conf, &stored.conf) {
        (Some(conf), Some(stored_conf)) if !process::is_same_path(conf, stored_conf) => None,
        _ => stored.prefix.clone(),
    };
    Ok(KongSection {
        // Collecting the components drops a trailing slash.
        prefix: prefix
            .map(|prefix| prefix.components().collect())
            .or(stored_prefix),
        conf: conf.or(stored.conf.clone()),
        // Search for the executable again, because an upgrade of Kong may have moved it.
        bin: None,
        ..stored.clone()
    })
}

/// Fails if the directory has the plugins of another Kong. A directory that manages nothing yet may
/// switch to another Kong, so that the user can correct a wrong `--conf`.
fn ensure_same_kong(
    directory: &LocalDirectory,
    stored: &KongSection,
    kong: &DiscoveredKong,
) -> Result<(), Fault> {
    let Some(conf) = &stored.conf else {
        return Ok(());
    };
    if process::is_same_path(conf, &kong.conf) {
        return Ok(());
    }
    if !manages_anything(directory) {
        return Ok(());
    }

    let message = format!(
        "{} has the plugins of the Kong of {}",
        directory.root().display(),
        conf.display()
    );
    Err(Fault::new(Code::ALREADY_SET_UP, message)
        .hint("for another Kong, set KCTL_LOCAL_DIR to another directory"))
}

/// Whether the agent's state file (the ledger) lists plugins or configurations to manage.
fn manages_anything(directory: &LocalDirectory) -> bool {
    let state = Ledger::peek(&directory.agent()).ok();
    match state.and_then(|state| state.spec) {
        Some(spec) => !spec.plugins.is_empty() || spec.configs.is_some(),
        None => false,
    }
}

/// Fails if this Kong has an agent, even a stopped one.
fn ensure_no_agent(kong: &DiscoveredKong) -> Result<(), Fault> {
    if let Ok(agent) = NodeAgentConfig::load(Path::new(AGENT_CONFIG))
        && let Ok(agent_kong) = agent.kong()
        && process::is_same_path(&agent_kong.prefix, &kong.prefix)
    {
        return Err(agent_error(kong));
    }
    Ok(())
}

/// Fails if kong.conf loads plugins from the directory of an agent, or of another `--local`.
fn ensure_no_other_lua_dir(directory: &LocalDirectory, kong: &DiscoveredKong) -> Result<(), Fault> {
    // An empty configuration has the agent's defaults.
    let default_lua_dir = NodeAgentConfig::parse("", Path::new(""))?.lua_dir;
    let is_allowed = |dir: &PathBuf| {
        // A machine that has left its cluster has no agent, but keeps that agent's plugins.
        let is_from_former_agent = *dir == default_lua_dir && !Path::new(AGENT_CONFIG).exists();
        *dir == directory.lua() || is_from_former_agent
    };
    let Some(other) = find_lua_dirs(&kong.conf)
        .into_iter()
        .find(|dir| !is_allowed(dir))
    else {
        return Ok(());
    };
    // A Lua directory of kctl that is not from `--local` belongs to an agent.
    let Some(root) = directory::find_root_of(&other) else {
        return Err(agent_error(kong));
    };

    let message = format!(
        "the plugins of this Kong are in {}, not in {}",
        root.display(),
        directory.root().display()
    );
    Err(Fault::new(Code::ALREADY_SET_UP, message).hint(format!(
        "run the command as the owner of that directory, with KCTL_LOCAL_DIR={}",
        root.display()
    )))
}

fn agent_error(kong: &DiscoveredKong) -> Fault {
    let message = format!(
        "the Kong in {} has an agent, so a cluster manages it",
        kong.prefix.display()
    );
    Fault::new(Code::AGENT_RUNNING, message)
        .hint("leave --local out, and name a target such as --all-nodes")
}

/// Fails if Kong runs as another user, unless kctl runs as root.
fn ensure_user_may_control(kong: &DiscoveredKong) -> Result<(), Fault> {
    let own_user = rustix::process::geteuid();
    match ProcessTree::of(&kong.prefix).map(|tree| tree.rights.user) {
        Some(user) if user != own_user.as_raw() && !own_user.is_root() => {
            let message = format!("the Kong in {} runs as user {user}", kong.prefix.display());
            Err(Fault::new(Code::WRONG_USER, message)
                .hint("run the command as that user, or with sudo"))
        }
        _ => Ok(()),
    }
}
