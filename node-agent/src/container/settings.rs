//! Makes the agent's configuration from `KCTL_…` variables, over an optional file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::endpoint;
use kctl_net::tls::{JOIN_TOKEN, Token};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use toml::{Table, Value};

use super::directory::Directory;
use super::invocation::Invocation;
use crate::boot_gate::fallback::Fallback;
use crate::config::{self, Config};
use crate::gateway::installation::locate;
use crate::gateway::process::start_environment::Variables;

pub const JOIN_TOKEN_FILE: &str = "KCTL_JOIN_TOKEN_FILE";
/// How long the boot gate waits for a member.
const WAIT: Duration = Duration::from_secs(30);
/// The same with `--best-effort`. The gateway may be down meanwhile, and a pod waits once for each of its containers.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// The same with a fallback, with which little is lost.
const FALLBACK_WAIT: Duration = Duration::from_secs(3);

/// Options of the command line.
#[derive(Debug)]
pub struct Options {
    /// A configuration of the agent, which the variables override.
    pub file: Option<PathBuf>,
    pub join_token: Option<String>,
    pub log_json: bool,
    pub best_effort: bool,
    pub wait: Option<Duration>,
}

#[derive(Debug)]
pub struct Settings {
    /// The keys of the agent's configuration, except the join token, which is never written to the disk.
    keys: Table,
    join_token: Option<String>,
    /// The file that errors name.
    origin: Option<PathBuf>,
    pub best_effort: bool,
    pub fallback: Option<Fallback>,
    /// How long the boot gate waits for a member.
    pub wait: Duration,
}

impl Settings {
    /// # Errors
    /// `CONFIG_INVALID`, `TOKEN_MISTYPED`, `ADDRESS_INVALID`, `INSECURE_ADDRESS`.
    pub fn read(options: &Options, variables: &Variables) -> Result<Self, Fault> {
        let mut keys = options
            .file
            .as_deref()
            .map(table)
            .transpose()?
            .unwrap_or_default();
        let get = |name: &str| {
            variables
                .get(name)
                .map(|value| value.trim())
                .filter(|value| !value.is_empty())
        };

        keys.insert("ephemeral".into(), true.into());
        if let Some(node) = get("KCTL_NODE") {
            node.parse::<NodeId>()
                .map_err(|why| invalid(format!("KCTL_NODE: {}", why.message)))?;
            keys.insert("node".into(), node.into());
        }
        if let Some(group) = get("KCTL_GROUP") {
            group
                .parse::<GroupName>()
                .map_err(|why| invalid(format!("KCTL_GROUP: {}", why.message)))?;
            keys.insert("group".into(), group.into());
        }
        if let Some(after) = get("KCTL_FORGET_AFTER") {
            config::duration(after).map_err(|why| invalid(format!("KCTL_FORGET_AFTER: {why}")))?;
            keys.insert("forget_after".into(), after.into());
        }
        if let Some(insecure) = get("KCTL_INSECURE") {
            keys.insert("insecure".into(), switch("KCTL_INSECURE", insecure)?.into());
        }
        if let Some(servers) = get("KCTL_SERVER") {
            let is_insecure = keys
                .get("insecure")
                .and_then(Value::as_bool)
                .unwrap_or_default();
            let urls: Vec<&str> = servers
                .split(',')
                .map(str::trim)
                .filter(|url| !url.is_empty())
                .collect();
            urls.iter().try_for_each(|url| endpoint::check_dial(url, is_insecure)).map_err(|fault| {
                fault.hint(
                    "set KCTL_SERVER=https://HOST:PORT; for http:// in a trusted network, KCTL_INSECURE=true",
                )
            })?;
            keys.insert("control_plane".into(), urls.into());
        }

        let best_effort = get("KCTL_BEST_EFFORT")
            .map(|value| switch("KCTL_BEST_EFFORT", value))
            .transpose()?;
        let best_effort = options.best_effort || best_effort.unwrap_or_default();
        // Every start reads it, so that a mistake shows before an outage does. It keeps no container from starting.
        let warn = |fault: &Fault| tracing::warn!(hint = fault.hint, "KCTL_FALLBACK_DIR: {fault}");
        let fallback = get("KCTL_FALLBACK_DIR")
            .and_then(|dir| Fallback::read(dir.as_ref()).inspect_err(warn).ok());
        let wait = get("KCTL_WAIT").map(config::duration).transpose();
        let wait = wait.map_err(|why| invalid(format!("KCTL_WAIT: {why}")))?;
        let wait = options
            .wait
            .or(wait)
            .or(fallback.as_ref().map(|_| FALLBACK_WAIT))
            .unwrap_or(if best_effort { SHORT_WAIT } else { WAIT });

        let written = keys
            .remove("join_token")
            .and_then(|token| token.as_str().map(str::to_owned));
        let given = options
            .join_token
            .clone()
            .filter(|token| !token.trim().is_empty());
        let mounted = value_or_file(variables, JOIN_TOKEN)?;
        let join_token = given
            .or(mounted)
            .or(written)
            .map(|token| token.trim().to_owned());
        match &join_token {
            Some(token) => drop(token.parse::<Token>()?),
            None if keys.contains_key("control_plane") => {}
            None => {
                return Err(
                    invalid("neither KCTL_JOIN_TOKEN nor KCTL_SERVER is set".into())
                        .hint("on a machine with kctl: kctl node token create --uses unlimited"),
                );
            }
        }
        Ok(Self {
            keys,
            join_token,
            origin: options.file.clone(),
            best_effort,
            fallback,
            wait,
        })
    }

    /// The kong.conf that the file names.
    pub fn conf(&self) -> Option<PathBuf> {
        self.keys
            .get("kong")?
            .get("conf")?
            .as_str()
            .map(PathBuf::from)
    }

    /// The agent's configuration: as a text without the join token, and parsed with it.
    ///
    /// # Errors
    /// Those of [`Config::parse`]; `KONG_NOT_LOCATED`.
    pub fn agent_config(
        self,
        directory: &Directory,
        invocation: &Invocation,
        prefix: &Path,
    ) -> Result<(String, Config), Fault> {
        let Self {
            mut keys,
            join_token,
            origin,
            ..
        } = self;
        keys.entry("state_dir").or_insert(path(&directory.state())?);
        keys.entry("lua_dir").or_insert(path(&directory.lua())?);

        // `Config::parse` rejects a `kong` that is not a table.
        if let Value::Table(kong) = keys.entry("kong").or_insert(Table::new().into()) {
            kong.insert("conf".into(), path(&directory.kong_conf())?);
            kong.entry("prefix").or_insert(path(prefix)?);
            if let Some(template) = &invocation.template {
                kong.insert("nginx_conf".into(), path(template)?);
            }
            if !kong.contains_key("bin") {
                let bin = invocation.bin.clone().map_or_else(locate::bin, Ok);
                let bin =
                    bin.map_err(|fault| fault.hint("run this in a container of Kong's image"))?;
                kong.insert("bin".into(), path(&bin)?);
            }
        }

        let text = keys.to_string();
        let config = Config::parse(
            &text,
            origin
                .as_deref()
                .unwrap_or(Path::new("the KCTL_ variables")),
        )?;
        Ok((
            text,
            Config {
                join_token,
                is_supervised: true,
                ..config
            },
        ))
    }
}

/// The value of the variable `name`, or the content of the file that `NAME_FILE` names. An empty value counts as none.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn value_or_file(variables: &Variables, name: &str) -> Result<Option<String>, Fault> {
    let get = |name: &str| variables.get(name).filter(|value| !value.trim().is_empty());
    match (get(name), get(&format!("{name}_FILE"))) {
        (Some(_), Some(_)) => {
            Err(invalid(format!("both {name} and {name}_FILE are set")).hint("unset one"))
        }
        (None, Some(file)) => match fs::read_to_string(file) {
            Ok(text) => Ok(Some(text.trim_end().to_owned()).filter(|text| !text.is_empty())),
            Err(error) => Err(invalid(format!("{name}_FILE: cannot read {file}: {error}"))
                .hint("mount the file so that the container's user can read it")),
        },
        (value, None) => Ok(value.cloned()),
    }
}

fn switch(name: &str, value: &str) -> Result<bool, Fault> {
    match value.to_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(invalid(format!("{name} is {value:?}, not true or false"))),
    }
}

fn table(file: &Path) -> Result<Table, Fault> {
    let shown = file.display();
    let text = fs::read_to_string(file)
        .map_err(|error| invalid(format!("cannot read {shown}: {error}")))?;
    text.parse()
        .map_err(|error| invalid(format!("{shown}: {error}")))
}

/// The absolute path, without a slash at its end.
fn path(path: &Path) -> Result<Value, Fault> {
    let whole = std::path::absolute(path)
        .ok()
        .map(|whole| whole.components().collect::<PathBuf>());
    let text = whole.and_then(|whole| whole.to_str().map(Value::from));
    text.ok_or_else(|| invalid(format!("{path:?} is empty or not UTF-8")))
}

fn invalid(message: String) -> Fault {
    Fault::new(Code::CONFIG_INVALID, message).hint("kctl node-agent run --help")
}
