//! Finds the Kong for `--local`, and checks that nothing else manages it.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_doctor::discovery::{self, Installation};
use kctl_node_agent::config::{Config, KongSection};
use kctl_node_agent::directory_lock::DirectoryLock;
use kctl_node_agent::gateway::process::{self, ProcessTree};
use kctl_node_agent::ledger::Ledger;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use toml_edit::{DocumentMut, value};

use super::Request;
use super::directory::{self, Directory};
use crate::fail::Outcome;
use crate::paths::AGENT_CONFIG;

const NEW_CONFIG: &str = "\
# Written by `kctl --local`, which keeps your changes. It takes the keys of an agent's configuration.
node = \"local\"

[kong]
";

/// The agent's configuration, and the lock that keeps other agents away from its Kong.
pub async fn find(directory: &Directory, request: &Request) -> Outcome<(Config, DirectoryLock)> {
    let path = directory.config();
    let text = if path.exists() {
        fs::read_to_string(&path)?
    } else {
        NEW_CONFIG.to_owned()
    };
    let known = Config::parse(&text, &path)?.kong;

    let kong = discover(&known, request).await?;
    check_same(directory, &known, &kong)?;
    check_no_agent(directory, &kong)?;
    let lock = DirectoryLock::on(&[&kong.prefix]).map_err(|_| has_agent(&kong))?;
    check_user(&kong)?;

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
    Ok((
        Config {
            state_dir: directory.agent(),
            lua_dir: directory.lua(),
            ..Config::parse(&text, &path)?
        },
        lock,
    ))
}

async fn discover(known: &KongSection, request: &Request) -> Outcome<Installation> {
    let absolute = |path: &Option<PathBuf>| path.as_ref().map(std::path::absolute).transpose();
    let conf = absolute(&request.conf)?;
    let prefix = absolute(&request.prefix)?;
    let is_known = conf
        .as_ref()
        .zip(known.conf.as_ref())
        .is_none_or(|(conf, known)| process::is_same(conf, known));
    let told = KongSection {
        prefix: prefix
            .map(|prefix| prefix.components().collect())
            .or(known.prefix.clone().filter(|_| is_known)),
        conf: conf.or(known.conf.clone()),
        // An upgrade of Kong may have moved it.
        bin: None,
        ..known.clone()
    };

    let found = match discovery::kong(&told).await {
        // `sudo` has a PATH of its own.
        Err(fault) if fault.code == Code::KONG_NOT_FOUND && known.bin.is_some() => {
            discovery::kong(&KongSection {
                bin: known.bin.clone(),
                ..told
            })
            .await
        }
        found => found,
    };
    found.map_err(|fault| match fault.code {
        Code::KONG_NOT_FOUND => fault
            .hint("install Kong first, or add the directory of its executable to PATH")
            .into(),
        Code::CONF_MISSING => fault
            .hint("name the file that Kong is started with: --conf FILE")
            .into(),
        _ => fault.into(),
    })
}

/// A directory without plugins may change to another Kong, so a wrong `--conf` does no harm.
fn check_same(
    directory: &Directory,
    known: &KongSection,
    kong: &Installation,
) -> Result<(), Fault> {
    let Some(conf) = known
        .conf
        .as_ref()
        .filter(|conf| !process::is_same(conf, &kong.conf))
    else {
        return Ok(());
    };
    let spec = Ledger::peek(&directory.agent())
        .ok()
        .and_then(|state| state.spec);
    if spec.is_none_or(|spec| spec.plugins.is_empty() && spec.configs.is_none()) {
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

/// Finds an agent that does not run now, and plugins from another directory of `--local`.
fn check_no_agent(directory: &Directory, kong: &Installation) -> Result<(), Fault> {
    let agent = Config::load(Path::new(AGENT_CONFIG));
    if agent.as_ref().is_ok_and(|agent| {
        agent
            .kong()
            .is_ok_and(|its| process::is_same(&its.prefix, &kong.prefix))
    }) {
        return Err(has_agent(kong));
    }

    // A machine that has left its cluster keeps the plugins in the agent's usual directory.
    let left_behind = Config::parse("", Path::new(""))?.lua_dir;
    let is_free = |dir: &PathBuf| {
        *dir == directory.lua() || (*dir == left_behind && !Path::new(AGENT_CONFIG).exists())
    };
    let Some(other) = directory::lua_dirs_in(&kong.conf)
        .into_iter()
        .find(|dir| !is_free(dir))
    else {
        return Ok(());
    };
    let Some(root) = directory::around(&other) else {
        return Err(has_agent(kong));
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

fn has_agent(kong: &Installation) -> Fault {
    let message = format!(
        "the Kong in {} has an agent, so a cluster manages it",
        kong.prefix.display()
    );
    Fault::new(Code::AGENT_RUNNING, message)
        .hint("leave --local out, and name a target such as --all-nodes")
}

fn check_user(kong: &Installation) -> Result<(), Fault> {
    let me = rustix::process::geteuid();
    match ProcessTree::of(&kong.prefix).map(|tree| tree.rights.user) {
        Some(user) if user != me.as_raw() && !me.is_root() => {
            let message = format!("the Kong in {} runs as user {user}", kong.prefix.display());
            Err(Fault::new(Code::WRONG_USER, message)
                .hint("run the command as that user, or with sudo"))
        }
        _ => Ok(()),
    }
}
