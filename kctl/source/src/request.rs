//! The sources that a command such as `kctl plugin install` asks for, and its options.

use std::path::PathBuf;

use kctl_package::LoadOptions;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::proto::v1::RockOrigin;

use crate::origins::Origins;
use crate::{DependencyTarget, SourceReference};

#[derive(Debug)]
pub struct FetchRequest {
    pub(crate) options: SourceOptions,
    /// The sources, each with the plugins to pack from it. A source without choices of its own
    /// uses `options.choice`.
    pub(crate) references: Vec<(SourceReference, Vec<PluginChoice>)>,
    pub(crate) origins: Origins,
}

#[derive(Clone, Debug, Default)]
pub struct SourceOptions {
    pub choice: PluginChoice,
    /// How to pack. Its name and version are unset, because `choice` has them.
    pub load: LoadOptions,
    /// Run the build commands of a rockspec on this machine.
    pub allow_build: bool,
    /// A source with several plugins gives them all, instead of an error.
    pub takes_all_plugins: bool,
    pub nginx: Vec<NginxSetting>,
    /// The checksum that the first source must have.
    pub sha256: Option<Digest>,
    /// The values of `--rocks-server`, which replace the servers of the configuration.
    pub servers: Vec<String>,
    /// The file of `--lock`, which records the chosen version of each rock.
    pub lock: Option<PathBuf>,
    /// Choose the versions anew and replace the file of `lock`, as an upgrade does.
    pub renews_lock: bool,
    /// Rocks that the nodes have already.
    pub provided: Vec<String>,
}

/// A plugin to make of a source. The caller applies `instance` and `priority` to the package.
#[derive(Clone, Debug, Default)]
pub struct PluginChoice {
    /// Chooses among several plugins.
    pub name: Option<String>,
    /// Installs a copy under this name, so that the plugin can run twice on one request.
    pub instance: Option<String>,
    pub priority: Option<i32>,
    /// Replaces the plugin's own version.
    pub as_version: Option<String>,
}

impl FetchRequest {
    pub fn new(options: SourceOptions, references: Vec<SourceReference>) -> Self {
        let references = references
            .into_iter()
            .map(|reference| (reference, Vec::new()))
            .collect();
        Self {
            options,
            references,
            origins: Origins::default(),
        }
    }

    /// Adds a source. With a `choice`, it must have that plugin. A source from which several
    /// plugins are chosen is listed, and fetched, only once.
    pub fn add(&mut self, reference: SourceReference, choice: Option<PluginChoice>) {
        let Some(choice) = choice else {
            self.references.push((reference, Vec::new()));
            return;
        };
        for (source, own_choices) in &mut self.references {
            // An entry that uses `options.choice` stays apart. A choice of its own would replace
            // that one.
            let uses_default_choice = own_choices.is_empty();
            if *source == reference && !uses_default_choice {
                own_choices.push(choice);
                return;
            }
        }
        self.references.push((reference, vec![choice]));
    }

    pub fn load_options_mut(&mut self) -> &mut LoadOptions {
        &mut self.options.load
    }

    /// Names the server that an installed rock came from, if the cluster has not recorded it.
    pub fn add_origin(&mut self, origin: RockOrigin) {
        self.origins.unrecorded.push(origin);
    }

    /// Reads where the installed rocks came from, if the command names a rock.
    pub async fn with_installed_origins(
        mut self,
        target: &impl DependencyTarget,
    ) -> Result<Self, Fault> {
        if self
            .references
            .iter()
            .any(|(reference, _)| matches!(reference, SourceReference::Rock(_)))
        {
            self.origins.installed = target.plugins().await?;
        }
        Ok(self)
    }
}
