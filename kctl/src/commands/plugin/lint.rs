//! `kctl plugin lint`.

pub mod installed;

use kctl_package::{LoadOptions, LoadedPackage, OtherRelease, Package, clashes, plugin_name};
use kctl_shared::codes::{Code, Topic};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_source::Source;

use super::source::pack;
use crate::cli::{Format, LintArgs};
use crate::client::Client;
use crate::fail::{CliError, Outcome};
use crate::lint::{self, KongTarget, LintReport, Policy};
use crate::output::Printer;
use crate::query::all_plugins;

/// With a `client`, also compares the plugins with those installed in the cluster.
pub async fn run(
    printer: &Printer,
    client: Option<&Client>,
    args: &LintArgs,
    source: &Source,
) -> Outcome {
    let options = source.load_options()?;
    let kong = args.judge.kong.unwrap_or_default();
    let judged = reports(source, &options, kong, &args.judge.policy)?;
    let mut others: Vec<OtherRelease> = judged
        .iter()
        .filter_map(|(_, p)| p.as_ref())
        .map(OtherRelease::from)
        .collect();
    if let Some(client) = client {
        others.extend(all_plugins(client).await?.iter().map(OtherRelease::from));
    }
    let compared = judged.into_iter().map(|(report, package)| match package {
        Some(package) => report.with_clashes(&clashes(&package, &others), &args.judge.policy),
        None => report,
    });
    let reports: Vec<LintReport> = compared.collect();
    match printer.format {
        Format::Sarif => printer.text(&format!("{:#}\n", lint::sarif(&reports)))?,
        Format::Table | Format::Wide => {
            printer.text(&lint::human(
                &reports,
                args.notes || printer.format == Format::Wide,
            ))?;
        }
        _ => printer.many(&reports, |r| r.plugin.clone(), |_| Vec::new())?,
    }
    if reports.iter().any(|r| r.errors > 0) {
        Err(CliError::Findings)
    } else {
        Ok(())
    }
}

/// One report per plugin of the source, with the package if the plugin can be packed.
fn reports(
    source: &Source,
    options: &LoadOptions,
    kong: KongTarget,
    policy: &[Policy],
) -> Outcome<Vec<(LintReport, Option<Package>)>> {
    let choice = &source.options.choice;
    let report = |loaded: Result<LoadedPackage, Fault>,
                  name: &str|
     -> Outcome<(LintReport, Option<Package>)> {
        match loaded {
            Ok(loaded) => {
                let judged = lint::judge(&loaded, &kong.into(), policy)?;
                Ok(match kong.allows(&loaded.package.plugin) {
                    Ok(()) => (judged, Some(loaded.package)),
                    Err(e) => (LintReport::unpacked(&e, judged), None),
                })
            }
            Err(e) => {
                // Kong does not read rockspecs, so lint the files even if the rockspec is broken.
                let named = PluginName::parse(name)
                    .ok()
                    .or_else(|| options.name.clone());
                let bare = LoadOptions {
                    name: named,
                    ignore_rockspec: true,
                    ..options.clone()
                };
                match pack(source, &bare) {
                    Ok(loaded) if e.code.is_about(Topic::Rockspec) => Ok((
                        LintReport::unpacked(&e, lint::judge(&loaded, &kong.into(), policy)?),
                        None,
                    )),
                    _ => Ok((LintReport::refused(&e, name, kong), None)),
                }
            }
        }
    };

    match pack(source, options) {
        Err(e) if e.code == Code::MULTIPLE_PLUGINS && choice.instance.is_none() => {
            let named = |name: &String| {
                let options = plugin_name(name).map(|name| LoadOptions {
                    name: Some(name),
                    ..options.clone()
                });
                report(options.and_then(|options| pack(source, &options)), name)
            };
            source.several(options)?.iter().map(named).collect()
        }
        Err(e) if e.code == Code::SOURCE_UNREADABLE => Err(e.into()),
        loaded => Ok(vec![report(
            loaded,
            choice.name.as_deref().unwrap_or_default(),
        )?]),
    }
}
