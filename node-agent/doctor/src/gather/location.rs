//! Where a node's Kong is, and which settings it starts with.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::KongConf;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_node_agent::config::default_state_dir;
use kctl_node_agent::container::{self, EDITED};
use kctl_node_agent::gateway::admin_api::{AdminApi, Credentials};
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::gateway::conf::kong_env::KongEnv;
use kctl_node_agent::gateway::identity::{Clues, Identity, Source};
use kctl_node_agent::gateway::installation::cli::{Cli, Template};
use kctl_node_agent::gateway::installation::locate;
use kctl_node_agent::gateway::process::start_environment::{self, Variables};
use kctl_node_agent::gateway::process::{ProcessTree, start_command};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::HTTP;
use crate::facts::ConfSource;

/// The node to look at.
#[derive(Clone, Debug)]
pub struct KongLocation {
    pub conf: PathBuf,
    /// `None`: the prefix in the variables or in kong.conf, or Kong's default.
    pub prefix: Option<PathBuf>,
    pub bin: PathBuf,
    /// The custom nginx template; `None`: the one in Kong's unit or command line.
    pub nginx_conf: Option<PathBuf>,
    pub credentials: Credentials,
    /// Time limit for one `kong` command.
    pub limit: Duration,
    pub surroundings: Surroundings,
}

/// What the process that looks at the node knows about Kong's start.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// Its `KONG_…` variables.
    variables: Variables,
    /// The user named no kong.conf, so Kong may have none.
    may_lack_conf: bool,
    /// Under `run`, the copy of Kong's standard error.
    pub(super) stderr_copy: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Settings {
    /// Must not be written back.
    pub file: ConfFile,
    /// The text that a person wrote.
    pub written: Vec<u8>,
    pub source: ConfSource,
}

impl KongLocation {
    /// The Kong that this process would start, or the one of the `run` in its container. The caller may override each field.
    pub fn here(
        conf: Option<PathBuf>,
        bin: PathBuf,
        credentials: Credentials,
        limit: Duration,
    ) -> Self {
        let run = container::running()
            .filter(|(kong, _)| conf.as_ref().is_none_or(|conf| *conf == kong.conf));
        let (kong, stderr_copy) = run.unzip();
        let surroundings = Surroundings {
            variables: start_environment::own(),
            may_lack_conf: conf.is_none(),
            stderr_copy,
        };
        let (conf, prefix, bin, nginx_conf) = match kong {
            Some(kong) => (kong.conf, Some(kong.prefix), kong.bin, kong.nginx_conf),
            None => (conf.unwrap_or_else(locate::conf), None, bin, None),
        };
        Self {
            conf,
            prefix,
            bin,
            nginx_conf,
            credentials,
            limit,
            surroundings,
        }
    }

    /// The file, with the variables that override it as further lines.
    ///
    /// Beside a running Kong that has a file, the variables of this process may not be Kong's. Its prefix shows those.
    pub(super) fn settings(
        &self,
        grammar: Grammar,
        is_running: bool,
        cli: &Cli,
    ) -> Result<Settings, Failure> {
        let Surroundings {
            variables,
            may_lack_conf,
            stderr_copy,
        } = &self.surroundings;
        let is_copy = stderr_copy.is_some();
        let mut file = match ConfFile::read_named(&self.conf, grammar) {
            Err(error)
                if error.code == Code::CONF_MISSING && *may_lack_conf && !variables.is_empty() =>
            {
                ConfFile::read_or_begin(&self.conf, grammar)?
            }
            file => file?,
        };
        file.check_open_to(|| cli.identity.clone())?;
        // A container that has no file takes its settings from the variables of every process in it.
        let is_container = is_copy || (file.is_new && cli.identity.source == Source::Guess);
        let variables = if is_container {
            variables.clone()
        } else {
            cli.identity.without_roots(variables)
        };
        let mut source = if file.is_new || is_copy {
            ConfSource::Environment
        } else {
            ConfSource::File
        };
        let written = if source == ConfSource::File {
            file.text.clone()
        } else {
            Vec::new()
        };

        let counts = |_: &KongConf| source == ConfSource::Environment || !is_running;
        if let Some(mut conf) = file.conf.as_conf().cloned().filter(counts) {
            for (name, value) in variables
                .iter()
                .filter(|(_, value)| !value.trim().is_empty())
            {
                let key = name.trim_start_matches("KONG_").to_lowercase();
                let is_list = EDITED.contains(&key.as_str());
                // The copy has these with kctl's additions.
                if is_copy && (is_list || conf.own_nginx_keys().contains(&key)) {
                    continue;
                }
                if is_list && source == ConfSource::File {
                    source = ConfSource::Both;
                }
                let value: String = if is_list {
                    value.lines().map(str::trim).collect()
                } else {
                    value.clone()
                };
                conf = conf.with_value(&key, &value).unwrap_or(conf);
            }
            (file.text, file.conf) = (conf.text().to_vec(), NodeConf::Conf(conf));
        }
        Ok(Settings {
            file,
            written,
            source,
        })
    }

    pub(crate) fn identity(&self, prefix: &Path) -> Arc<Identity> {
        let clues = Clues {
            bin: &self.bin,
            conf: &self.conf,
            prefix,
            state_dir: &default_state_dir(),
        };
        Identity::find(clues, ProcessTree::of(prefix).as_ref()).into()
    }

    pub(crate) fn cli(&self, prefix: &Path) -> Cli {
        let tree = ProcessTree::of(prefix);
        let path = self
            .nginx_conf
            .clone()
            .or_else(|| start_command::template(prefix, tree.as_ref()));
        let template = path.map(|path| Template {
            path,
            prefix: prefix.to_owned(),
        });
        Cli {
            template,
            node: Some(prefix.to_owned()),
            ..Cli::new(&self.bin, self.identity(prefix))
        }
    }

    pub fn prefix(&self, grammar: Grammar) -> PathBuf {
        let written = || {
            let conf = ConfFile::read(&self.conf, grammar).ok()?;
            let key = if matches!(grammar, Grammar::Yml(_)) {
                "nginx_working_dir"
            } else {
                "prefix"
            };
            conf.conf
                .get(key)
                .filter(|p| p.starts_with('/'))
                .map(PathBuf::from)
        };
        let variable = self
            .surroundings
            .variables
            .get("KONG_PREFIX")
            .and_then(|prefix| std::path::absolute(prefix).ok());
        let prefix = self.prefix.clone().or(variable).or_else(written);
        let prefix = prefix.unwrap_or_else(|| locate::PREFIX.into());
        // nginx's title has no slash at the end.
        prefix.components().collect()
    }

    pub(super) fn admin_api(&self, env: &KongEnv) -> Option<AdminApi> {
        AdminApi::admin(env, &self.credentials, HTTP)
    }
}
