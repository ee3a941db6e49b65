//! Keeps the processes of a development cluster running, as systemd would.
//!
//! Each process has a task that starts it, restarts it and stops it at shutdown. Members and agents
//! are child processes. Kong detaches itself, so its task polls Kong's pid file. The tasks publish
//! the current pids in `dev.json`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::Poller;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::plan::{DevMember, DevNode, DevPlan};
use super::start_failure::{self, Failures, describe_exit};

/// Minimum time between two starts of the same process. It keeps a crash loop from using a whole
/// processor.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two looks for Kong's master, which is not a child of this process.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two checks whether a stopped Kong has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a process may take to end after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pid that `dev.json` shows for a process that does not run.
const NOT_RUNNING: u32 = 0;

/// The pids that `dev.json` shows.
#[derive(Debug)]
struct PidBoard {
    plan: DevPlan,
    pids: Mutex<Pids>,
}

/// Pids in the order of the plan's members and nodes.
#[derive(Debug, Default)]
struct Pids {
    members: Vec<u32>,
    agents: Vec<u32>,
    kongs: Vec<u32>,
}

impl PidBoard {
    /// Changes the pids and rewrites `dev.json`.
    fn update(&self, change: impl FnOnce(&mut Pids)) {
        let mut pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut pids);
        if let Err(error) = write_json(&self.plan.dir.join("dev.json"), &self.json(&pids)) {
            tracing::warn!(%error, "dev.json is not up to date");
        }
    }

    fn json(&self, pids: &Pids) -> Value {
        let mut members = Vec::new();
        for (index, member) in self.plan.members.iter().enumerate() {
            members.push(json!({
                "id": member.id, "grpc": member.grpc, "http": member.http, "raft": member.raft,
                "pid": pids.members[index], "data_dir": member.data_dir,
            }));
        }
        let mut nodes = Vec::new();
        for (index, node) in self.plan.nodes.iter().enumerate() {
            nodes.push(json!({
                "id": node.id, "kong": node.kong, "conf": node.conf, "prefix": node.prefix,
                "admin": node.admin, "proxy": node.proxy, "status": node.status,
                "kong_pid": pids.kongs[index], "agent_pid": pids.agents[index],
                "agent_dir": node.agent_dir, "lua_dir": node.lua_dir,
            }));
        }
        json!({"members": members, "nodes": nodes})
    }
}

/// Replaces the file atomically.
fn write_json(path: &Path, value: &Value) -> io::Result<()> {
    let temporary = path.with_extension("json.new");
    fs::write(
        &temporary,
        serde_json::to_string_pretty(value).unwrap_or_default(),
    )?;
    fs::rename(temporary, path)
}

/// Starts everything and keeps it running until `shutdown`, then stops everything. `executable` is
/// kctl itself.
///
/// # Errors
/// `DEV_START` when something cannot be started at all.
pub async fn run(
    plan: DevPlan,
    executable: PathBuf,
    shutdown: CancellationToken,
) -> Result<(), Fault> {
    let pids = Pids {
        members: vec![NOT_RUNNING; plan.members.len()],
        agents: vec![NOT_RUNNING; plan.nodes.len()],
        kongs: vec![NOT_RUNNING; plan.nodes.len()],
    };
    let board = Arc::new(PidBoard {
        pids: Mutex::new(pids),
        plan,
    });
    if let Err(fault) = bootstrap(&board.plan).await {
        if let Some(database) = &board.plan.database {
            let _best_effort = database.drop().await;
        }
        start_failure::record(&board.plan, &fault.message);
        return Err(fault);
    }

    let mut tasks = JoinSet::new();
    for index in 0..board.plan.members.len() {
        tasks.spawn(supervise_member(
            board.clone(),
            index,
            executable.clone(),
            shutdown.clone(),
        ));
    }
    for index in 0..board.plan.nodes.len() {
        tasks.spawn(supervise_kong(board.clone(), index, shutdown.clone()));
        tasks.spawn(supervise_agent(
            board.clone(),
            index,
            executable.clone(),
            shutdown.clone(),
        ));
    }
    while tasks.join_next().await.is_some() {}

    for keeper in keepers(&board.plan) {
        let _best_effort = Command::new(keeper).arg("stop").status().await;
    }
    if let Some(database) = &board.plan.database {
        database.drop().await?;
    }
    Ok(())
}

/// The executables of all keepers. A keeper is kctl's supervisor for the server of a Go plugin. It
/// outlives Kong and the agent, so it has to be stopped separately.
fn keepers(plan: &DevPlan) -> Vec<PathBuf> {
    let mut executables = Vec::new();
    for node in &plan.nodes {
        let Ok(server_dirs) = fs::read_dir(node.lua_dir.join("run")) else {
            continue;
        };
        for server_dir in server_dirs.flatten() {
            executables.push(server_dir.path().join("kctl-keeper"));
        }
    }
    executables
}

/// Creates the tables in the new database of a real Kong.
async fn bootstrap(plan: &DevPlan) -> Result<(), Fault> {
    if plan.database.is_none() {
        return Ok(());
    }
    // The nodes share the database, so any one can do it.
    let Some(node) = plan.nodes.first() else {
        return Ok(());
    };
    run_kong(node, &["migrations", "bootstrap"], &plan.dir).await
}

/// Runs a `kong` command for a node, with none of the supervisor's variables but `PATH`.
async fn run_kong(node: &DevNode, verb: &[&str], dir: &Path) -> Result<(), Fault> {
    let mut command = Command::new(&node.kong);
    command.args(verb);
    // `kong stop` takes only the prefix.
    if verb != ["stop"] {
        command.arg("-c").arg(&node.conf);
    }
    command
        .arg("-p")
        .arg(&node.prefix)
        .env_clear()
        .env("PATH", search_path())
        .env("HOME", dir)
        .current_dir("/");
    let failed = |e: &dyn std::fmt::Display| {
        Fault::new(
            Code::DEV_START,
            format!("kong {} on {}: {e}", verb.join(" "), node.id),
        )
    };
    let output = command
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(|e| failed(&e))?;
    if output.status.success() {
        record_plain_start(&node.prefix);
        return Ok(());
    }
    Err(
        failed(&String::from_utf8_lossy(&output.stderr).trim()).hint(format!(
            "see {}",
            node.prefix.join("logs/error.log").display()
        )),
    )
}

/// Tells the agent that Kong's master was started without `KONG_…` variables, which would override
/// kong.conf. The agent takes a copy of the pid file, `plain-start.pid`, as the proof of that.
fn record_plain_start(prefix: &Path) {
    // After a command such as `kong stop`, there is no pid file to copy.
    let _may_be_missing = fs::copy(
        prefix.join("pids/nginx.pid"),
        prefix.join("pids/plain-start.pid"),
    );
}

fn search_path() -> String {
    std::env::var("PATH")
        .unwrap_or_else(|_| "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into())
}

fn log_path(dir: &Path, name: &str) -> PathBuf {
    dir.join("log").join(format!("{name}.log"))
}

fn open_log(dir: &Path, name: &str) -> io::Result<File> {
    File::options()
        .create(true)
        .append(true)
        .open(log_path(dir, name))
}

fn spawn_daemon(executable: &Path, verb: &str, config: &Path, log: File) -> io::Result<Child> {
    let mut command = Command::new(executable);
    command
        .arg(verb)
        .arg("--config")
        .arg(config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log);
    // A separate process group: Ctrl-C only reaches the supervisor, which then ends everything in
    // order.
    command
        .process_group(0)
        .kill_on_drop(true)
        .current_dir("/")
        .spawn()
}

async fn supervise_member(
    board: Arc<PidBoard>,
    index: usize,
    executable: PathBuf,
    shutdown: CancellationToken,
) {
    let DevMember { id, config, .. } = board.plan.members[index].clone();
    let publish_pid = |pid| board.update(|pids| pids.members[index] = pid);
    keep_running(
        &board.plan,
        &format!("member-{id}"),
        "control-plane",
        &executable,
        &config,
        publish_pid,
        shutdown,
    )
    .await;
}

async fn supervise_agent(
    board: Arc<PidBoard>,
    index: usize,
    executable: PathBuf,
    shutdown: CancellationToken,
) {
    let DevNode {
        id, agent_config, ..
    } = board.plan.nodes[index].clone();
    let publish_pid = |pid| board.update(|pids| pids.agents[index] = pid);
    keep_running(
        &board.plan,
        &format!("agent-{id}"),
        "node-agent",
        &executable,
        &agent_config,
        publish_pid,
        shutdown,
    )
    .await;
}

/// Runs `kctl VERB --config CONFIG` until `shutdown`, and restarts it if the plan says so.
async fn keep_running(
    plan: &DevPlan,
    name: &str,
    verb: &str,
    executable: &Path,
    config: &Path,
    publish_pid: impl Fn(u32),
    shutdown: CancellationToken,
) {
    // `failures` writes the reason for repeated exits to a file, which `kctl dev` reads.
    let mut failures = Failures::default();
    loop {
        let next_start = Instant::now() + RESTART_INTERVAL;
        let started =
            open_log(&plan.dir, name).and_then(|log| spawn_daemon(executable, verb, config, log));
        match started {
            Ok(mut child) => {
                publish_pid(child.id().unwrap_or(NOT_RUNNING));
                tokio::select! {
                    () = shutdown.cancelled() => return terminate(child).await,
                    ended = child.wait() => tracing::info!(name, ?ended, "ended"),
                }
                publish_pid(NOT_RUNNING);
            }
            Err(error) => tracing::warn!(name, %error, "cannot be started"),
        }
        failures.add(plan, || describe_exit(name, &log_path(&plan.dir, name)));
        if !plan.restart {
            return shutdown.cancelled().await;
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep_until(next_start) => {}
        }
    }
}

fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        // The process may have exited already.
        let _ = kill_process(pid, signal);
    }
}

async fn terminate(mut child: Child) {
    if let Some(pid) = child.id() {
        // A stopped process only handles SIGTERM after SIGCONT.
        send_signal(pid, Signal::CONT);
        send_signal(pid, Signal::TERM);
    }
    if tokio::time::timeout(STOP_TIMEOUT, child.wait())
        .await
        .is_err()
    {
        let _gone = child.kill().await;
    }
}

/// The pid in Kong's pid file, if that process still is an nginx master.
fn master_pid(prefix: &Path) -> Option<u32> {
    let pid: u32 = fs::read_to_string(prefix.join("pids/nginx.pid"))
        .ok()?
        .trim()
        .parse()
        .ok()?;
    let title = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    String::from_utf8_lossy(&title)
        .starts_with("nginx: master")
        .then_some(pid)
}

/// Starts a node's Kong, restarts it if the plan says so, and stops it at `shutdown`.
async fn supervise_kong(board: Arc<PidBoard>, index: usize, shutdown: CancellationToken) {
    let node = board.plan.nodes[index].clone();
    let mut published_pid = NOT_RUNNING;
    // The earliest time for a restart; `None` before the first start.
    let mut restart_at: Option<Instant> = None;
    let mut failures = Failures::default();
    // The result of the last `kong start`. The next round of the loop checks whether a master runs,
    // and counts a failure if none does.
    let mut start_to_check = None;
    loop {
        let pid = master_pid(&node.prefix).unwrap_or(NOT_RUNNING);
        if pid != published_pid {
            board.update(|pids| pids.kongs[index] = pid);
            published_pid = pid;
            // A changed pid shows that Kong has run, so its start has not failed.
            start_to_check = None;
        }

        let is_down = pid == NOT_RUNNING;
        if is_down
            && let Some(start_result) = start_to_check.take()
            && stays_down(&node).await
        {
            failures.add(&board.plan, || describe_kong_failure(&node, start_result));
            // `kctl dev` may read this failure and shut the cluster down. Delay the next
            // `kong start`, because the shutdown could not interrupt it.
            restart_at = Some(Instant::now() + RESTART_INTERVAL);
        }

        let is_first_start = restart_at.is_none();
        if is_down && (is_first_start || board.plan.restart) {
            if let Some(restart_at) = restart_at {
                tokio::select! {
                    biased;
                    // Kong is down, so there is nothing to stop.
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep_until(restart_at) => {}
                }
            }
            restart_at = Some(Instant::now() + RESTART_INTERVAL);
            start_to_check = Some(start_kong(&node, &board.plan.dir).await);
            continue;
        }
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
    stop_kong(&node, &board.plan.dir).await;
}

/// Runs `kong start`, unless another process has started Kong in the meantime.
async fn start_kong(node: &DevNode, dir: &Path) -> Result<(), Fault> {
    if master_pid(&node.prefix).is_some() {
        return Ok(());
    }
    run_kong(node, &["start"], dir)
        .await
        .inspect_err(|fault| tracing::warn!(%fault, "Kong does not start"))
}

/// Waits briefly for a master, because nginx may write its pid file after `kong start` returns.
async fn stays_down(node: &DevNode) -> bool {
    let poller = Poller::every(EXIT_POLL_INTERVAL).for_at_most(RESTART_INTERVAL);
    !poller.until(|| master_pid(&node.prefix).is_some()).await
}

fn describe_kong_failure(node: &DevNode, start_result: Result<(), Fault>) -> String {
    match start_result {
        Ok(()) => describe_exit(&node.id, &node.prefix.join("logs/error.log")),
        Err(fault) => fault.message,
    }
}

/// Runs `kong stop`, and kills the master if that fails or takes too long.
async fn stop_kong(node: &DevNode, dir: &Path) {
    let Some(pid) = master_pid(&node.prefix) else {
        return;
    };
    // A stopped process only handles SIGTERM after SIGCONT.
    send_signal(pid, Signal::CONT);
    let outcome = tokio::time::timeout(STOP_TIMEOUT, run_kong(node, &["stop"], dir)).await;
    if !matches!(outcome, Ok(Ok(()))) {
        send_signal(pid, Signal::KILL);
    }

    let exit = async {
        while master_pid(&node.prefix).is_some() {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(STOP_TIMEOUT, exit).await.is_err() {
        send_signal(pid, Signal::KILL);
    }
}
