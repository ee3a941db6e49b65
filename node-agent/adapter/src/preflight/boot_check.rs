//! Tests a list of plugins for the boot gate, which runs before Kong starts.
//!
//! If the test fails, it is repeated with only Kong's bundled plugins. The list counts as rejected
//! only if that second test passes.

use std::time::Duration;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::environment::Environment;
use kctl_kong::scratch::preflight::is_inconclusive;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::conf_edit::{apply_change, change_for, edit_conf_for};
use crate::node::KongNode;
use crate::scratch_kong::ScratchKong;

/// Half of the time after which systemd fails the gate's unit, and with it Kong's.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub enum LoadVerdict {
    Loads,
    /// The test fails, although Kong starts with only its bundled plugins.
    Rejected(Failure),
    /// The test says nothing about the plugins.
    Untested(Failure),
}

pub(crate) async fn test_load(
    node: &KongNode,
    wanted: &WantedPlugins,
    start_variables: &Environment,
) -> LoadVerdict {
    let test = Box::pin(judge_load(node, wanted, start_variables));
    match tokio::time::timeout(TIMEOUT, test).await {
        Ok(Ok(verdict)) => verdict,
        Ok(Err(failure)) => LoadVerdict::Untested(failure),
        Err(_) => {
            let message = format!("the test did not end within {TIMEOUT:?}");
            LoadVerdict::Untested(Failure::new(Code::KONG_HANGS, message))
        }
    }
}

/// An error means that the test says nothing about the plugins.
async fn judge_load(
    node: &KongNode,
    wanted: &WantedPlugins,
    start_variables: &Environment,
) -> Result<LoadVerdict, Failure> {
    let dialect = node.detect_version().await?;
    let (conf, edited) = edit_conf_for(node, wanted)?;
    // This Kong cannot test a list in advance, so the list is assumed to load.
    if dialect.preflight_support == PreflightSupport::None {
        return Ok(LoadVerdict::Loads);
    }
    let cli = node.cli(None)?;

    let test = async {
        let scratch =
            ScratchKong::like_next_start(node, cli.clone(), &conf, wanted, start_variables).await?;
        scratch
            .runner(Preflight::Parse)
            .test_change(&edited, &conf.text)
            .await
    };
    let failure = match test.await {
        Ok(_) => return Ok(LoadVerdict::Loads),
        Err(failure) if is_inconclusive(&failure.code) => return Err(failure),
        Err(failure) => failure,
    };

    // Blame the plugins only if Kong starts without them.
    let no_plugins = WantedPlugins::default();
    let mut scratch =
        ScratchKong::like_next_start(node, cli, &conf, &no_plugins, start_variables).await?;
    let environment = &mut scratch.command.environment;
    environment.insert("KONG_PLUGINS".into(), "bundled".into());
    // Older versions of Kong take plugins from this second list.
    environment.insert("KONG_CUSTOM_PLUGINS".into(), String::new());
    // `Parse` is only the lowest level of the test: `requiring_boot` makes Kong start.
    let runner = scratch.runner(Preflight::Parse).requiring_boot();
    runner
        .test_conf(&apply_change(node, &conf, &change_for(node, &no_plugins))?)
        .await?;
    Ok(LoadVerdict::Rejected(failure))
}
