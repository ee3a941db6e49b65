//! Checks that Kong can load the exported plugins: with the linter, and with the agent's preflight
//! if this machine has a Kong.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_client::options::LintPolicyArgs;
use kctl_client::{CommandOutcome, plain_note};
use kctl_conf_editor::dialect::PreflightSupport;
use kctl_install::check::ensure_no_clash;
use kctl_install::source;
use kctl_kong::installation::locate;
use kctl_kong::logs::kong_messages;
use kctl_lint::{KongTarget, LintReport, format_location};
use kctl_package::{KnownKong, Package, module_name, native};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::{Architecture, Failure, PreflightCheck};
use kctl_reconcile::gateway::{PluginListChanges as _, Preflight, Runtime as _};
use kctl_reconcile::wanted::WantedPlugins;

use crate::TreeRelease;
use crate::args::ExportPreflight;
use crate::image::BaseImage;
use crate::machine_kong::TemporaryKong;
use crate::tree::ExportTree;

/// Fails on conflicts between the releases, on errors of the linter, and on required modules that
/// neither the export nor Kong has.
///
/// `image_has_libraries` says that the user has named libraries of the image with `--provided`.
/// kctl does not know their modules, so it then reports no module as missing.
pub fn check_releases(
    releases: &[TreeRelease],
    args: &LintPolicyArgs,
    kongs: &[KnownKong],
    image: &BaseImage,
    image_has_libraries: bool,
) -> CommandOutcome {
    check_no_conflicts(releases)?;

    let files = releases
        .iter()
        .flat_map(|release| release.loaded.package.installed_files());
    let exported_modules: BTreeSet<String> = files.map(|(path, _)| module_name(&path)).collect();
    for release in releases {
        let reports = source::lint_for_kongs(&release.loaded, args, kongs)?;
        if !image_has_libraries {
            ensure_modules_exist(release, &reports, args, &exported_modules, image)?;
        }
    }
    Ok(())
}

/// Fails if the release requires a module that neither Kong, the export nor the image has. The
/// linter only warns of that, because a node may have the module. But an export must be complete.
fn ensure_modules_exist(
    release: &TreeRelease,
    reports: &[LintReport],
    args: &LintPolicyArgs,
    exported_modules: &BTreeSet<String>,
    image: &BaseImage,
) -> Result<(), Fault> {
    let plugin = &release.loaded.package.plugin;
    for finding in reports.iter().flat_map(LintReport::all_findings) {
        let Some(module) = &finding.missing_module else {
            continue;
        };
        let is_exported = exported_modules.contains(module.trim_end_matches(".init"));
        if is_exported || image.find_module(module).is_some() {
            continue;
        }
        // With `--policy`, the user has set this rule's level, and the linter has applied it.
        if args.policy.iter().any(|policy| policy.rule == finding.rule) {
            continue;
        }

        let place = format_location(&finding.file, finding.line as usize);
        let message = format!(
            "{place}{plugin} requires {module}, which is neither in the export nor in Kong"
        );
        let hint = format!(
            "add its source to the command; if the image has it: --policy {}=warning",
            finding.rule
        );
        return Err(Fault::new(Code::MISSING_DEPENDENCY, message).hint(hint));
    }
    Ok(())
}

/// Fails if the Kong of this machine cannot load a compiled library. The preflight would miss
/// a library that a plugin loads only for a request.
pub fn ensure_libraries_fit(releases: &[TreeRelease]) -> Result<(), Fault> {
    let architecture = Architecture::native_name();
    match releases
        .iter()
        .find_map(|release| native::find_foreign_library(&release.loaded.package, architecture))
    {
        Some(library) => Err(library.mismatch_error("this machine", architecture)),
        None => Ok(()),
    }
}

/// Fails if two releases are of the same plugin, or have different modules of the same name.
pub fn check_no_conflicts(releases: &[TreeRelease]) -> CommandOutcome {
    let packages: Vec<&Package> = releases
        .iter()
        .map(|release| &release.loaded.package)
        .collect();
    let mut names = BTreeSet::new();
    if let Some(duplicate) = packages
        .iter()
        .find(|package| !names.insert(&package.plugin))
    {
        let message = format!("the command names the plugin {} twice", duplicate.plugin);
        return Err(Fault::new(Code::MODULE_CONFLICT, message)
            .hint("leave one of them out")
            .into());
    }
    // An export has no cluster, and so no installed plugins to clash with.
    ensure_no_clash(&packages, &[])?;
    Ok(())
}

/// The Kong to resolve and lint for: the one on this machine, else the one of `--kong`. They cannot
/// disagree, because [`LocalKong::find`] ignores a Kong of another version than `wanted`.
pub fn choose_kong(kong: Option<&LocalKong>, wanted: Option<KongTarget>) -> Option<KnownKong> {
    kong.map(|kong| kong.known.clone())
        .or(wanted.map(KnownKong::from))
}

/// This machine's Kong executable, with a temporary kong.conf and prefix. So a test does not touch
/// a Kong that runs here.
pub struct LocalKong {
    kong: TemporaryKong,
    /// Its version and the modules that it ships.
    known: KnownKong,
    /// False for old versions of Kong, which need a database to start.
    can_test: bool,
}

impl LocalKong {
    /// `None` if there is no Kong that works, or if it is not the `wanted` version.
    pub async fn find(wanted: Option<KongTarget>) -> Option<Self> {
        let bin = locate::bin().ok()?;
        let kong = TemporaryKong::of_executable(bin).ok()?;
        let observation = kong.adapter.observe().await;
        let Some(known) = KnownKong::new(&observation.facts.version, observation.shipped) else {
            if let Some(trouble) = observation.trouble {
                plain_note!(
                    "▲ the Kong on this machine does not work: {}",
                    trouble.message
                );
            }
            return None;
        };

        let can_test = observation.dialect.preflight_support == PreflightSupport::ParseAndBoot;
        if wanted.is_some_and(|wanted| wanted != KongTarget::from(&known)) {
            return None;
        }
        Some(Self {
            kong,
            known,
            can_test,
        })
    }

    /// Runs the preflight on a copy of the tree. Returns Kong's version, unless it cannot test.
    pub async fn test(
        &self,
        tree: &ExportTree<'_>,
        image: &BaseImage,
        preflight: ExportPreflight,
    ) -> CommandOutcome<Option<String>> {
        if !self.can_test {
            return Ok(None);
        }
        let lua_dir = self.kong.work_dir().join("lua");
        self.write_tree_and_conf(tree, &lua_dir, image)?;

        let preflight = if preflight == ExportPreflight::Boot {
            Preflight::Boot
        } else {
            Preflight::Parse
        };
        // kong.conf lists the plugins already, so the preflight has none to add.
        let no_added_plugins = WantedPlugins::default();
        let no_config_checks = Default::default();
        let check = self
            .kong
            .adapter
            .preflight(&no_added_plugins, preflight, &no_config_checks)
            .await
            .map_err(|failure| self.explain_failure(failure, &lua_dir))?;

        // Without the memory or a licence for a scratch Kong, Kong has only parsed the plugins.
        for warning in self.kong.adapter.observe().await.warnings {
            if matches!(warning.code, Code::NO_PREFLIGHT | Code::SCRATCH_UNLICENSED) {
                plain_note!("▲ {}", warning.message);
            }
        }
        let version = &self.known.version;
        match check {
            PreflightCheck::Booted => plain_note!("✔ loaded     in a scratch Kong {version}"),
            PreflightCheck::BootedWithoutDatabase => {
                plain_note!("✔ loaded     in a scratch Kong {version}");
                plain_note!("▲ an `init_worker` needs the database, and was not tested");
            }
            PreflightCheck::Parsed => {
                plain_note!("✔ parsed     with `kong config parse` of Kong {version}")
            }
            PreflightCheck::Skipped | PreflightCheck::Unknown => return Ok(None),
        }
        Ok(Some(version.clone()))
    }

    /// Writes the plugins to `lua_dir`, and a kong.conf that loads them from there.
    fn write_tree_and_conf(
        &self,
        tree: &ExportTree<'_>,
        lua_dir: &Path,
        image: &BaseImage,
    ) -> CommandOutcome {
        tree.write_files(lua_dir)?;
        // Leave out the image's plugins and settings that may work only in the final container.
        let reduced_image = image.for_test();
        let export_settings = tree.settings(lua_dir, &reduced_image)?;
        let mut settings = reduced_image.into_settings();
        settings.extend(export_settings);
        Ok(self.kong.write_conf(&settings)?)
    }

    /// Rewords the agent's preflight failure for an export, with paths relative to `lua_dir`.
    fn explain_failure(&self, failure: Failure, lua_dir: &Path) -> Fault {
        // The text before Kong's own message is advice for a node.
        let reason = kong_messages::find_quotation(&failure.message).unwrap_or(&failure.message);
        let reason = reason.replace(&format!("{}/", lua_dir.display()), "");
        let hint = match failure.code {
            Code::INIT_WORKER_FAILED => {
                "correct the plugin; if it needs the real node, add --preflight parse".into()
            }
            ref code => format!("nothing was written; kctl explain {code}"),
        };
        let version = &self.known.version;
        let message = format!("Kong {version} does not load the plugins: {reason}");
        Fault::new(failure.code, message).hint(hint)
    }
}
