//! Restarts a Kong that cannot or may not be reloaded.
//!
//! If the agent has stopped Kong, it also starts it again, even after its own crash. If Kong does
//! not start with the new list of plugins, the agent starts it with the former list.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::kong_messages;
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::node::KongNode;
use crate::render::KongCommand;

/// Returns an error when the agent cannot restart Kong. A Kong in the foreground belongs to its
/// supervisor: `kong restart` would end it, and the command itself would become the new Kong.
///
/// # Errors
/// `RESTART_IN_FOREGROUND`, `RESTART_LOSES_ENVIRONMENT`.
pub(crate) fn check_can_restart(
    node: &KongNode,
    prepared: &KongEnv,
    tree: Option<&ProcessTree>,
) -> Result<(), Failure> {
    if !node.must_restart() {
        return Ok(());
    }
    // `nginx_main_env` names variables that nginx passes to its workers. The agent must know
    // their values, or the restarted Kong would lack them.
    start_environment::check_can_restart(
        tree,
        prepared.get("nginx_main_env").unwrap_or_default(),
        &node.identity(),
    )?;

    let in_foreground = ["nginx_main_daemon", "nginx_daemon"]
        .iter()
        .any(|key| prepared.get(key) == Some("off"));
    if !in_foreground {
        return Ok(());
    }
    let message = "this node's Kong runs in the foreground (nginx_main_daemon = off), so \
        only its supervisor can restart it";
    Err(Failure::new(Code::RESTART_IN_FOREGROUND, message))
}

/// Stops Kong and starts it with kong.conf. If the start fails, Kong is down.
pub(super) async fn restart(
    node: &KongNode,
    command: &KongCommand,
    prepared: &KongEnv,
) -> Result<(), Failure> {
    let cli = &command.cli;
    let conf = node.config.conf.to_string_lossy();
    let prefix = node.prefix().to_string_lossy();
    let mut args = vec!["restart", "-c", &*conf];
    // Kong before 0.9 has neither a prepared file nor `-p`: its configuration names the prefix.
    let takes_prefix_option = node.dialect().prepared_file.is_some();
    if takes_prefix_option {
        args.extend(["-p", &*prefix]);
    }

    let mut environment = command.environment.clone();
    let main_env = prepared.get("nginx_main_env").unwrap_or_default();
    environment.extend(start_environment::restart_variables(
        main_env,
        &cli.identity,
    ));

    // Relative entries of Kong's Lua path start in the directory in which it is started.
    let directory = node.working_dir();
    let output = cli
        .run_in(&directory, &args, &environment, node.limits.command)
        .await?;
    if output.succeeded() {
        return Ok(());
    }

    let kong_message = output.error_message();
    let fallback_code = if kong_messages::is_about_database(&kong_message) {
        Code::DATABASE_UNREACHABLE
    } else {
        Code::RESTART_FAILED
    };
    let code = kong_messages::load_failure_code(&kong_message, fallback_code);
    Err(Failure::new(code, output.failure_reason()))
}
