//! `kctl plugin lint`: checks the plugins of a source the way Kong would load them.
//!
//! This file packs the plugins and prints the reports. The linter itself is [`kctl_lint`].

pub mod installed;

use kctl_client::global_flags::OutputFormat;
use kctl_client::output::Printer;
use kctl_client::query::all_plugins;
use kctl_client::{CliError, Client, CommandOutcome};
use kctl_install::source::pack;
use kctl_lint::{KongTarget, LintReport, RuleOverride};
use kctl_package::{
    LoadOptions, LoadedPackage, OtherRelease, Package, find_clashes, parse_plugin_name,
};
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_source::PluginSource;

use crate::cli::LintArgs;

struct LintedPlugin {
    report: LintReport,
    /// `None` if the plugin cannot be packed.
    package: Option<Package>,
}

/// With a `client`, also compares the plugins with those installed in the cluster.
pub(crate) async fn run(
    printer: &Printer,
    client: Option<&Client>,
    args: &LintArgs,
    source: &PluginSource,
) -> CommandOutcome {
    let linter = SourceLinter {
        source,
        options: source.load_options()?,
        kong: args.linter.kong.unwrap_or_default(),
        policy: &args.linter.policy,
        is_for_konnect: args.konnect,
    };
    let plugins = linter.lint_all()?;

    // Plugins can clash with each other, and with those in the cluster.
    let mut others: Vec<OtherRelease> = plugins
        .iter()
        .filter_map(|plugin| plugin.package.as_ref())
        .map(OtherRelease::from)
        .collect();
    if let Some(client) = client {
        others.extend(all_plugins(client).await?.iter().map(OtherRelease::from));
    }
    let reports: Vec<LintReport> = plugins
        .into_iter()
        .map(|LintedPlugin { report, package }| match package {
            Some(package) => {
                report.with_clashes(&find_clashes(&package, &others), &args.linter.policy)
            }
            None => report,
        })
        .collect();

    print_reports(printer, args, &reports)
}

/// Prints the reports, and fails if one has an error.
fn print_reports(printer: &Printer, args: &LintArgs, reports: &[LintReport]) -> CommandOutcome {
    match printer.format {
        OutputFormat::Sarif => {
            printer.print_text(&format!("{:#}\n", kctl_lint::render_sarif(reports)))?
        }
        OutputFormat::Table | OutputFormat::Wide => {
            printer.print_text(&kctl_lint::render_text(
                reports,
                args.notes || printer.format == OutputFormat::Wide,
            ))?;
        }
        // The formats with a table are handled above, so this one stays empty.
        _ => printer.print_list(reports, |r| r.plugin.clone(), |_| Vec::new())?,
    }
    if reports.iter().any(|r| r.errors > 0) {
        Err(CliError::LintErrors)
    } else {
        Ok(())
    }
}

struct SourceLinter<'a> {
    source: &'a PluginSource,
    options: LoadOptions,
    kong: KongTarget,
    policy: &'a [RuleOverride],
    is_for_konnect: bool,
}

impl SourceLinter<'_> {
    /// Lints every plugin of the source. An error in packing becomes a finding.
    fn lint_all(&self) -> CommandOutcome<Vec<LintedPlugin>> {
        let choice = &self.source.options.choice;
        let is_renamed = choice.instance.is_some();
        let plugin = match pack(self.source, &self.options) {
            Ok(loaded) => self.lint_package(loaded)?,
            // `--as` renames a single plugin, so with it several plugins stay an error.
            Err(fault) if fault.code == Code::MULTIPLE_PLUGINS && !is_renamed => {
                let names = self.source.list_plugins(&self.options)?;
                return names.iter().map(|name| self.lint_by_name(name)).collect();
            }
            // An unreadable source says nothing about a plugin, so it is no finding.
            Err(fault) if fault.code == Code::SOURCE_UNREADABLE => return Err(fault.into()),
            Err(fault) => self.report_pack_error(&fault, choice.name.as_deref())?,
        };
        Ok(vec![plugin])
    }

    fn lint_by_name(&self, name: &str) -> CommandOutcome<LintedPlugin> {
        let result = parse_plugin_name(name).and_then(|name| {
            let options = LoadOptions {
                name: Some(name),
                ..self.options.clone()
            };
            pack(self.source, &options)
        });
        match result {
            Ok(loaded) => self.lint_package(loaded),
            Err(fault) => self.report_pack_error(&fault, Some(name)),
        }
    }

    /// Lints a packed plugin. Having the name of one of Kong's bundled plugins counts as an error
    /// in packing.
    fn lint_package(&self, loaded: LoadedPackage) -> CommandOutcome<LintedPlugin> {
        let mut report = kctl_lint::check_package(&loaded, &self.kong.into(), self.policy)?;
        if self.is_for_konnect {
            report = report.with_konnect_rules(&loaded, self.policy)?;
        }
        Ok(match self.kong.ensure_not_bundled(&loaded.package.plugin) {
            Ok(()) => LintedPlugin {
                report,
                package: Some(loaded.package),
            },
            Err(fault) => LintedPlugin {
                report: LintReport::with_pack_error(&fault, report),
                package: None,
            },
        })
    }

    /// Packs the plugin `name`, or the one that the options select if `name` is absent or invalid.
    fn pack_without_rockspec(&self, name: Option<&str>) -> Result<LoadedPackage, Fault> {
        let mut options = self.options.clone();
        options.ignore_rockspec = true;
        if let Some(Ok(name)) = name.map(PluginName::parse) {
            options.name = Some(name);
        }
        pack(self.source, &options)
    }

    /// Turns an error in packing into a report. `name` is the plugin's name, if it is known.
    fn report_pack_error(&self, fault: &Fault, name: Option<&str>) -> CommandOutcome<LintedPlugin> {
        let report = match self.pack_without_rockspec(name) {
            // Only the rockspec is broken. Kong does not read it, so lint the files too.
            Ok(loaded) if fault.code.is_about(Topic::Rockspec) => {
                let report = kctl_lint::check_package(&loaded, &self.kong.into(), self.policy)?;
                LintReport::with_pack_error(fault, report)
            }
            _ => LintReport::from_pack_error(fault, name.unwrap_or_default(), self.kong),
        };
        Ok(LintedPlugin {
            report,
            package: None,
        })
    }
}
