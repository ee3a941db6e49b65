//! Links the files of the wanted releases into a *link directory* for Kong's Lua path, and tests
//! that Kong can load them. This runs before Kong's start, and before kong.conf is changed.
//!
//! [`NextStep`] says what the caller does next. On a host it `Exits`, and systemd starts Kong.
//! In a container it `StartsKong` itself. The [`Ledger`] is the agent's state file.

use std::path::PathBuf;

use kctl_kong::environment::Variables;
use kctl_kong::process::start_environment;
use kctl_kong_adapter::{Kong, LoadVerdict};
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::{BootObstacle, NextStep, to_fault};
use crate::ledger::Ledger;
use crate::packages::{LinkTargets, Packages};

/// Sets `wanted.link_dir` to a directory with links to the releases, and tests that Kong loads
/// them. Reuses `conf_link_dir`, the one in kong.conf, if it has the right links. Skips the test if
/// the caller starts Kong next. Returns a warning if the test could not run.
pub(super) async fn link_and_test(
    kong: &Kong,
    packages: &Packages,
    ledger: &mut Ledger,
    wanted: &mut WantedPlugins,
    conf_link_dir: Option<PathBuf>,
    next_step: NextStep,
) -> Result<Option<Failure>, BootObstacle> {
    let environment = start_environment::own();
    if next_step == NextStep::Exits {
        // A variable such as `KONG_PLUGINS` would override what kctl writes into kong.conf.
        start_environment::check_no_override(&environment, wanted)
            .map_err(to_fault)
            .map_err(BootObstacle::Plugin)?;
    }

    let reusable_link_dir = conf_link_dir.filter(|dir| packages.links_exactly(dir, wanted));
    let is_link_dir_new = reusable_link_dir.is_none();
    wanted.link_dir = match reusable_link_dir {
        Some(link_dir) => Some(link_dir),
        None => packages
            .create_link_dir(
                ledger.reserve_link_dir_number()?,
                wanted,
                LinkTargets::Placed,
            )
            .map_err(to_fault)
            .map_err(BootObstacle::from_file_fault)?,
    };

    let outcome = match next_step {
        // Set up the server processes of Go plugins, but do not start them. Kong does that when it
        // asks for the plugins, so a container that runs another command starts no server.
        NextStep::StartsKong => kong.set_up_servers(wanted).await.map(|()| None),
        NextStep::Exits => test_plugins(kong, wanted, &environment).await,
    };
    // `Ok(Some(why))` means that the test could not run, which does not keep Kong down.
    outcome.map_err(|failure| {
        // Delete the new link directory: nothing refers to it, and the agent would delete it too.
        if is_link_dir_new && let Some(link_dir) = &wanted.link_dir {
            let _best_effort = std::fs::remove_dir_all(link_dir);
        }
        BootObstacle::from_test_failure(failure, &kong.identity())
    })
}

/// Starts the servers of Go plugins, and tests the list. Returns why the test could not run, if so.
async fn test_plugins(
    kong: &Kong,
    wanted: &WantedPlugins,
    environment: &Variables,
) -> Result<Option<Failure>, Failure> {
    kong.restart_servers(wanted).await?;
    let warning = match kong.test_load(wanted, environment).await {
        LoadVerdict::Loads => None,
        LoadVerdict::Untested(why) => Some(why),
        LoadVerdict::Rejected(failure) => return Err(failure),
    };
    // Warn if the test had to guess the user that Kong runs as.
    if let Some(doubt) = kong.identity().guess_note() {
        tracing::warn!("{doubt}");
    }
    Ok(warning)
}
