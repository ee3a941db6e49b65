//! Runs `kong prepare`, which renders kong.conf into Kong's prefix. The running workers are not
//! affected.

use std::path::PathBuf;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_host::durable;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::KongCommand;
use crate::node::KongNode;

/// The versions that need a restart for a change are also too old to have `kong prepare`.
pub(crate) fn has_prepare_command(node: &KongNode) -> bool {
    node.dialect().reload_method != ReloadMethod::Restart
}

/// The file to which `kong prepare` writes the effective settings: `.kong_env` in the prefix.
pub(crate) fn prepared_path(node: &KongNode) -> PathBuf {
    KongEnv::path(node.prefix(), &node.dialect())
}

/// Runs `kong prepare`, unless this Kong is too old to have the command.
pub(crate) async fn prepare(node: &KongNode, command: &KongCommand) -> Result<(), Failure> {
    if !has_prepare_command(node) {
        return Ok(());
    }
    let _span = StepSpan::begin("kong prepare");
    // Save a copy of `.kong_env`, because Kong deletes it before it writes the new one.
    node.state_file.keep_prepared(&prepared_path(node))?;
    let conf = node.config.conf.to_string_lossy();
    let prefix = node.prefix().to_string_lossy();
    fault_point("kong.prepare", "before")?;
    let args = ["prepare", "-c", &conf, "-p", &prefix];
    let KongCommand { cli, environment } = command;
    let output = cli.run(&args, environment, node.limits.command).await?;
    fault_point("kong.prepare", "done")?;
    if output.succeeded() {
        Ok(())
    } else {
        Err(Failure::new(Code::PREPARE_FAILED, output.failure_reason()))
    }
}

/// Marks a point around one of Kong's commands at which tests can inject a fault; see
/// [`durable::STEPS`].
pub(crate) fn fault_point(step: &'static str, point: &'static str) -> Result<(), Failure> {
    durable::fault_point(step, point)
        .map_err(|error| Failure::new(Code::INTERNAL, error.to_string()))
}
