//! Asks Kong what `bundled` stands for, and where it finds its modules.
//!
//! Neither follows from the version: Kong Enterprise and private builds have more. The Admin API
//! may be off, and Kong's own files may be bytecode. So `kong config parse` loads a plugin that
//! prints both and ends the command.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::cli::{CommandOutput, KongCli};
use crate::environment::Environment;
use crate::scratch::Scratch;

const PLUGIN: &str = "kctl-question";
const QUERY_SCRIPT: &str = r#"
local names = {}
for name in pairs(require("kong.constants").BUNDLED_PLUGINS) do names[#names + 1] = name end
io.stdout:write("\nbundled=", table.concat(names, ","), "\npath=", package.path, ";", package.cpath, "\n")
io.stdout:flush()
os.exit(0)
"#;
/// Without listeners, Kong generates no certificates.
const SETTINGS: &str = "database = off\nproxy_listen = off\nadmin_listen = off\n\
    admin_gui_listen = off\nanonymous_reports = off\n";

#[derive(Clone, Debug)]
pub struct Distribution {
    pub bundled: Arc<BTreeSet<String>>,
    /// Lua's templates for modules, in Lua and in C, without those of the node's kong.conf.
    pub search_path: Vec<String>,
}

impl Distribution {
    /// Replaces what `dialect` has assumed from the version.
    pub fn apply_to(&self, dialect: &mut Dialect) {
        dialect.bundled = self.bundled.clone();
        let mut for_lua = self.search_path.clone();
        for_lua.retain(|template| !template.ends_with(".so"));
        dialect.default_lua_path = for_lua.join(";").into();
    }

    /// `None` if Kong is too old for the question or does not answer it. `prefix` is that of the
    /// node.
    pub async fn ask(
        cli: &KongCli,
        prefix: &Path,
        dialect: &Dialect,
        timeout: Duration,
    ) -> Option<Self> {
        // Other versions lack `kong config parse`.
        if dialect.preflight_support != PreflightSupport::ParseAndBoot {
            return None;
        }
        let warn = |failure: &Failure| {
            tracing::warn!(
                %failure,
                "Kong did not name its bundled plugins; assuming those of open-source Kong"
            );
        };
        run_query_plugin(cli, prefix, timeout)
            .await
            .inspect_err(warn)
            .ok()
    }
}

async fn run_query_plugin(
    cli: &KongCli,
    prefix: &Path,
    timeout: Duration,
) -> Result<Distribution, Failure> {
    // A temporary prefix, so that the command leaves the node's own unchanged.
    let scratch = Scratch::new(prefix, cli)?;
    // It depends on Kong's version whether the schema or the handler is loaded first.
    let script = QUERY_SCRIPT.as_bytes();
    let schema_file = scratch.write(&format!("kong/plugins/{PLUGIN}/schema.lua"), script)?;
    scratch.write(&format!("kong/plugins/{PLUGIN}/handler.lua"), script)?;
    let lua_path = scratch.lua_path().to_string_lossy().into_owned();
    let conf = format!("{SETTINGS}plugins = {PLUGIN}\nlua_package_path = {lua_path}\n");

    // The node's `KONG_*` variables would override `conf`. Only Kong Enterprise's licence stays.
    let mut cli = cli.clone();
    cli.variables
        .retain(|name, _| !name.starts_with("KONG_") || name.starts_with("KONG_LICENSE"));
    // Any existing file will do, because the plugin ends the command before Kong parses it.
    let command = ["config", "parse", &*schema_file.to_string_lossy()];
    let output = scratch
        .run(
            &cli,
            &command,
            conf.as_bytes(),
            &Environment::new(),
            timeout,
        )
        .await?;

    let bundled = parse_list(&output, "bundled=", ',')?;
    let mut search_path = parse_list(&output, "path=", ';')?;
    search_path.retain(|template| *template != lua_path);
    Ok(Distribution {
        bundled: Arc::new(BTreeSet::from_iter(bundled)),
        search_path,
    })
}

/// The items on the line of the output that begins with `key`.
fn parse_list(output: &CommandOutput, key: &str, separator: char) -> Result<Vec<String>, Failure> {
    let mut lines = output.stdout.expose().lines();
    let Some(line) = lines.find_map(|line| line.strip_prefix(key)) else {
        let reason = output.failure_reason();
        return Err(Failure::new(Code::KONG_NOT_RUNNABLE, reason));
    };
    let items = line.split(separator).filter(|item| !item.is_empty());
    Ok(items.map(str::to_owned).collect())
}
