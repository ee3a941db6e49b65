//! Builds the agent's configuration in a container.
//!
//! Options of the command line override `KCTL_…` variables, and these override an optional TOML
//! file. `kctl node-agent run`, the container's command, adds the paths of its own
//! [`ContainerDirectory`], and writes the result for the agent to read.
//!
//! Before Kong starts, the boot gate asks a member of the control plane for the node's plugins. A
//! *fallback* directory supplies plugins if no member answers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_kong::environment::Variables;
use kctl_kong::installation::locate;
use kctl_net::endpoint;
use kctl_net::tls::{JOIN_TOKEN_VAR, Token};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use toml::{Table, Value};

use super::directory::ContainerDirectory;
use super::invocation::Invocation;
use crate::boot_gate::fallback::Fallback;
use crate::config::{self, NodeAgentConfig};

pub const JOIN_TOKEN_FILE: &str = "KCTL_JOIN_TOKEN_FILE";
/// How long the boot gate waits for a member.
const DEFAULT_WAIT: Duration = Duration::from_secs(30);
/// The same with `--best-effort`. It is short because Kong serves nothing meanwhile, and a pod
/// waits once for each of its containers.
const BEST_EFFORT_WAIT: Duration = Duration::from_secs(5);
/// The same with a fallback directory. Kong then has plugins without a member, so little is lost.
const FALLBACK_WAIT: Duration = Duration::from_secs(3);

/// Options of the command line.
#[derive(Debug)]
pub struct ContainerOptions {
    /// A configuration of the agent, which the variables override.
    pub file: Option<PathBuf>,
    pub join_token: Option<String>,
    pub log_json: bool,
    pub best_effort: bool,
    pub wait: Option<Duration>,
}

#[derive(Debug)]
pub struct ContainerSettings {
    /// The keys of the agent's configuration, except the join token, which is never written to the
    /// disk.
    keys: Table,
    join_token: Option<String>,
    /// The user's TOML file, for error messages.
    origin: Option<PathBuf>,
    pub best_effort: bool,
    pub fallback: Option<Fallback>,
    /// How long the boot gate waits for a member.
    pub wait: Duration,
}

impl ContainerSettings {
    /// Merges the options, the variables and the file.
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `TOKEN_MISTYPED`, `ADDRESS_INVALID`, `INSECURE_ADDRESS`.
    pub fn read(options: &ContainerOptions, variables: &Variables) -> Result<Self, Fault> {
        let mut keys = match &options.file {
            Some(file) => read_table(file)?,
            None => Table::new(),
        };
        // Containers come and go, so the cluster may forget this node once it stays silent.
        keys.insert("ephemeral".into(), true.into());
        apply_variables(&mut keys, variables)?;

        let best_effort_variable = match non_empty(variables, "KCTL_BEST_EFFORT") {
            Some(value) => parse_bool("KCTL_BEST_EFFORT", value)?,
            None => false,
        };
        let best_effort = options.best_effort || best_effort_variable;
        let fallback = read_fallback(variables);

        let wait = choose_wait(options, variables, fallback.as_ref(), best_effort)?;
        let join_token = take_join_token(&mut keys, options, variables)?;
        Ok(Self {
            keys,
            join_token,
            origin: options.file.clone(),
            best_effort,
            fallback,
            wait,
        })
    }

    /// The path of kong.conf, if the user's TOML file sets `kong.conf`.
    pub fn conf(&self) -> Option<PathBuf> {
        self.keys
            .get("kong")?
            .get("conf")?
            .as_str()
            .map(PathBuf::from)
    }

    /// Returns the agent's configuration twice: as TOML for the disk, and parsed. Only the parsed
    /// one has the join token.
    ///
    /// # Errors
    /// Those of [`NodeAgentConfig::parse`]; `KONG_NOT_LOCATED`.
    pub fn agent_config(
        self,
        directory: &ContainerDirectory,
        invocation: &Invocation,
        prefix: &Path,
    ) -> Result<(String, NodeAgentConfig), Fault> {
        let mut keys = self.keys;
        keys.entry("state_dir")
            .or_insert(path_value(&directory.state())?);
        keys.entry("lua_dir")
            .or_insert(path_value(&directory.lua())?);

        // `NodeAgentConfig::parse` rejects a `kong` that is not a table.
        if let Value::Table(kong) = keys.entry("kong").or_insert(Table::new().into()) {
            add_kong_paths(kong, directory, invocation, prefix)?;
        }

        let text = keys.to_string();
        let origin = self
            .origin
            .as_deref()
            .unwrap_or(Path::new("the KCTL_ variables"));
        let config = NodeAgentConfig {
            join_token: self.join_token,
            is_supervised: true,
            ..NodeAgentConfig::parse(&text, origin)?
        };
        Ok((text, config))
    }
}

/// Completes the table `[kong]`. A `prefix` or `bin` from the user's file stays. `conf` always
/// names the copy of kong.conf that the agent edits.
fn add_kong_paths(
    kong: &mut Table,
    directory: &ContainerDirectory,
    invocation: &Invocation,
    prefix: &Path,
) -> Result<(), Fault> {
    kong.insert("conf".into(), path_value(&directory.kong_conf())?);
    kong.entry("prefix").or_insert(path_value(prefix)?);
    if let Some(template) = &invocation.template {
        kong.insert("nginx_conf".into(), path_value(template)?);
    }
    if !kong.contains_key("bin") {
        let bin = match &invocation.bin {
            Some(bin) => bin.clone(),
            None => locate::bin()
                .map_err(|fault| fault.hint("run this in a container of Kong's image"))?,
        };
        kong.insert("bin".into(), path_value(&bin)?);
    }
    Ok(())
}

/// How long to wait for a member: as the option says, else the variable, else a default.
fn choose_wait(
    options: &ContainerOptions,
    variables: &Variables,
    fallback: Option<&Fallback>,
    best_effort: bool,
) -> Result<Duration, Fault> {
    let default_wait = if fallback.is_some() {
        FALLBACK_WAIT
    } else if best_effort {
        BEST_EFFORT_WAIT
    } else {
        DEFAULT_WAIT
    };
    let wait_variable = non_empty(variables, "KCTL_WAIT")
        .map(config::parse_duration)
        .transpose()
        .map_err(|why| invalid(format!("KCTL_WAIT: {why}")))?;
    Ok(options.wait.or(wait_variable).unwrap_or(default_wait))
}

/// Validates the variables that stand for keys of the agent's configuration, and sets these keys.
fn apply_variables(keys: &mut Table, variables: &Variables) -> Result<(), Fault> {
    if let Some(node) = non_empty(variables, "KCTL_NODE") {
        node.parse::<NodeId>()
            .map_err(|why| invalid(format!("KCTL_NODE: {}", why.message)))?;
        keys.insert("node".into(), node.into());
    }
    if let Some(group) = non_empty(variables, "KCTL_GROUP") {
        group
            .parse::<GroupName>()
            .map_err(|why| invalid(format!("KCTL_GROUP: {}", why.message)))?;
        keys.insert("group".into(), group.into());
    }
    if let Some(after) = non_empty(variables, "KCTL_FORGET_AFTER") {
        config::parse_duration(after)
            .map_err(|why| invalid(format!("KCTL_FORGET_AFTER: {why}")))?;
        keys.insert("forget_after".into(), after.into());
    }
    if let Some(insecure) = non_empty(variables, "KCTL_INSECURE") {
        keys.insert(
            "insecure".into(),
            parse_bool("KCTL_INSECURE", insecure)?.into(),
        );
    }
    // This comes last, because its check depends on `insecure`.
    if let Some(servers) = non_empty(variables, "KCTL_SERVER") {
        set_control_plane(keys, servers)?;
    }
    Ok(())
}

/// Validates and sets the URLs of the members, which `servers` separates with commas.
fn set_control_plane(keys: &mut Table, servers: &str) -> Result<(), Fault> {
    let is_insecure = keys
        .get("insecure")
        .and_then(Value::as_bool)
        .unwrap_or_default();
    let urls: Vec<&str> = servers
        .split(',')
        .map(str::trim)
        .filter(|url| !url.is_empty())
        .collect();
    let hint = "set KCTL_SERVER=https://HOST:PORT; for http:// in a trusted network, \
         KCTL_INSECURE=true";
    for url in &urls {
        endpoint::check_dial(url, is_insecure).map_err(|fault| fault.hint(hint))?;
    }
    keys.insert("control_plane".into(), urls.into());
    Ok(())
}

/// Reads the fallback directory at every start, so that a mistake in it shows before an outage
/// makes it necessary. A broken fallback is only a warning.
fn read_fallback(variables: &Variables) -> Option<Fallback> {
    let dir = non_empty(variables, "KCTL_FALLBACK_DIR")?;
    Fallback::read(dir.as_ref())
        .inspect_err(|fault| tracing::warn!(hint = fault.hint, "KCTL_FALLBACK_DIR: {fault}"))
        .ok()
}

/// Finds and validates the join token. Removes it from `keys`, which are written to the disk.
fn take_join_token(
    keys: &mut Table,
    options: &ContainerOptions,
    variables: &Variables,
) -> Result<Option<String>, Fault> {
    let from_toml = keys
        .remove("join_token")
        .and_then(|token| token.as_str().map(str::to_owned));
    let from_option = options
        .join_token
        .clone()
        .filter(|token| !token.trim().is_empty());
    let from_variable = value_or_file(variables, JOIN_TOKEN_VAR)?;

    match from_option.or(from_variable).or(from_toml) {
        Some(token) => {
            let token = token.trim();
            token.parse::<Token>()?;
            Ok(Some(token.to_owned()))
        }
        // A token also names the members, so it is optional only if their addresses are given.
        None if keys.contains_key("control_plane") => Ok(None),
        None => Err(
            invalid("neither KCTL_JOIN_TOKEN nor KCTL_SERVER is set".into())
                .hint("on a machine with kctl: kctl node token create --uses unlimited"),
        ),
    }
}

/// The trimmed value of a variable, unless it is empty.
fn non_empty<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    variables
        .get(name)
        .map(|value| value.trim())
        .filter(|value| !value.is_empty())
}

/// The value of the variable `name`, or the content of the file that `NAME_FILE` names. An empty
/// value counts as none.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn value_or_file(variables: &Variables, name: &str) -> Result<Option<String>, Fault> {
    let get = |name: &str| variables.get(name).filter(|value| !value.trim().is_empty());
    match (get(name), get(&format!("{name}_FILE"))) {
        (Some(_), Some(_)) => {
            Err(invalid(format!("both {name} and {name}_FILE are set")).hint("unset one"))
        }
        (None, Some(file)) => match kctl_net::file::read_settings(file) {
            Ok(text) => Ok(Some(text.trim_end().to_owned()).filter(|text| !text.is_empty())),
            Err(error) => Err(invalid(format!("{name}_FILE: cannot read {file}: {error}"))
                .hint("mount the file so that the container's user can read it")),
        },
        (value, None) => Ok(value.cloned()),
    }
}

fn parse_bool(name: &str, value: &str) -> Result<bool, Fault> {
    match value.to_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(invalid(format!("{name} is {value:?}, not true or false"))),
    }
}

fn read_table(file: &Path) -> Result<Table, Fault> {
    let shown = file.display();
    let text = kctl_net::file::read_settings(file)
        .map_err(|error| invalid(format!("cannot read {shown}: {error}")))?;
    text.parse()
        .map_err(|error| invalid(format!("{shown}: {error}")))
}

/// The absolute path, without a slash at its end.
fn path_value(path: &Path) -> Result<Value, Fault> {
    let absolute = std::path::absolute(path)
        .ok()
        .map(|absolute| absolute.components().collect::<PathBuf>());
    let text = absolute.and_then(|absolute| absolute.to_str().map(Value::from));
    text.ok_or_else(|| invalid(format!("{path:?} is empty or not UTF-8")))
}

fn invalid(message: String) -> Fault {
    Fault::new(Code::CONFIG_INVALID, message).hint("kctl node-agent run --help")
}
