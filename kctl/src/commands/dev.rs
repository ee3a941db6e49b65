//! `kctl dev`: runs members, agents and Kongs on this machine, for trying kctl out.
//!
//! A supervisor from `kctl-stand-in` starts the processes of a [`DevPlan`]. In the foreground, it
//! runs in this process, followed by a [`demo`]. With `--detach`, it runs as `kctl dev supervise`
//! until `kctl dev down` stops it.

mod demo;

use std::env::current_exe;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use kctl_client::output::{self, terminal};
use kctl_client::{CliError, CommandOutcome, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::runtime::Poller;
use kctl_stand_in::dev::postgres::DevDatabase;
use kctl_stand_in::dev::{DevOptions, DevPlan, health, ports, supervise};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::cli::{DevArgs, DevCommand};
use demo::{extend_access_logs, run_demo};

/// How long the start of all processes may take.
const START_TIMEOUT: Duration = Duration::from_secs(90);
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run(args: DevArgs) -> CommandOutcome {
    match &args.command {
        Some(DevCommand::Down { dir }) => down(dir).await,
        Some(DevCommand::Supervise { dir }) => run_supervisor(dir).await,
        None if args.detach => run_detached(&args).await,
        None => run_in_foreground(&args).await,
    }
}

async fn make_plan(args: &DevArgs, dir: PathBuf) -> CommandOutcome<DevPlan> {
    // Without `--kong` and `--pg`, the nodes run kctl's imitation of Kong.
    let kong = match (&args.kong, &args.pg) {
        (Some(bin), Some(server)) => Some((
            std::fs::canonicalize(bin)?,
            DevDatabase::create(server).await?,
        )),
        _ => None,
    };
    std::fs::create_dir_all(&dir)?;
    let dir = std::fs::canonicalize(dir)?;
    let request = DevOptions {
        dir,
        members: args.members,
        nodes: args.nodes,
        port: args.port,
        restart: !args.no_restart,
        kong_version: args.kong_version.clone(),
        kong,
    };
    Ok(DevPlan::make(&request, &current_exe()?)?)
}

/// Runs the supervisor until it receives SIGTERM. The file `dev.pid` in `dir` has its process id.
async fn run_supervisor(dir: &Path) -> CommandOutcome {
    let plan = DevPlan::load(dir)?;
    std::fs::write(dir.join("dev.pid"), std::process::id().to_string())?;
    // `kctl dev --detach` has reserved the ports, but ends once the cluster is up. This process
    // reserves them from then on.
    tokio::spawn(ports::take_over(plan.ports()));

    let shutdown = CancellationToken::new();
    let token = shutdown.clone();
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::spawn(async move {
        terminate.recv().await;
        token.cancel();
    });
    let supervisor_result = supervise::run(plan, current_exe()?, shutdown).await;
    std::fs::remove_file(dir.join("dev.pid"))?;
    Ok(supervisor_result?)
}

async fn run_detached(args: &DevArgs) -> CommandOutcome {
    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None => tempfile::Builder::new()
            .prefix("kctl-dev-")
            .tempdir()?
            .keep(),
    };
    let plan = make_plan(args, dir).await?;

    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(plan.dir.join("log/supervisor.log"))?;
    let mut command = Command::new(current_exe()?);
    command
        .args(["dev", "supervise", "--dir"])
        .arg(&plan.dir)
        .process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()?;

    if let Err(fault) = health::wait_until_ready(&plan, START_TIMEOUT).await {
        // `down` deletes the directory with its logs, so print this one first.
        eprint!(
            "{}",
            std::fs::read_to_string(plan.dir.join("log/supervisor.log")).unwrap_or_default()
        );
        drop(down(&plan.dir).await);
        return Err(fault
            .hint("to read the logs while it starts, run it without --detach")
            .into());
    }
    print_size(&plan);
    print_hints(&plan);
    plain_note!("  stop it:    kctl dev down --dir {}", plan.dir.display());
    output::write(format!("{}\n", plan.dir.display()).as_bytes())
}

async fn down(dir: &Path) -> CommandOutcome {
    let plan = DevPlan::load(dir)?;
    stop_supervisor(dir).await?;
    plan.clean_up()?;
    plain_note!("✔ down");
    Ok(())
}

/// Sends SIGTERM to the supervisor and waits for its end. Does nothing if none runs.
async fn stop_supervisor(dir: &Path) -> Result<(), Fault> {
    let pid_file = dir.join("dev.pid");
    let Some(pid) = read_pid(&pid_file) else {
        return Ok(());
    };
    if kill_process(pid, Signal::TERM).is_err() {
        return Ok(());
    }

    // The supervisor deletes the file once all processes have ended.
    let has_exited = || !pid_file.exists() || test_kill_process(pid).is_err();
    let poller = Poller::every(POLL_INTERVAL).for_at_most(STOP_TIMEOUT);
    if poller.until(has_exited).await {
        return Ok(());
    }
    let message = "the supervisor did not stop within 60 seconds";
    Err(Fault::new(Code::DEV_STUCK, message).hint(format!("see {}", dir.join("log").display())))
}

fn read_pid(file: &Path) -> Option<Pid> {
    let text = std::fs::read_to_string(file).ok()?;
    Pid::from_raw(text.trim().parse().ok()?)
}

async fn run_in_foreground(args: &DevArgs) -> CommandOutcome {
    let (dir, temporary) = match &args.dir {
        Some(dir) => (dir.clone(), None),
        None => {
            let temporary = tempfile::Builder::new().prefix("kctl-dev-").tempdir()?;
            (temporary.path().to_owned(), Some(temporary))
        }
    };
    let plan = make_plan(args, dir).await?;
    // The full demo judges traffic, which needs an access log with times.
    if args.once {
        extend_access_logs(&plan)?;
    }

    terminal::show_status(&format!(
        "starting {}, {} and {} in {}",
        plural::count(plan.members.len(), "member"),
        plural::count(plan.nodes.len(), "Kong node"),
        plural::count(plan.nodes.len(), "agent"),
        plan.dir.display()
    ));

    let shutdown = CancellationToken::new();
    let supervisor = tokio::spawn(supervise::run(
        plan.clone(),
        current_exe()?,
        shutdown.clone(),
    ));
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    // With `--once`, the demo ends by itself. Otherwise, Ctrl-C is the normal way to stop.
    let once = args.once;
    let demo_outcome = tokio::select! {
        outcome = run_demo(&plan, once) => outcome,
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => if once { Err(CliError::Interrupted) } else { Ok(()) },
    };

    // The demo's result stays the last line.
    if !once || demo_outcome.is_err() {
        plain_note!("stopping");
    }
    shutdown.cancel();
    let supervisor_result = supervisor
        .await
        .map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    match temporary {
        // The user chose the directory. `kctl dev down` deletes the logs that stay there.
        None if refers_to_logs(&demo_outcome) => {}
        None => plan.clean_up()?,
        Some(temporary) if refers_to_logs(&demo_outcome) => {
            let _kept_path = temporary.keep();
        }
        // Dropping `temporary` will delete the directory.
        Some(_) => {}
    }
    demo_outcome?;
    Ok(supervisor_result?)
}

/// Whether the outcome is an error that tells the user to read the logs in the directory.
fn refers_to_logs(outcome: &CommandOutcome) -> bool {
    let Err(CliError::Fault(fault)) = outcome else {
        return false;
    };
    fault.code == Code::DEV_UNHEALTHY || fault.code == Code::NOT_PROVEN
}

fn print_hints(plan: &DevPlan) {
    let kctl = format!("KCTL_CONFIG={}/kctl.toml kctl", plan.dir.display());
    plain_note!("  dashboard:  {kctl} dashboard");
    for node in &plan.nodes {
        plain_note!(
            "  {:<11} proxy {}   Admin API {}",
            format!("{}:", node.id),
            node.proxy,
            node.admin
        );
    }
    plain_note!("  status:     {kctl} status");
    plain_note!("  install:    {kctl} plugin install ./my-plugin --all-nodes");
    plain_note!("  remove:     {kctl} plugin remove my-plugin --all-nodes");
}

fn print_size(plan: &DevPlan) {
    let members = plan.members.len();
    let nodes = plan.nodes.len();
    plain_note!(
        "✔ up: {}, {}",
        plural::count(members, "member"),
        plural::count(nodes, "node")
    );
}
