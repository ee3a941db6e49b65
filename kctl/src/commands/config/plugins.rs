//! The plugins that a file asks for with `_kctl`: which of them are missing, and their installation.

use std::path::Path;

use kctl_kong_config::deck::PluginRequirement;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use serde::Serialize;

use super::files::Files;
use crate::cli::{FlowArgs, SourceArgs};
use crate::commands::CommandContext;
use crate::commands::change::group_name;
use crate::commands::install::{InstallOptions, ResolvedPlugin, resolve, roll_out};
use crate::commands::read::all_plugins;
use crate::fail::Outcome;

/// A plugin to install before its configurations.
#[derive(Clone, Debug, Serialize)]
pub struct Install {
    pub plugin: String,
    /// The installed version; empty if there is none.
    pub from: String,
    pub to: String,
    /// A file that names a version asks for that one, even if it is older.
    #[serde(skip)]
    allow_downgrade: bool,
}

impl Install {
    pub fn text(&self) -> String {
        match self.from.as_str() {
            "" => format!("+ install {} {}\n", self.plugin, self.to),
            from => format!("~ install {} {from} → {}\n", self.plugin, self.to),
        }
    }
}

/// The plugins that the cluster lacks, or has in another version: as lines of a plan, and packed for [`install`].
///
/// # Errors
/// Those of packing; `CONFIG_PLUGIN_VERSION` if a source has another version than the file asks for.
pub async fn missing(ctx: &CommandContext, files: &Files) -> Outcome<(Vec<Install>, Vec<ResolvedPlugin>)> {
    let (mut installs, mut resolved) = (Vec::new(), Vec::new());
    if files.plugins.is_empty() {
        return Ok((installs, resolved));
    }

    let group = group_name(&files.request.group);
    let installed = all_plugins(&ctx.client).await?;
    for wanted in &files.plugins {
        let present = installed.iter().find(|p| p.group == group && p.name == wanted.name);
        let from = present.map(|p| p.version.clone()).unwrap_or_default();
        if present.is_some() && wanted.version.as_ref().is_none_or(|version| *version == from) {
            continue;
        }

        let source = SourceArgs {
            reference: source_of(wanted)?.into(),
            name: Some(wanted.name.clone()),
            ..SourceArgs::default()
        };
        for plugin in resolve(source, None).await? {
            let to = plugin.loaded.package.version.clone();
            check_version(wanted, &to)?;
            let allow_downgrade = wanted.version.is_some();
            installs.push(Install { plugin: wanted.name.clone(), from: from.clone(), to, allow_downgrade });
            resolved.push(plugin);
        }
    }
    Ok((installs, resolved))
}

fn check_version(wanted: &PluginRequirement, found: &str) -> Result<(), Fault> {
    let Some(version) = wanted.version.as_ref().filter(|version| *version != found) else { return Ok(()) };
    let message =
        format!("{}: the source of {} has version {found}, not {version}", wanted.place, wanted.name);
    Err(Fault::new(Code::CONFIG_PLUGIN_VERSION, message).hint("correct the version or the source"))
}

fn source_of(wanted: &PluginRequirement) -> Outcome<String> {
    let Some(source) = &wanted.source else {
        let message =
            format!("{}: {} is not installed, and the file names no source", wanted.place, wanted.name);
        return Err(Fault::new(Code::CONFIG_PLUGIN_NOT_ENABLED, message)
            .hint("add `source` with a path or URL")
            .into());
    };
    Ok(match Path::new(&wanted.place.file).parent() {
        Some(directory) if !source.contains("://") => directory.join(source).display().to_string(),
        _ => source.clone(),
    })
}

/// Installs the plugins and waits for them: together, so that every node reloads once.
pub async fn install(
    ctx: &CommandContext,
    files: &Files,
    installs: &[Install],
    plugins: Vec<ResolvedPlugin>,
    flow: &FlowArgs,
) -> Outcome {
    let flow = FlowArgs { request_id: None, detach: false, yes: true, ..flow.clone() };
    let mut options = InstallOptions::for_group(group_name(&files.request.group), flow)?;
    options.request.allow_downgrade = installs.iter().any(|install| install.allow_downgrade);
    roll_out(ctx, plugins, &options).await
}
