//! Asks Kong's executable for its version, and derives its `Dialect`: what that version supports.

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::installation::distribution::Distribution;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::KongLocation;

/// The version that Kong reports, and its dialect.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`,
/// `KONG_VERSION_UNSUPPORTED`.
pub async fn read_version(location: &KongLocation) -> Result<(String, Dialect), Failure> {
    // The version is not known yet, so assume the newest format of kong.conf.
    let assumed_prefix = location.prefix(Dialect::default().grammar);
    let cli = KongCli::new(&location.bin, location.identity(&assumed_prefix));
    let output = cli
        .run(&["version"], &Environment::new(), location.limit)
        .await?;
    if !output.succeeded() {
        return Err(Failure::new(
            Code::KONG_NOT_RUNNABLE,
            format!("`kong version` failed: {}", output.failure_reason()),
        ));
    }

    // Prefer the installation's own bundled plugins and Lua path to those that kctl knows.
    let mut dialect = Dialect::of(output.stdout.expose())?;
    let prefix = location.prefix(dialect.grammar);
    if let Some(distribution) = Distribution::ask(&cli, &prefix, &dialect, location.limit).await {
        distribution.apply_to(&mut dialect);
    }

    Ok((extract_version(output.stdout.expose()).to_owned(), dialect))
}

/// The output of `kong version` without a label such as `Kong version:`.
fn extract_version(output: &str) -> &str {
    let text = output.trim();
    let text = text
        .strip_prefix("Kong")
        .map_or(text, |rest| rest.trim_start_matches([':', ' ']));
    text.trim_prefix("version:").trim()
}
