//! Reads the plugin that a command names and lints it, before the command packs or installs it.

mod dependencies;
mod fetch;
mod lock;
mod origins;
mod plan;
mod plugins;
mod releases;

use kctl_package::{KnownKong, LoadOptions, Loaded, LoadedPackage, gather, load_all_about, load_published};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use crate::build;
use crate::cli::{LintPolicyArgs, SourceArgs};
use crate::fail::Outcome;
use crate::instance;
use crate::lint::{self, KongTarget, SandboxEvaluator};
pub use dependencies::Destination;
pub use fetch::{Fetched, SourceRequest};
pub use lock::NewLock;
pub use plugins::PluginChoice;

/// The files of a command without a cluster. Dropping this deletes the downloads.
#[derive(Debug)]
pub struct Localized {
    _files: Fetched,
    lock: Option<NewLock>,
}

impl Localized {
    /// Writes the lock if the command has succeeded.
    pub fn finish(self, outcome: Outcome) -> Outcome {
        outcome.and_then(|()| self.lock.as_ref().map_or(Ok(()), NewLock::save))
    }
}

/// Turns the URLs and names of `source` into files, and adds the dependencies.
pub async fn localize(source: &mut SourceArgs, kong: Option<KongTarget>) -> Outcome<Localized> {
    let mut fetched = Fetched::new(SourceRequest::of(source.clone())?).await?;
    source.clone_from(&fetched.source);

    let destination = Destination { cluster: None, kong, may_ask: false };
    let lock = fetched.add_dependencies(std::slice::from_mut(source), &destination).await?;
    Ok(Localized { _files: fetched, lock })
}

/// The options for reading the plugin that the arguments describe.
pub fn options(source: &SourceArgs) -> Result<LoadOptions, Fault> {
    let name = source.name.as_deref().map(PluginName::parse).transpose();
    let name = name.map_err(|e| Fault::new(e.code, e.message))?;
    Ok(LoadOptions {
        name,
        version: source.as_version.clone(),
        allow_native: source.allow_native,
        ignore_rockspec: source.ignore_rockspec,
        allow_shadow: source.allow_shadow,
        kongs: source.kongs.clone(),
        ..LoadOptions::default()
    })
}

/// Reads one plugin with its dependencies.
pub fn take(source: &SourceArgs) -> Outcome<LoadedPackage> {
    let options = options(source)?;
    let loaded = read(source, &options);
    Ok(with_more(source, &options, loaded)?)
}

/// Reads the sources; builds them first if the rockspec needs it and `--allow-build` permits it.
pub fn read(source: &SourceArgs, options: &LoadOptions) -> Result<Loaded, Fault> {
    match load(source, options) {
        Err(e) if e.code == Code::ROCKSPEC_BUILD_TYPE && source.allow_build => {
            build::built(&source.reference, options)
        }
        loaded => loaded,
    }
}

/// Like [`read`], but never builds.
fn load(source: &SourceArgs, options: &LoadOptions) -> Result<Loaded, Fault> {
    let Some(published) = source.published.get(&source.reference) else {
        return load_all_about(&source.reference, options, &SandboxEvaluator);
    };
    let version = options.version.clone().or_else(|| published.version.clone());
    let mut loaded =
        load_published(&source.reference, &LoadOptions { version, ..options.clone() }, &SandboxEvaluator)?;
    if let Loaded::One(one) = &mut loaded {
        one.package.origin.clone_from(&published.origin);
    }
    Ok(loaded)
}

/// Adds the modules of the dependencies and the settings of `--nginx`, then applies `--as` and `--priority`.
pub fn with_more(
    source: &SourceArgs,
    options: &LoadOptions,
    loaded: Result<Loaded, Fault>,
) -> Result<LoadedPackage, Fault> {
    let mut loaded = loaded.and_then(Loaded::one).map_err(|mut error| {
        if error.code == Code::NO_PLUGIN_FOUND && !source.dependencies.is_empty() {
            let name = source.reference.file_name().unwrap_or(source.reference.as_os_str());
            error.message = format!("{}: {}", name.to_string_lossy(), error.message);
        }
        error
    })?;
    if !source.dependencies.is_empty() {
        loaded.package = gather(loaded.package, &source.dependencies, options, &SandboxEvaluator)?;
    }
    loaded.package = loaded.package.with_nginx(&source.nginx)?;
    loaded.package.libraries.clone_from(&source.libraries);
    instance::make(loaded, source.instance.as_deref(), source.priority)
}

/// Lints the plugin for each of `kongs` and prints the result on standard error.
///
/// # Errors
/// The first error that the linter finds, with the code of its rule.
pub fn check(loaded: &LoadedPackage, args: &LintPolicyArgs, kongs: &[KnownKong]) -> Outcome {
    if args.no_lint {
        return Ok(());
    }
    for kong in kongs {
        KongTarget::from(kong).allows(&loaded.package.plugin)?;
        let report = lint::judge(loaded, kong, &args.policy)?;
        let Some(error) = report.error() else {
            eprintln!("✔ lint       {}", report.summary());
            continue;
        };
        let place = match (error.file.as_str(), error.line) {
            ("", _) => String::new(),
            (file, 0) => format!("{file}: "),
            (file, line) => format!("{file}:{line}: "),
        };
        let message = error.message.strip_prefix(&place).unwrap_or(&error.message);
        let (others, version) = (report.errors - 1, &report.kong);
        let more = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        let message = format!("Kong {version} would reject it: {place}{message}{more}");
        let hint =
            format!("{}; for all findings: kctl plugin lint; to skip the linter: --no-lint", error.help);
        return Err(Fault::new(error.rule.clone(), message).hint(hint).into());
    }
    Ok(())
}
