//! Checks that Kong can load an export: with the linter, and with the Kong of this machine if there is one.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_node_agent::config::default_state_dir;
use kctl_node_agent::gateway::identity::{Clues, Identity, Source};
use kctl_node_agent::gateway::installation::locate;
use kctl_node_agent::gateway::kong::{Kong, KongConfig};
use kctl_node_agent::gateway::process::{self, ProcessTree};
use kctl_node_agent::gateway::{Changes as _, Credentials, Preflight, Runtime as _, WantedPlugins};
use kctl_package::{KnownKong, Package, module_name};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use tempfile::TempDir;

use super::Release;
use super::tree::Tree;
use crate::cli::{ExportPreflight, LintPolicyArgs};
use crate::commands::plugin::{install, source};
use crate::fail::Outcome;
use crate::lint::KongTarget;
use crate::output::{lines, place};

const SETTINGS: &str = "database = off\nanonymous_reports = off\n";

/// Finds conflicts, what the linter rejects, and modules that nothing provides. `has_provided`: the image has libraries of its
/// own, whose modules kctl does not know.
pub fn releases(
    releases: &[Release],
    args: &LintPolicyArgs,
    kongs: &[KnownKong],
    has_provided: bool,
) -> Outcome {
    let packages: Vec<&Package> = releases
        .iter()
        .map(|release| &release.loaded.package)
        .collect();
    let mut names = BTreeSet::new();
    if let Some(twice) = packages
        .iter()
        .find(|package| !names.insert(&package.plugin))
    {
        let message = format!("the command names the plugin {} twice", twice.plugin);
        return Err(Fault::new(Code::MODULE_CONFLICT, message)
            .hint("leave one of them out")
            .into());
    }
    install::no_clash(&packages, &[])?;

    let files = packages.iter().flat_map(|package| package.placed());
    let modules: BTreeSet<String> = files.map(|(path, _)| module_name(&path)).collect();
    let is_exported = |module: &str| modules.contains(module.trim_end_matches(".init"));
    for release in releases {
        for finding in source::check(&release.loaded, args, kongs)?
            .iter()
            .flat_map(|report| &report.findings)
        {
            let is_decided =
                has_provided || args.policy.iter().any(|policy| policy.rule == finding.rule);
            let Some(module) = finding
                .missing_module()
                .filter(|module| !is_decided && !is_exported(module))
            else {
                continue;
            };
            let plugin = &release.loaded.package.plugin;
            let place = place(&finding.file, finding.line as usize);
            let message = format!(
                "{place}{plugin} requires {module}, which is neither in the export nor in Kong"
            );
            let hint = format!(
                "add its source to the command; if the image has it: --policy {}=warning",
                finding.rule
            );
            return Err(Fault::new(Code::MISSING_DEPENDENCY, message)
                .hint(hint)
                .into());
        }
    }
    Ok(())
}

/// The Kong to resolve and lint for, if the machine or the user tells.
pub fn known(kong: Option<&LocalKong>, wanted: Option<KongTarget>) -> Option<KnownKong> {
    kong.map(|kong| kong.known.clone())
        .or(wanted.map(KnownKong::from))
}

/// The installed Kong, with a kong.conf and a prefix of its own. It knows nothing of a Kong that runs here.
pub struct LocalKong {
    gateway: Kong,
    known: KnownKong,
    /// Older ones need a database to start.
    can_test: bool,
    work: TempDir,
}

impl LocalKong {
    /// `None` if there is no Kong that works, or if it is not the `wanted` version.
    pub async fn find(wanted: Option<KongTarget>) -> Option<Self> {
        let bin = locate::bin().ok()?;
        let work = tempfile::tempdir().ok()?;
        let [conf, prefix, state_dir, lua_dir] =
            ["kong.conf", "prefix", "state", "unused"].map(|name| work.path().join(name));
        // Kong's workers may run as another user.
        fs::set_permissions(work.path(), Permissions::from_mode(0o755))
            .and_then(|()| fs::write(&conf, SETTINGS))
            .and_then(|()| fs::set_permissions(&conf, Permissions::from_mode(0o644)))
            .ok()?;

        let credentials = Credentials::new(None, None, None);
        let (preflight, apply) = Default::default();
        let starts_kong = !runs_without_root(&bin);
        let gateway = Kong::new(KongConfig {
            bin,
            conf,
            prefix,
            nginx_conf: None,
            state_dir,
            lua_dir,
            preflight,
            apply,
            credentials,
            former_lua_dir: None,
            starts_kong,
            server_env: Default::default(),
        });
        let seen = gateway.observe().await;
        let Some(known) = KnownKong::new(&seen.facts.version, seen.shipped) else {
            eprintln!(
                "▲ the Kong on this machine does not work: {}",
                seen.trouble?.message
            );
            return None;
        };

        let can_test = seen.dialect.trials == PreflightSupport::ParseAndBoot;
        wanted
            .is_none_or(|wanted| wanted == KongTarget::from(&known))
            .then_some(Self {
                gateway,
                known,
                can_test,
                work,
            })
    }

    /// Loads a copy of the tree in a scratch Kong. Returns Kong's version, unless it cannot test.
    pub async fn test(&self, tree: &Tree<'_>, how: ExportPreflight) -> Outcome<Option<String>> {
        if !self.can_test {
            return Ok(None);
        }
        let copy = self.work.path().join("lua");
        let version = &self.known.version;
        tree.write_files(&copy)?;
        let settings = tree
            .settings(&copy)?
            .into_iter()
            .map(|(key, value)| format!("{key} = {}", value.replace('#', r"\#")));
        fs::write(
            self.work.path().join("kong.conf"),
            SETTINGS.to_owned() + &lines("", settings),
        )?;

        let how = if how == ExportPreflight::Boot {
            Preflight::Boot
        } else {
            Preflight::Parse
        };
        self.gateway
            .preflight(&WantedPlugins::default(), how, &Default::default())
            .await
            .map_err(|failure| {
                // What comes before Kong's words is advice for a node.
                let words = failure
                    .message
                    .split_once("Kong said: ")
                    .map_or(&*failure.message, |(_, words)| words);
                let words = words.replace(&format!("{}/", copy.display()), "");
                let hint = match failure.code {
                    Code::INIT_WORKER_FAILED => {
                        "correct the plugin; if it needs the real node, add --preflight parse"
                            .into()
                    }
                    ref code => format!("nothing was written; kctl explain {code}"),
                };
                Fault::new(
                    failure.code,
                    format!("Kong {version} does not load the plugins: {words}"),
                )
                .hint(hint)
            })?;

        // Without the memory or a licence for a scratch Kong, it has only parsed them.
        let gaps = self.gateway.observe().await.limits.into_iter();
        gaps.filter(|gap| matches!(gap.code, Code::NO_PREFLIGHT | Code::SCRATCH_UNLICENSED))
            .for_each(|gap| eprintln!("▲ {}", gap.message));
        eprintln!("✔ loaded     in a scratch Kong {version}");
        Ok(Some(version.clone()))
    }
}

/// Whether this machine's Kong is known to run without root. Root then runs its executable only as the owner of that file.
fn runs_without_root(bin: &Path) -> bool {
    let runs_so = |prefix: PathBuf| {
        let clues = Clues {
            bin,
            conf: &locate::conf(),
            prefix: &prefix,
            state_dir: &default_state_dir(),
        };
        let identity = Identity::find(clues, ProcessTree::of(&prefix).as_ref());
        identity.rights.drops_root() && identity.source != Source::Guess
    };
    process::prefixes()
        .into_iter()
        .chain([locate::PREFIX.into()])
        .any(runs_so)
}
