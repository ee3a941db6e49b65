//! Turns the sources on the command line (paths, URLs, names of rocks) into linted packages.
//!
//! The crate `kctl-source` fetches and packs them, but knows neither clap nor the terminal nor the
//! cluster. This module supplies those: the request, [`Terminal`] and [`InstallDestination`].

pub mod args;
mod destination;
mod lock;
mod plan;

use std::sync::atomic::{AtomicBool, Ordering};

use kctl_client::options::LintPolicyArgs;
use kctl_client::{CommandOutcome, context, plain_note};
use kctl_lint::{KongTarget, LintReport, SandboxEvaluator, format_location, instance};
use kctl_package::{Evaluator, KnownKong, LoadOptions, LoadedPackage};
use kctl_protocol::fault::Fault;
use kctl_source::{FetchedSources, PluginChoice, PluginSource, RocksSettings, SourceHost};

use args::SourceArgs;
pub use destination::InstallDestination;
pub use lock::NewLock;

/// Gives `kctl-source` the user's configuration and the Lua sandbox, and prints its progress.
#[derive(Debug)]
pub struct Terminal;

static IS_INSECURE: AtomicBool = AtomicBool::new(false);

/// Applies `--insecure` to all downloads of this command.
pub fn trust_network(is_insecure: bool) {
    IS_INSECURE.store(is_insecure, Ordering::Relaxed);
}

impl SourceHost for Terminal {
    fn lua(&self) -> &dyn Evaluator {
        &SandboxEvaluator
    }

    fn config(&self) -> Result<RocksSettings, Fault> {
        context::load_rocks_config()
    }

    fn trusts_network(&self) -> bool {
        IS_INSECURE.load(Ordering::Relaxed)
    }

    fn report_download(&self, url: &str) {
        plain_note!("… fetching   {url}");
    }

    fn report_skipped(&self, what: &str) {
        plain_note!("▲ skipped    {what}");
    }
}

/// Runs a command that needs no cluster on its source, and writes the lock if it succeeds.
pub async fn run_without_cluster(
    args: &SourceArgs,
    kong: Option<KongTarget>,
    command: impl AsyncFnOnce(&PluginSource) -> CommandOutcome,
) -> CommandOutcome {
    let mut fetched = FetchedSources::new(args.request()?, &Terminal).await?;
    let mut plugins = fetched.one_plugin();
    let destination = InstallDestination {
        cluster: None,
        kong,
        // Do not prompt for permission to use the public rocks server.
        may_ask: false,
    };
    let lock = add_dependencies(&mut fetched, &mut plugins, &destination).await?;

    command(&plugins[0]).await?;
    lock.as_ref().map_or(Ok(()), NewLock::save)
}

/// Adds to each of `plugins` the rocks that it needs, and prints them. Returns the lock, if one has
/// to be written.
pub async fn add_dependencies(
    fetched: &mut FetchedSources,
    plugins: &mut [PluginSource],
    destination: &impl kctl_source::DependencyTarget,
) -> Result<Option<NewLock>, Fault> {
    let resolution = fetched.add_dependencies(plugins, destination).await?;
    plan::print(fetched, &resolution);
    Ok(fetched.lock_path.clone().map(|path| NewLock {
        path,
        lock: fetched.lock(),
    }))
}

/// Packs the chosen plugin.
pub fn pack_chosen_plugin(source: &PluginSource) -> Result<LoadedPackage, Fault> {
    pack(source, &source.load_options()?)
}

/// Packs a plugin, then applies `--as` and `--priority`.
pub fn pack(source: &PluginSource, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
    let PluginChoice {
        instance, priority, ..
    } = &source.options.choice;
    instance::make(source.pack(options)?, instance.as_deref(), *priority)
}

/// Lints the plugin for each of `kongs` and prints the result on standard error.
///
/// # Errors
/// The first error that the linter finds, with the code of its rule.
pub fn lint_for_kongs(
    loaded: &LoadedPackage,
    args: &LintPolicyArgs,
    kongs: &[KnownKong],
) -> CommandOutcome<Vec<LintReport>> {
    let reports = lint_silently(loaded, args, kongs)?;
    for report in &reports {
        plain_note!("✔ lint       {}", report.summary());
    }
    Ok(reports)
}

/// Like [`lint_for_kongs`], but prints nothing.
pub fn lint_silently(
    loaded: &LoadedPackage,
    args: &LintPolicyArgs,
    kongs: &[KnownKong],
) -> CommandOutcome<Vec<LintReport>> {
    if args.no_lint {
        return Ok(Vec::new());
    }

    let mut reports = Vec::new();
    for kong in kongs {
        KongTarget::from(kong).ensure_not_bundled(&loaded.package.plugin)?;
        let report = kctl_lint::check_package(loaded, kong, &args.policy)?;
        ensure_no_lint_error(&report)?;
        reports.push(report);
    }
    Ok(reports)
}

/// Fails with the report's first error, and says how many others it has.
fn ensure_no_lint_error(report: &LintReport) -> Result<(), Fault> {
    let Some(error) = report.first_error() else {
        return Ok(());
    };

    let place = format_location(&error.file, error.line as usize);
    // The message may begin with its location already, which must not appear twice.
    let message = error.message.trim_prefix(&place);
    let other_errors = report.errors - 1;
    let version = &report.kong;
    let more = if other_errors > 0 {
        format!(" (and {other_errors} more)")
    } else {
        String::new()
    };
    let message = format!("Kong {version} would reject it: {place}{message}{more}");
    let hint = format!(
        "{}; for all findings: kctl plugin lint; to skip the linter: --no-lint",
        error.help
    );
    Err(Fault::new(error.rule.clone(), message).hint(hint))
}
