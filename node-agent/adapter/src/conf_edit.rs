//! Turns the plugins that a node should run into an edit of its kong.conf. Writes no file.

use std::collections::BTreeSet;

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_kong::conf::file::ConfFile;
use kctl_protocol::codes::Code;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;

impl Kong {
    /// The edit that makes the configuration file match `wanted`.
    pub(crate) fn change_for(&self, wanted: &WantedPlugins) -> ConfChange {
        ConfChange {
            add: wanted.listed.keys().map(ToString::to_string).collect(),
            remove: wanted.unlisted.iter().map(ToString::to_string).collect(),
            link_dir: wanted.link_dir.clone(),
            nginx: Some(wanted.nginx()),
            servers: Some(self.settings_of(&self.choose_servers(wanted))),
        }
    }

    /// The text with `change` applied, if this Kong supports it.
    ///
    /// # Errors
    /// `NGINX_UNSUPPORTED`, `KONG_VERSION_UNSUPPORTED`, and those of the editor.
    pub(crate) fn apply_change(
        &self,
        conf: &ConfFile,
        change: &ConfChange,
    ) -> Result<Vec<u8>, Failure> {
        let dialect = self.node.dialect();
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
        conf.conf.edit(change, &self.node.managed_path)
    }

    /// nginx settings that kctl manages: wanted now, proven before, or in one of kctl's lines.
    pub(crate) fn managed_nginx_settings(
        &self,
        conf: &ConfFile,
        wanted: &WantedPlugins,
    ) -> BTreeSet<NginxSetting> {
        // kctl's lines are all nginx settings of kong.conf except those that the user wrote.
        let mut settings = &conf.conf.nginx() - &conf.conf.users_nginx();
        settings.extend(wanted.nginx());
        if let Some(proof) = self.node.state_file.snapshot().proof {
            settings.extend(proof.wanted.nginx());
        }
        settings
    }
}
