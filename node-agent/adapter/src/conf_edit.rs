//! Turns the plugins that a node should run into an edit of its kong.conf, and writes that edit.
//!
//! A write first saves what it overwrites, so that the agent can recover from a crash.

use std::collections::BTreeSet;

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::adapter_state::PendingEdit;
use crate::node::KongNode;
use crate::render::prepare::{has_prepare_command, prepared_path};
use crate::servers::{choose_servers, settings_of};

/// How often an edit of kong.conf is tried while another program writes the file.
const EDIT_TRIES: usize = 3;

/// The edit that makes the configuration file match `wanted`.
pub(crate) fn change_for(node: &KongNode, wanted: &WantedPlugins) -> ConfChange {
    let servers = choose_servers(node, wanted);
    ConfChange {
        add: wanted.listed.keys().map(ToString::to_string).collect(),
        remove: wanted.unlisted.iter().map(ToString::to_string).collect(),
        link_dir: wanted.link_dir.clone(),
        nginx: Some(wanted.nginx()),
        servers: Some(settings_of(node.dialect().version, &servers)),
    }
}

/// The text with `change` applied, if this Kong supports it.
///
/// # Errors
/// `NGINX_UNSUPPORTED`, `KONG_VERSION_UNSUPPORTED`, and those of the editor.
pub(crate) fn apply_change(
    node: &KongNode,
    conf: &ConfFile,
    change: &ConfChange,
) -> Result<Vec<u8>, Failure> {
    let dialect = node.dialect();
    if !dialect.can_inject_directives()
        && let Some(setting) = change.nginx.iter().flatten().next()
    {
        let version = dialect.version;
        let message = format!(
            "Kong {version} cannot pass `{setting}` from kong.conf to nginx; \
             Kong 0.15 and later can"
        );
        return Err(Failure::new(Code::NGINX_UNSUPPORTED, message));
    }
    if dialect.version.major_minor() < (2, 4)
        && let Some((plugin, _)) = change.servers.iter().flatten().next()
    {
        let message = format!(
            "Kong {} cannot run {plugin}; plugins in Go need Kong 2.4 or later",
            dialect.version
        );
        return Err(Failure::new(Code::KONG_VERSION_UNSUPPORTED, message));
    }
    conf.conf.edit(change, &node.managed_path)
}

/// The current kong.conf, and its text with the plugins of `wanted`.
pub(crate) fn edit_conf_for(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<(ConfFile, Vec<u8>), Failure> {
    read_and_edit_conf(node, &change_for(node, wanted))
}

/// The current kong.conf, and its text with `change` applied.
pub(crate) fn read_and_edit_conf(
    node: &KongNode,
    change: &ConfChange,
) -> Result<(ConfFile, Vec<u8>), Failure> {
    let conf = node.read_conf()?;
    let edited = apply_change(node, &conf, change)?;
    Ok((conf, edited))
}

/// The plugins that the text of a kong.conf lists.
pub(crate) fn parse_plugin_names(node: &KongNode, text: &[u8]) -> Result<Vec<String>, Failure> {
    NodeConf::parse(text, node.dialect().grammar)?.plugins()
}

/// Applies the change to the current kong.conf. Reads the file again and retries if another
/// program has written it in between.
pub(crate) fn write_conf(node: &KongNode, change: &ConfChange) -> Result<(), Failure> {
    let mut attempt = 1;
    loop {
        let (conf, edited) = read_and_edit_conf(node, change)?;
        // If the node has no kong.conf, `conf.text` is a template that is not on the disk yet.
        if edited == conf.text && !conf.is_new {
            return Ok(());
        }

        // Record the edit and the backup before replacing the file, so that both survive a
        // crash in between.
        record_pending_edit(node, &conf, &edited)?;
        match conf.replace(&edited) {
            Ok(()) => return Ok(()),
            Err(error) if error.code == Code::CONF_CHANGED && attempt < EDIT_TRIES => {
                attempt += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Saves what a rollback needs: the plugin names that the edit adds and removes, a backup of
/// kong.conf, and a copy of the output of the last `kong prepare`.
fn record_pending_edit(node: &KongNode, conf: &ConfFile, edited: &[u8]) -> Result<(), Failure> {
    let old_names = BTreeSet::from_iter(parse_plugin_names(node, &conf.text)?);
    let new_names = BTreeSet::from_iter(parse_plugin_names(node, edited)?);
    let pending = PendingEdit {
        added: new_names.difference(&old_names).cloned().collect(),
        removed: old_names.difference(&new_names).cloned().collect(),
        master: ProcessTree::of(node.prefix()).map(|tree| tree.master),
    };

    let backup_dir = node.config.state_dir.join("backup");
    // `None` if the newest backup has this text already.
    let backup_path = conf
        .plan_backup(&backup_dir)
        .map_err(|error| conf.write_failure(&error))?;
    let backup = backup_path.as_deref().map(|path| (path, &*conf.text));
    let kong_env_to_copy = has_prepare_command(node).then(|| prepared_path(node));
    node.state_file
        .record_intent(pending, backup, kong_env_to_copy.as_deref())
}
