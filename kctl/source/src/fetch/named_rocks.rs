//! Adds the rocks that a command names, such as `kong-plugin-x@1.2`.
//!
//! A rock with a plugin is downloaded, and becomes a source. A library is only noted, because the
//! dependency solver chooses its version later.

use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Requirement, RockVersion};

use super::{FetchError, FetchedSources, NamedLibrary, RockRole};
use crate::rocks::{PUBLIC_SERVER, WantedBy};
use crate::{bundled, download};

impl FetchedSources {
    /// Adds a rock by its name: downloads a plugin, or notes a library.
    pub(super) async fn add_rock(
        &mut self,
        wanted: Requirement,
        role: RockRole,
    ) -> Result<(), FetchError> {
        if self.rocks.iter().any(|rock| rock.entry.name == wanted.name) {
            let message = format!("the command names {} twice", wanted.name);
            let hint = "a node can have only one version of a rock";
            return Err(FetchError::Usage(
                Fault::new(Code::PLUGIN_TWICE, message).hint(hint),
            ));
        }

        self.new_lock.requested.push(wanted.name.clone());
        // Take an installed rock from the server that it came from, unless a lock names a server.
        if self.catalog.lock.is_none() {
            self.origins.pin_rock(&wanted, &mut self.catalog.servers)?;
        }

        let is_plugin = match role {
            RockRole::Plugin => {
                self.ensure_not_mistaken_for_kong_plugin(&wanted)?;
                true
            }
            RockRole::PluginOrLibrary => self.download_and_detect_plugin(&wanted).await?,
        };
        if !is_plugin {
            // A library is packed with the source before it on the command line.
            self.named_libraries.push(NamedLibrary {
                owner: self.sources.last().map(|source| source.path.clone()),
                requirement: wanted,
            });
            return Ok(());
        }
        let required_digest = self.required_digest();
        Ok(self.add_plugin(&wanted, required_digest).await?)
    }

    /// Rejects a name such as `jwt`: the user probably means Kong's own plugin, and the public rock
    /// of that name is unrelated. An installed rock, or one from chosen servers, is accepted.
    fn ensure_not_mistaken_for_kong_plugin(&self, wanted: &Requirement) -> Result<(), Fault> {
        let is_installed = self
            .origins
            .installed
            .iter()
            .flat_map(|plugin| &plugin.origin)
            .any(|origin| origin.rock == wanted.name);
        let has_chosen_servers =
            self.catalog.lock.is_some() || self.catalog.servers.is_chosen_by_user();
        if is_installed || has_chosen_servers {
            return Ok(());
        }
        bundled::ensure_rock_is_meant(wanted)
    }

    /// Downloads a rock by its name, and appends it to the sources as a plugin. `required_digest`
    /// is the value of `--sha256`.
    pub(super) async fn add_plugin(
        &mut self,
        wanted: &Requirement,
        required_digest: Option<Digest>,
    ) -> Result<(), Fault> {
        let version = self.choose_version(wanted).await?;
        let rock = self
            .catalog
            .fetch_with_sources(&wanted.full_name(), &version, WantedBy::Command)
            .await?;

        // If the rock comes from a bundle, an archive of rocks, `--sha256` was for that archive.
        if !rock.server.is_bundle()
            && let Some(sha256) = required_digest
        {
            download::check_digest(&rock.entry.file, rock.entry.sha256, sha256)?;
        }
        let published = rock.published();
        self.push_rock(rock, Some(published));
        Ok(())
    }

    /// Returns the preferred version of a rock. Any argument that is not an existing file counts as
    /// a rock, so `wanted` may really be a mistyped path.
    async fn choose_version(&mut self, wanted: &Requirement) -> Result<RockVersion, Fault> {
        let name = wanted.full_name();
        let names_version = !wanted.is_any();
        if names_version || self.catalog.servers.is_chosen_by_user() {
            // The user surely means a rock.
            return self.catalog.choose(wanted).await;
        }

        // A mistyped `DIR/NAME` must not fetch an unrelated rock `USER/NAME` from the default
        // server.
        if let Some(user) = &wanted.namespace
            && Path::new(user).is_dir()
        {
            let hint = format!(
                "correct the path; for the rock of that name, add --rocks-server {PUBLIC_SERVER}"
            );
            return Err(Fault::new(
                Code::SOURCE_UNREADABLE,
                format!("{name}: no such file or directory"),
            )
            .hint(hint));
        }

        self.catalog
            .choose(wanted)
            .await
            .map_err(|fault| match fault.code {
                // The user may have meant a path, and not expect a download at all.
                Code::DOWNLOAD_FAILED => {
                    let message = format!(
                        "{name} is no file here, and the rocks server failed: {}",
                        fault.message
                    );
                    Fault::new(fault.code, message)
                        .hint("correct the path, or name another server with --rocks-server")
                }
                _ => fault,
            })
    }

    /// Downloads the preferred version of a rock to see whether it has a plugin.
    async fn download_and_detect_plugin(&mut self, wanted: &Requirement) -> Result<bool, Fault> {
        // A lock file lists all plugins, but leaves out the libraries that the nodes have.
        if let Some(file) = &self.catalog.lock
            && file.lock.rock(&wanted.name).is_none()
        {
            return Ok(false);
        }

        let name = wanted.full_name();
        let version = self.choose_version(wanted).await?;
        let rock = self.catalog.fetch(&name, &version).await?;
        // Fetching the sources would fail for a rock that must be built. As a library, it may still
        // be on the nodes already.
        if rock.info.needs_build.is_some() {
            return Ok(false);
        }
        let rock = self
            .catalog
            .fetch_with_sources(&name, &version, WantedBy::Command)
            .await?;
        Ok(self.has_plugin(&rock))
    }
}
