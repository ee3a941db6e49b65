//! Chooses the [`ClusterContext`] of a command: the control plane that it talks to.
//!
//! Flags override the environment, which overrides the configuration file.

use std::path::{Path, PathBuf};

use kctl_net::endpoint;
use kctl_net::tls::Token;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spelling::did_you_mean;

use crate::context::{ClusterContext, invalid_config, load_file};
use crate::global_flags::Global;

const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:7101";

/// The context that a login creates if it names none.
const DEFAULT_CONTEXT_NAME: &str = "default";

/// Finds the context that a command uses.
///
/// # Errors
/// `CONFIG_INVALID`, `CONTEXT_NOT_FOUND`, `ADDRESS_INVALID`, `INSECURE_ADDRESS`.
pub fn choose_context(global: &Global) -> Result<ClusterContext, Fault> {
    let mut context = match load_stored_context(global) {
        Ok(context) => context,
        // With --server, a broken file does not matter, but an unknown context still does.
        Err(fault) if !global.server.is_empty() && fault.code != Code::CONTEXT_NOT_FOUND => {
            ClusterContext::default()
        }
        Err(fault) => return Err(fault),
    };
    // --server replaces only the addresses: the context's credentials hold for any of its members.
    if !global.server.is_empty() {
        context.endpoints = global.server.clone();
    }
    if let Some(token) = token_from_environment()? {
        context.token = Some(token);
    }
    context.insecure |= global.insecure;
    for url in &context.endpoints {
        endpoint::check_dial(url, context.insecure)?;
    }
    Ok(context)
}

/// The token of `KCTL_TOKEN` or `KCTL_TOKEN_FILE`.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn token_from_environment() -> Result<Option<String>, Fault> {
    if let Ok(token) = std::env::var("KCTL_TOKEN")
        && !token.trim().is_empty()
    {
        return Ok(Some(token.trim().to_owned()));
    }
    let Some(path) = std::env::var_os("KCTL_TOKEN_FILE").filter(|path| !path.is_empty()) else {
        return Ok(None);
    };
    let token = kctl_net::file::read_settings(&path).map_err(|e| {
        Fault::new(
            Code::CONFIG_INVALID,
            format!("cannot read {}: {e}", Path::new(&path).display()),
        )
        .hint("check KCTL_TOKEN_FILE")
    });
    Ok(Some(token?.trim().to_owned()))
}

fn load_stored_context(global: &Global) -> Result<ClusterContext, Fault> {
    let default = ClusterContext {
        endpoints: vec![DEFAULT_ENDPOINT.into()],
        ..ClusterContext::default()
    };
    // The default file may be missing, but a file that the user has named must exist.
    if let Some(path) = std::env::var_os("KCTL_CONFIG")
        .map(PathBuf::from)
        .filter(|path| !path.exists())
    {
        return Err(invalid_config(&path, "there is no such file"));
    }
    let file = load_file()?;
    let Some(name) = global.context.clone().or(file.current) else {
        return Ok(default);
    };
    file.contexts
        .get(&name)
        .filter(|c| !c.endpoints.is_empty())
        .cloned()
        .ok_or_else(|| {
            Fault::new(
                Code::CONTEXT_NOT_FOUND,
                format!(
                    "there is no context {name:?} with endpoints{}",
                    did_you_mean(&name, file.contexts.keys())
                ),
            )
            .hint("kctl context list, or name another one with --context")
        })
}

/// The context that a command changes: the named one, the current one, or a new one.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn choose_name(global: &Global) -> Result<String, Fault> {
    Ok(global
        .context
        .clone()
        .or(load_file()?.current)
        .unwrap_or_else(|| DEFAULT_CONTEXT_NAME.into()))
}

/// The context in which a login at `url` stores `token`. It never replaces the token of another
/// cluster, unless the user names that context.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn choose_name_for_login(global: &Global, url: &str, token: &Token) -> Result<String, Fault> {
    let current = choose_name(global)?;
    let contexts = load_file()?.contexts;
    let is_same_cluster = |context: &ClusterContext| context.is_cluster_of(url, token);
    let is_named_by_user = global.context.is_some();
    if is_named_by_user {
        return Ok(current);
    }
    let is_free_or_same_cluster = contexts.get(&current).is_none_or(is_same_cluster);
    if is_free_or_same_cluster {
        return Ok(current);
    }
    if let Some((name, _)) = contexts
        .iter()
        .find(|(_, context)| is_same_cluster(context))
    {
        return Ok(name.clone());
    }

    // A new cluster is named after its `host:port`, with a number if that name is taken.
    let address = url.split('/').nth(2).unwrap_or(url);
    let mut name = address.to_owned();
    let mut number = 1;
    while contexts.contains_key(&name) {
        number += 1;
        name = format!("{address}-{number}");
    }
    Ok(name)
}
