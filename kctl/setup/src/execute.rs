//! Runs the steps that [`super::plan`] chose for `kctl cluster init` or `kctl node init`. Each step
//! can be repeated, and leaves either a whole file or none.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt as _, fchown, lchown, symlink};
use std::path::Path;
use std::time::Duration;

use kctl_client::{CommandOutcome, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::files::USER;
use crate::machine::{self, write_error};
use crate::plan::{Readers, SetupPlan, SetupStep, SystemAccount};
use crate::service::{self, StartedDaemon};

/// The steps that differ between members and nodes.
#[expect(async_fn_in_trait, reason = "a command runs on one thread")]
pub trait SetupRole {
    /// Gets the machine's certificate.
    async fn join(&self) -> Result<(), Fault>;

    /// Returns once the cluster confirms that the daemon works. Fails only if waiting longer is
    /// pointless.
    async fn wait_until_ready(&self) -> Result<(), Fault>;

    /// Hands the plugins that were installed with `--local`, without a cluster, to a node's agent.
    fn take_over(&self) -> Result<(), Fault> {
        Ok(())
    }

    /// Corrects a node's plugins for Kong's next start.
    async fn prepare_kong(&self) {}

    /// Logs the user in at the first member.
    async fn log_in(&self) -> CommandOutcome {
        Ok(())
    }
}

/// `timeout` limits each step that waits for the cluster.
pub async fn run(plan: &SetupPlan, role: &impl SetupRole, timeout: Duration) -> CommandOutcome {
    let timeout_error = |what: &SetupStep| {
        Fault::new(
            Code::UNREACHABLE,
            format!("could not {what} within {timeout:?}"),
        )
        .hint("check that a majority of the members runs, then run this command again")
    };
    // The process that `Spawn` starts and `Await` watches.
    let mut spawned = None;

    for step in &plan.steps {
        match step {
            SetupStep::Join => tokio::time::timeout(timeout, role.join())
                .await
                .map_err(|_| timeout_error(step))??,
            SetupStep::CreateUser => create_user()?,
            SetupStep::OwnDataDir(path) => {
                let owner = look_up_ids(SystemAccount::SystemUser)?;
                give_directory_to(path, owner).map_err(|e| write_error(path, &e))?;
            }
            SetupStep::CopyExecutable { from, to } => {
                File::open(from)
                    .and_then(|file| write(to, file, 0o755, None))
                    .map_err(|e| write_error(to, &e))?;
            }
            // The link is another name for the `kctl` in the same directory.
            SetupStep::Link(path) => symlink("kctl", path).map_err(|e| write_error(path, &e))?,
            SetupStep::Write {
                path,
                text,
                readers,
            } => write_text(path, text, *readers)?,
            SetupStep::TakeOver(_) => role.take_over()?,
            SetupStep::PrepareKong => role.prepare_kong().await,
            SetupStep::ReloadUnits => systemctl(&["daemon-reload"])?,
            SetupStep::Enable(service) => systemctl(&["enable", service.unit()])?,
            SetupStep::Start(service) => systemctl(&["start", service.unit()])?,
            SetupStep::Spawn {
                service,
                program,
                account,
            } => {
                spawned = Some(service::spawn(
                    *service,
                    program,
                    account.map(look_up_ids).transpose()?,
                )?);
            }
            SetupStep::Await(service) => {
                let daemon = StartedDaemon {
                    service: *service,
                    spawned: spawned.take(),
                };
                daemon.watch(role.wait_until_ready(), timeout).await?;
            }
            SetupStep::LogIn => tokio::time::timeout(timeout, role.log_in())
                .await
                .map_err(|_| timeout_error(step))??,
        }

        match (step, &spawned) {
            // These report their own result.
            (SetupStep::LogIn | SetupStep::PrepareKong, _) => {}
            (SetupStep::Spawn { .. }, Some(spawned)) => {
                plain_note!("✔ {step} (process {})", spawned.id())
            }
            _ => plain_note!("✔ {step}"),
        }
    }
    Ok(())
}

fn systemctl(args: &[&str]) -> Result<(), Fault> {
    machine::run("systemctl", args).map(drop)
}

/// The user id and group id of an account.
fn look_up_ids(account: SystemAccount) -> Result<(u32, u32), Fault> {
    match account {
        SystemAccount::Owner { uid, gid } => Ok((uid, gid)),
        SystemAccount::SystemUser => machine::find_system_user().ok_or_else(|| {
            Fault::new(Code::SETUP_FAILED, format!("there is no user {USER}"))
                .hint("create it, then run this command again")
        }),
    }
}

/// `deploy/debian/postinst` creates the same user.
fn create_user() -> Result<(), Fault> {
    let has_group = machine::run("getent", &["group", USER]).is_ok();
    let group: &[&str] = if has_group {
        &["--gid", USER]
    } else {
        &["--user-group"]
    };
    let no_login = [
        "--no-create-home",
        "--home-dir",
        "/nonexistent",
        "--shell",
        "/usr/sbin/nologin",
    ];
    machine::run(
        "useradd",
        &[&["--system"][..], group, &no_login, &[USER]].concat(),
    )
    .map(drop)
}

/// Creates a new member's data directory, and changes its owner. Joining may have put a certificate
/// there already, so the files change their owner too.
fn give_directory_to(path: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
    create_directory(path, 0o700)?;
    for entry in fs::read_dir(path)? {
        lchown(entry?.path(), Some(uid), Some(gid))?;
    }
    fchown(File::open(path)?, Some(uid), Some(gid))
}

/// Creates a directory and its parents, and ignores the umask. An existing directory keeps its
/// mode.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_directory(parent, 0o755)?;
    }
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn write_text(path: &Path, text: &str, readers: Readers) -> Result<(), Fault> {
    let (mode, group) = match readers {
        Readers::Everyone => (0o644, None),
        Readers::Member(account) => {
            let (_, gid) = look_up_ids(account)?;
            (0o640, Some(gid))
        }
        Readers::RootOnly => (0o600, None),
    };
    write(path, text.as_bytes(), mode, group).map_err(|e| write_error(path, &e))
}

/// Replaces a file atomically. It is private until it has its group.
fn write(path: &Path, mut content: impl Read, mode: u32, group: Option<u32>) -> io::Result<()> {
    create_directory(path.parent().unwrap_or(path), 0o755)?;
    kctl_net::file::replace(path, 0o600, |file| {
        io::copy(&mut content, file)?;
        fchown(&*file, None, group)?;
        file.set_permissions(Permissions::from_mode(mode))
    })
}
