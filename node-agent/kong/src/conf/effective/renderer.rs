//! Runs `kong prepare` in a temporary prefix, to see what a reload would change.
//!
//! `text` is the kong.conf to render. `prepared` has the settings of the running Kong, from the
//! `.kong_env` in its real prefix.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::conf::kong_env::{self, KongEnv};
use crate::conf::rendered::NginxFiles;
use crate::environment::Environment;
use crate::installation::cli::KongCli;
use crate::scratch::Scratch;

/// Renders a configuration with Kong's own command line, without changing the running Kong.
#[derive(Clone, Copy, Debug)]
pub struct Renderer<'a> {
    pub cli: &'a KongCli,
    /// Prefix of the running Kong.
    pub prefix: &'a Path,
    /// Time limit for one command.
    pub timeout: Duration,
    /// The `nginx_*` keys that kctl itself writes to kong.conf. The comparison ignores them, and
    /// [`crate::conf::overrides`] checks them instead.
    pub managed_keys: &'a BTreeSet<String>,
}

impl Renderer<'_> {
    /// Finds the settings that must be passed as variables, so that `text` renders like `prepared`.
    /// Tries `guess` first. Returns their keys, and nginx's files as rendered with them.
    pub(super) async fn find_variable_keys(
        &self,
        text: &[u8],
        prepared: &KongEnv,
        guess: BTreeSet<String>,
    ) -> Result<(BTreeSet<String>, NginxFiles), Failure> {
        let (differences, files) = self
            .render(text, &prepared.as_environment(&guess), prepared)
            .await?;
        if differences.is_empty() {
            return Ok((guess, files));
        }

        // The guess was wrong. Each setting that differs without any variables must have come from
        // a variable.
        let keys = if guess.is_empty() {
            // The run above had no variables.
            differences
        } else {
            let (differences, _) = self.render(text, &Environment::new(), prepared).await?;
            differences
        };

        // Confirm that passing these settings as variables removes all differences.
        let (unexplained, files) = self
            .render(text, &prepared.as_environment(&keys), prepared)
            .await?;
        if unexplained.is_empty() {
            return Ok((keys, files));
        }

        let names = Vec::from_iter(unexplained).join(", ");
        let message = format!(
            "loading kong.conf would change other settings of the running Kong besides its \
             plugins: {names}; reload Kong by hand once, or correct these settings"
        );
        Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message))
    }

    /// Renders `text` into a scratch prefix. Returns the keys whose values differ from the prepared
    /// ones, and nginx's files.
    pub async fn render(
        &self,
        text: &[u8],
        environment: &Environment,
        prepared: &KongEnv,
    ) -> Result<(BTreeSet<String>, NginxFiles), Failure> {
        let scratch = self.prepare_in_scratch(text, environment).await?;
        let scratch_prefix = scratch.prefix();

        // This is `self.prefix`, spelled as in the files of the running Kong.
        let real_prefix = prepared.get("prefix").map_or(self.prefix, Path::new);
        let rendered = KongEnv::read(&scratch_prefix, &prepared.dialect)?;
        let mut differences = prepared.differences(real_prefix, &rendered, &scratch_prefix);
        differences.retain(|key| !self.managed_keys.contains(key));
        if self.has_lua_path_from_variable(prepared, &rendered, &scratch_prefix) {
            // This is no key of kong.conf. It only names the difference in the user's error.
            differences.insert("LUA_PATH (environment)".into());
        }

        // The directives of kctl's own lines may differ, with their old or their new value.
        let mut files = NginxFiles::read(&scratch_prefix, real_prefix);
        for key in self.managed_keys {
            for value in [prepared.get(key), rendered.get(key)].into_iter().flatten() {
                files.permit(key, value);
            }
        }
        Ok((differences, files))
    }

    /// Whether the running Kong got entries from the variable `LUA_PATH`. That variable leaves no
    /// trace in `.kong_env`, only in nginx's configuration.
    fn has_lua_path_from_variable(
        &self,
        prepared: &KongEnv,
        rendered: &KongEnv,
        scratch_prefix: &Path,
    ) -> bool {
        // Kong's executable may add entries itself, but then the scratch prefix has them too.
        let in_scratch = kong_env::extra_lua_path_entries(scratch_prefix, rendered.lua_path());
        let in_running = kong_env::extra_lua_path_entries(self.prefix, prepared.lua_path());
        in_running.iter().any(|entry| !in_scratch.contains(entry))
    }

    /// Runs `kong prepare` in a temporary prefix, which exists until the result is dropped.
    async fn prepare_in_scratch(
        &self,
        text: &[u8],
        environment: &Environment,
    ) -> Result<Scratch, Failure> {
        let scratch = Scratch::for_nginx(self.prefix, self.cli)?;
        let output = scratch
            .run(self.cli, &["prepare"], text, environment, self.timeout)
            .await?;
        if !output.succeeded() {
            // Show the real prefix in Kong's message, not the temporary one.
            let message = output.failure_reason().replace(
                &*scratch.prefix().to_string_lossy(),
                &self.prefix.to_string_lossy(),
            );
            return Err(Failure::new(Code::CONF_REFUSED, message));
        }
        Ok(scratch)
    }
}
