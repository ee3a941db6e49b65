//! Suggests a `kctl plugin try` that reproduces a failed rehearsal on the user's machine. The
//! leader's messages cannot, because only the command line knows the plugin's source.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use kctl_client::client::OperationApi;
use kctl_client::output::set_next_command;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{GetOperationRequest, OperationAccepted, OperationView};
use kctl_protocol::rehearsal::DifferenceKind;
use kctl_protocol::spec::Runtime;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_source::{PluginSource, SourceOptions};

/// The `kctl plugin try` of each packed plugin, by name. Global, because a process runs one
/// command.
static TRIALS: Mutex<BTreeMap<String, Trial>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
struct Trial {
    command: SuggestedCommand,
    runtime: Runtime,
}

pub(crate) fn record_source(source: &PluginSource, package: &Package) {
    let Some(command) = build_command(source, package) else {
        return;
    };
    let trial = Trial {
        command,
        runtime: package.runtime(),
    };
    let mut trials = TRIALS.lock().unwrap_or_else(PoisonError::into_inner);
    trials.insert(package.plugin.to_string(), trial);
}

/// `None` unless a local path and a few options give the same release. Downloaded files are
/// temporary, and their URLs may have credentials.
fn build_command(source: &PluginSource, package: &Package) -> Option<SuggestedCommand> {
    let SourceOptions {
        choice,
        load,
        allow_build,
        nginx,
        ..
    } = &source.options;
    if source.is_download
        || source.has_additions()
        || !nginx.is_empty()
        || load.server_args.is_some()
    {
        return None;
    }
    let path = shlex::try_quote(source.path.to_str()?).ok()?;
    let mut command = SuggestedCommand::new("plugin try").arg(path);
    for (option, value) in [("--name", &choice.name), ("--as", &choice.instance)] {
        if let Some(value) = value {
            command = command.arg(option).arg(value);
        }
    }
    for (flag, is_set) in [
        ("--allow-native", package.has_native_library()),
        ("--allow-shadow", load.allow_shadow),
        ("--allow-build", *allow_build),
        ("--ignore-rockspec", load.ignore_rockspec),
    ] {
        if is_set {
            command = command.arg(flag);
        }
    }
    Some(command)
}

fn find_trial(view: &OperationView) -> Option<Trial> {
    let trials = TRIALS.lock().unwrap_or_else(PoisonError::into_inner);
    trials.get(view.plugins.first()?).cloned()
}

/// The command that runs the operation's release alone.
pub(crate) fn suggest_trial(view: &OperationView) -> Option<SuggestedCommand> {
    find_trial(view).map(|trial| trial.command)
}

/// The commands that compare the release of a failed rehearsal with the installed one.
pub(crate) fn suggest_comparison(view: &OperationView) -> Option<String> {
    if view.error.as_ref()?.code != Code::REHEARSAL_FAILED {
        return None;
    }
    let plugin = view.plugins.first()?;
    let trial = find_trial(view)?;
    // An uncaught error shows in the new release alone, so no comparison is needed.
    let differences = &view.rehearsal.as_ref()?.differences;
    if differences.first()?.kind == DifferenceKind::Error {
        return Some(format!("to debug it: {}", trial.command));
    }

    let extension = if trial.runtime == Runtime::Lua {
        "rock"
    } else {
        "tar.gz"
    };
    let file = format!("{plugin}-installed.{extension}");
    let pull = SuggestedCommand::new("plugin pull")
        .arg(plugin)
        .arg("--file")
        .arg(&file)
        .group(&view.group);
    let compare = trial.command.arg("--against").arg(file);
    Some(format!("to reproduce it: {pull} && {compare}"))
}

/// If one of the `started` operations has failed its rehearsal, makes [`suggest_comparison`] the
/// command's last line.
pub(crate) async fn advise_on_outcome(
    ctx: &CommandContext,
    started: &[OperationAccepted],
    outcome: &CommandOutcome,
) {
    if !matches!(outcome, Err(CliError::OperationFailed)) {
        return;
    }
    for operation in started.iter().flat_map(|answer| &answer.operation) {
        let request = GetOperationRequest {
            id: operation.id.clone(),
        };
        if let Ok(view) = ctx.client.unary(OperationApi::get, request).await
            && let Some(advice) = suggest_comparison(&view)
        {
            set_next_command(Some(advice));
        }
    }
}
