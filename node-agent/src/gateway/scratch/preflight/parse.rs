//! Tests a list of plugins and their configurations with `kong config parse`, which starts no Kong.

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use serde_json::json;

use super::settings::Settings;
use super::{Checked, ExistingConfigs, Trial, existing_configs};
use crate::gateway::installation::cli::Cli;
use crate::gateway::logs::kong_messages;
use crate::gateway::scratch::Scratch;
use crate::gateway::scratch::inheritance::Inherited;

/// The result of the command, with its message if it failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed {
    Passed,
    /// The plugins load, but not with the node's declarative file or the stored configurations.
    ConfigsFail(String),
    ListFails(String),
}

impl Trial<'_> {
    /// An error means that the test could not run.
    pub(super) async fn parse(&self, settings: &Inherited) -> Result<Parsed, Failure> {
        let scratch = Scratch::new(self.prefix, self.cli)?;
        let conf = scratch.write("kong.conf", &settings.conf)?;
        let prefix = scratch.prefix();
        // All nodes of a group run this at the same moment, so their clients come first.
        let cli = Cli {
            gives_way: true,
            ..self.bare_cli()
        };
        let rejects = async |file: &std::path::Path| {
            let paths = [file, &conf, &prefix].map(|path| path.to_string_lossy());
            let args = [
                "config", "parse", &paths[0], "-c", &paths[1], "-p", &paths[2],
            ];
            let ended = cli.run(&args, &settings.environment, self.limit).await?;
            // A plugin that calls `os.exit(0)` ends the command before it prints its result.
            let loaded = ended.succeeded() && ended.stdout.contains("parse successful");
            Ok::<_, Failure>((!loaded).then(|| ended.quoted()))
        };

        let version = self.dialect.format_version;
        let configs = match self.parsed_configs() {
            Some(stored) => {
                let mut file = existing_configs::declarative(stored);
                file["_format_version"] = json!(version);
                Some(scratch.write("stored.json", file.to_string().as_bytes())?)
            }
            None => match self.declared.zip(self.refitted) {
                // Older Kongs choose the format by the file's ending.
                Some((file, text)) => {
                    let name = format!(
                        "refitted.{}",
                        file.extension().unwrap_or_default().display()
                    );
                    Some(scratch.write(&name, text.as_bytes())?)
                }
                None => self.declared.map(ToOwned::to_owned),
            },
        };
        let rejection = match configs {
            Some(file) => match rejects(&file).await? {
                None => return Ok(Parsed::Passed),
                words => words,
            },
            None => None,
        };

        let empty = scratch.write(
            "empty.yml",
            format!("_format_version: \"{version}\"\n").as_bytes(),
        )?;
        Ok(match rejects(&empty).await? {
            Some(words) => Parsed::ListFails(words),
            None => rejection.map_or(Parsed::Passed, Parsed::ConfigsFail),
        })
    }

    /// The stored configurations, unless there are none or the node's declarative file has them.
    fn parsed_configs(&self) -> Option<&[ExistingConfigs]> {
        let exist = self.stored.iter().any(|stored| !stored.entities.is_empty());
        (exist && self.declared.is_none()).then_some(self.stored)
    }

    /// The verdict where `obstacle` keeps a scratch Kong from running.
    pub(super) async fn without_boot(
        &self,
        settings: &Settings,
        mut parsed: Parsed,
        obstacle: Failure,
    ) -> Result<Checked, Failure> {
        // The command of Kong 3.9 fails at the first external plugin.
        if let (Parsed::ListFails(_), Some(lua_only)) =
            (&parsed, settings.without_external_plugins())
        {
            parsed = self.parse(&lua_only).await?;
        }

        let only = "checked the plugins only with `kong config parse`, which runs no `init_worker`";
        let checked = match parsed {
            Parsed::Passed => only.to_owned(),
            Parsed::ConfigsFail(words) => {
                self.parsed_configs().map_or(Ok(()), |stored| {
                    existing_configs::check_rejection(stored, &words)
                })?;
                format!("{only}, and did not check their configurations")
            }
            Parsed::ListFails(words) if kong_messages::is_about_licence(&words) => {
                "checked neither the plugins nor their configurations before the reload".to_owned()
            }
            Parsed::ListFails(words) => return Err(rejected(&obstacle, words)),
        };
        let message = format!("{}, so kctl {checked}", obstacle.message);
        Ok(Checked::ByParsing(Failure {
            message,
            ..obstacle
        }))
    }
}

/// The error for a list that only the command has rejected.
fn rejected(obstacle: &Failure, words: String) -> Failure {
    match kong_messages::load_failure_code(&words, Code::NO_PREFLIGHT) {
        Code::NO_PREFLIGHT => {
            let message = format!(
                "{}, and `kong config parse` rejects the plugins, perhaps wrongly: {words}",
                obstacle.message
            );
            Failure::new(Code::NO_PREFLIGHT, message)
        }
        code => Failure::new(code, words),
    }
}
