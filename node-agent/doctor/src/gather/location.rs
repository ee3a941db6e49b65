//! Tells the doctor where a node's Kong is, and which settings it starts with.
//!
//! The settings are kong.conf with the `KONG_…` variables that override it. A container may have
//! only variables. In a container, `kctl node-agent run` may have started Kong. The doctor then
//! reads the copy of kong.conf that the agent edits.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::KongConf;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::{AdminApi, AdminCredentials};
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Variables;
use kctl_kong::identity::{IdentitySource, KongIdentity, KongPaths};
use kctl_kong::installation::cli::{KongCli, Template};
use kctl_kong::installation::locate;
use kctl_kong::process::{ProcessTree, start_command, start_environment};
use kctl_node_agent::config::default_state_dir;
use kctl_node_agent::container::{self, EDITED};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::HTTP_TIMEOUT;
use crate::facts::{ConfSource, DoctorFacts};

/// The node to look at.
#[derive(Clone, Debug)]
pub struct KongLocation {
    pub conf: PathBuf,
    /// `None`: the prefix in the variables or in kong.conf, or Kong's default.
    pub prefix: Option<PathBuf>,
    pub bin: PathBuf,
    /// The custom nginx template; `None`: the one in Kong's unit or command line.
    pub nginx_conf: Option<PathBuf>,
    pub credentials: AdminCredentials,
    /// Time limit for one `kong` command.
    pub limit: Duration,
    pub surroundings: Surroundings,
}

/// What the doctor's own process tells about how Kong is started.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// The `KONG_…` variables of this process.
    variables: Variables,
    /// The user named no kong.conf, so Kong may have none.
    may_lack_conf: bool,
    /// The file to which `kctl node-agent run` copies Kong's standard error.
    pub(super) stderr_copy: Option<PathBuf>,
}

impl Surroundings {
    /// Whether `kctl node-agent run` has started Kong. Only that command copies Kong's output.
    pub(super) fn is_supervised(&self) -> bool {
        self.stderr_copy.is_some()
    }
}

/// The settings that Kong starts with.
#[derive(Debug)]
pub(super) struct Settings {
    /// kong.conf with the variables merged in, so it must not be written back.
    pub file: ConfFile,
    /// kong.conf as a person wrote it. Empty if there is no file, or only the agent's copy.
    pub written: Vec<u8>,
    pub source: ConfSource,
}

impl KongLocation {
    /// Finds the Kong that `kctl node-agent run` supervises in this container, or else the one that
    /// this process would start. The caller may override each field.
    pub fn detect(
        conf: Option<PathBuf>,
        bin: PathBuf,
        credentials: AdminCredentials,
        limit: Duration,
    ) -> Self {
        // Ignore the supervised Kong if the user asks about another kong.conf.
        let (kong, stderr_copy) = container::find_running_kong()
            .filter(|(kong, _)| conf.as_ref().is_none_or(|conf| *conf == kong.conf))
            .unzip();
        let surroundings = Surroundings {
            variables: start_environment::own(),
            may_lack_conf: conf.is_none(),
            stderr_copy,
        };
        match kong {
            Some(kong) => Self {
                conf: kong.conf,
                prefix: Some(kong.prefix),
                bin: kong.bin,
                nginx_conf: kong.nginx_conf,
                credentials,
                limit,
                surroundings,
            },
            None => Self {
                conf: conf.unwrap_or_else(locate::conf),
                prefix: None,
                bin,
                nginx_conf: None,
                credentials,
                limit,
                surroundings,
            },
        }
    }

    /// Reads kong.conf. Merges this process's variables into it, unless Kong already runs from a
    /// file of the user's.
    pub(super) fn settings(
        &self,
        grammar: Grammar,
        is_running: bool,
        cli: &KongCli,
    ) -> Result<Settings, Failure> {
        let is_supervised = self.surroundings.is_supervised();
        let file = self.read_conf_or_empty(grammar)?;
        file.check_readable_by(|| cli.identity.clone())?;
        let variables = self.variables_of_kong(&file, &cli.identity);

        // `is_new` marks the empty file that stands in for a missing one.
        let is_file_missing = file.is_new;
        // A supervised Kong runs from the agent's copy, so it counts as configured by variables.
        let (source, written) = if is_file_missing || is_supervised {
            (ConfSource::Environment, Vec::new())
        } else {
            (ConfSource::File, file.text.clone())
        };
        let mut settings = Settings {
            file,
            written,
            source,
        };

        // A Kong that runs from a file may have been started with other variables than this
        // process. So they are left out, and the doctor takes Kong's real values from its prefix.
        let runs_from_file = is_running && source == ConfSource::File;
        if !runs_from_file {
            self.merge_variables(&mut settings, &variables);
        }
        Ok(settings)
    }

    /// The variables of this process that Kong probably has too.
    fn variables_of_kong(&self, file: &ConfFile, identity: &KongIdentity) -> Variables {
        let variables = &self.surroundings.variables;
        if self.is_in_container(file, identity) {
            // All processes of a container have the same variables.
            variables.clone()
        } else {
            // Root's variables may not be those of Kong's user.
            identity.without_root_variables(variables)
        }
    }

    fn is_in_container(&self, file: &ConfFile, identity: &KongIdentity) -> bool {
        if self.surroundings.is_supervised() {
            return true;
        }
        // Otherwise assume a container if there is no kong.conf, and only the owner of Kong's files
        // hints at its user, because there is neither a master process nor a systemd unit.
        let is_file_missing = file.is_new;
        let is_user_guessed = identity.source == IdentitySource::Guess;
        is_file_missing && is_user_guessed
    }

    /// Reads kong.conf. If Kong may be configured by variables alone, a missing file counts as one
    /// without settings.
    fn read_conf_or_empty(&self, grammar: Grammar) -> Result<ConfFile, Failure> {
        let may_be_missing =
            self.surroundings.may_lack_conf && !self.surroundings.variables.is_empty();
        match ConfFile::read_user_path(&self.conf, grammar) {
            Err(error) if error.code == Code::CONF_MISSING && may_be_missing => {
                ConfFile::read_or_new(&self.conf, grammar)
            }
            result => result,
        }
    }

    /// Writes the `KONG_…` variables into the in-memory copy of kong.conf. If one overrides the
    /// plugins or the Lua path of a file, the source becomes [`ConfSource::Both`].
    fn merge_variables(&self, settings: &mut Settings, variables: &Variables) {
        // Leave the kong.yml of a Kong before 0.9 unchanged.
        let Some(mut conf) = settings.file.conf.as_conf().cloned() else {
            return;
        };
        let is_supervised = self.surroundings.is_supervised();
        for (name, value) in variables {
            if value.trim().is_empty() {
                continue;
            }
            let key = name.trim_start_matches("KONG_").to_lowercase();
            if is_supervised && is_set_by_agent(&conf, &key) {
                // The agent's copy has this value already, with kctl's additions.
                continue;
            }

            // `EDITED` has the settings that kctl edits: `plugins` and `lua_package_path`.
            let is_plugin_setting = EDITED.contains(&key.as_str());
            if is_plugin_setting && settings.source == ConfSource::File {
                settings.source = ConfSource::Both;
            }
            // Both are lists. A variable may spread them over several lines, which are joined here.
            let value: String = if is_plugin_setting {
                value.lines().map(str::trim).collect()
            } else {
                value.clone()
            };
            // Skip a value that no line of kong.conf can express.
            conf = conf.with_value(&key, &value).unwrap_or(conf);
        }
        settings.file.text = conf.text().to_vec();
        settings.file.conf = NodeConf::Conf(conf);
    }

    /// Finds the user that Kong's commands have to run as.
    pub(crate) fn identity(&self, prefix: &Path) -> Arc<KongIdentity> {
        let clues = KongPaths {
            bin: &self.bin,
            conf: &self.conf,
            prefix,
            state_dir: &default_state_dir(),
        };
        KongIdentity::find(clues, ProcessTree::of(prefix).as_ref()).into()
    }

    /// Builds the runner for Kong's commands, with the node's user and nginx template.
    pub(crate) fn cli(&self, prefix: &Path) -> KongCli {
        let tree = ProcessTree::of(prefix);
        let path = self
            .nginx_conf
            .clone()
            .or_else(|| start_command::template(prefix, tree.as_ref()));
        let template = path.map(|path| Template {
            path,
            prefix: prefix.to_owned(),
        });
        KongCli {
            template,
            node_prefix: Some(prefix.to_owned()),
            ..KongCli::new(&self.bin, self.identity(prefix))
        }
    }

    /// Kong's prefix: from the user's option, `KONG_PREFIX`, kong.conf, or else the default.
    pub fn prefix(&self, grammar: Grammar) -> PathBuf {
        let variable = self
            .surroundings
            .variables
            .get("KONG_PREFIX")
            .and_then(|prefix| std::path::absolute(prefix).ok());
        let prefix = self
            .prefix
            .clone()
            .or(variable)
            .or_else(|| self.read_prefix_from_conf(grammar))
            .unwrap_or_else(|| locate::DEFAULT_PREFIX.into());
        // Drop a slash at the end, because nginx's process title has none.
        prefix.components().collect()
    }

    fn read_prefix_from_conf(&self, grammar: Grammar) -> Option<PathBuf> {
        let file = ConfFile::read(&self.conf, grammar).ok()?;
        let key = match grammar {
            Grammar::Yml(_) => "nginx_working_dir",
            Grammar::Conf(_) => "prefix",
        };
        file.conf
            .get(key)
            .filter(|prefix| prefix.starts_with('/'))
            .map(PathBuf::from)
    }

    /// The Admin API that `env`, the output of `kong prepare`, configures.
    pub(super) fn admin_api(&self, env: &KongEnv) -> Option<AdminApi> {
        AdminApi::admin(env, &self.credentials, HTTP_TIMEOUT)
    }

    /// The Admin API, if it has answered the doctor's first request.
    pub(super) fn working_admin_api(&self, facts: &DoctorFacts, env: &KongEnv) -> Option<AdminApi> {
        let _first_answer = facts.admin_root()?;
        self.admin_api(env)
    }
}

/// Whether the agent writes this key in its copy of kong.conf: the plugins, the Lua path, or an
/// `nginx_*` setting that a plugin needs.
fn is_set_by_agent(conf: &KongConf, key: &str) -> bool {
    EDITED.contains(&key) || conf.own_nginx_keys().contains(key)
}
