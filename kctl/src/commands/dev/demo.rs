//! The demo of `kctl dev`: installs a sample plugin through kctl, as a user would. With `--once`,
//! it continues under traffic: with a configuration, a faulty upgrade that kctl must stop, and the
//! removal. It checks each step on Kong itself.

mod clients;
mod gateway;
mod sample;
mod transcript;

use kctl_client::{CliError, CommandOutcome, plain_note};
use kctl_stand_in::dev::{DevPlan, health};

use super::{START_TIMEOUT, print_hints, print_size};
use clients::Clients;
use gateway::{Gateway, ROUTE};
use sample::{FAULTY, GOOD, PLUGIN};
use transcript::{Shell, narrate};

pub(super) use gateway::extend_access_logs;

/// Without `once`, this never returns after the install, so that the user can take over.
pub(crate) async fn run_demo(plan: &DevPlan, once: bool) -> CommandOutcome {
    let shell = Shell::new(&plan.dir)?;
    health::wait_until_ready(plan, START_TIMEOUT).await?;
    print_size(plan);

    let gateway = Gateway::new(plan)?;
    if once {
        return run_all_steps(&shell, &gateway).await;
    }

    narrate("Install a sample plugin.")?;
    install(&shell, &gateway).await?;
    narrate("See what the nodes run.")?;
    shell.run_kctl("node list").await?;
    plain_note!("\nready; Ctrl-C stops it.");
    print_hints(plan);
    std::future::pending().await
}

async fn run_all_steps(shell: &Shell<'_>, gateway: &Gateway<'_>) -> CommandOutcome {
    gateway.create_route().await?;

    narrate("1. Install a plugin.")?;
    install(shell, gateway).await?;

    narrate("2. Turn it on for a route that clients call.")?;
    let clients = Clients::start(gateway.list_route_urls())?;
    shell
        .run_kctl(&format!("config set {PLUGIN} --route {ROUTE} --yes"))
        .await?;
    gateway.wait_for_greeting().await?;

    narrate("3. Try an upgrade that throws if a header is missing.")?;
    try_faulty_upgrade(shell, gateway).await?;

    narrate("4. Remove the plugin.")?;
    shell
        .run_kctl(&format!("plugin remove {PLUGIN} --all-nodes --yes"))
        .await?;
    gateway.check_plugin_is_gone().await?;

    let answers = clients.stop().await;
    narrate(&format!("kctl stopped the bad upgrade.\n# {answers}"))
}

async fn install(shell: &Shell<'_>, gateway: &Gateway<'_>) -> CommandOutcome {
    let source = GOOD.write_into(shell.dir)?;
    let command = format!("plugin install {source} --all-nodes");
    shell.run_kctl(&command).await?;
    gateway.check_good_release_runs().await
}

/// The rehearsal stops the release. Where none can run, as before Kong 3.0, the first node's
/// traffic shows the error, and kctl rolls back.
async fn try_faulty_upgrade(shell: &Shell<'_>, gateway: &Gateway<'_>) -> CommandOutcome {
    let source = FAULTY.write_into(shell.dir)?;
    let status = shell
        .try_kctl(&format!("plugin install {source} --all-nodes"))
        .await?;
    let failed_operation = i32::from(CliError::OperationFailed.exit_code());
    if status.code() != Some(failed_operation) {
        let message = format!("kctl's checks did not stop the bad upgrade ({status})");
        return Err(gateway.not_proven_error(message));
    }
    gateway.check_good_release_runs().await?;
    gateway.wait_for_greeting().await
}
