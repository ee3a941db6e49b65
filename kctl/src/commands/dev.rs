//! `kctl dev`: runs a cluster on this machine and uses it through kctl, as a user would.

use std::env::current_exe;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use kctl_sandbox::dev::{Plan, Request, health, postgres::Database, supervise};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::cli::{DevArgs, DevCommand};
use crate::fail::{CliError, Outcome};

const SAMPLE: &str = "hello-kctl";
const SAMPLE_FILES: [(&str, &str); 2] = [
    (
        "handler.lua",
        include_str!("../../../sandbox/sample/kong/plugins/hello-kctl/handler.lua"),
    ),
    (
        "schema.lua",
        include_str!("../../../sandbox/sample/kong/plugins/hello-kctl/schema.lua"),
    ),
];
/// How long the start of all processes may take.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a new plugin configuration may take to have an effect: Kong's own limit and a margin.
const EFFECT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

pub async fn run(args: DevArgs) -> Outcome {
    match &args.command {
        Some(DevCommand::Down { dir }) => down(dir).await,
        Some(DevCommand::Supervise { dir }) => supervise_here(dir).await,
        None if args.detach => detach(&args).await,
        None => foreground(&args).await,
    }
}

async fn plan(args: &DevArgs, dir: PathBuf) -> Outcome<Plan> {
    let kong = match (&args.kong, &args.pg) {
        (Some(bin), Some(server)) => {
            Some((std::fs::canonicalize(bin)?, Database::create(server).await?))
        }
        _ => None,
    };
    std::fs::create_dir_all(&dir)?;
    let dir = std::fs::canonicalize(dir)?;
    let request = Request {
        dir,
        members: args.members,
        nodes: args.nodes,
        port: args.port,
        restart: !args.no_restart,
        kong_version: args.kong_version.clone(),
        kong,
    };
    Ok(Plan::make(&request, &current_exe()?)?)
}

/// Runs the supervisor until it receives SIGTERM. The file `dev.pid` in `dir` has its process id.
async fn supervise_here(dir: &Path) -> Outcome {
    let plan = Plan::load(dir)?;
    std::fs::write(dir.join("dev.pid"), std::process::id().to_string())?;
    let shutdown = CancellationToken::new();
    let token = shutdown.clone();
    let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::spawn(async move {
        term.recv().await;
        token.cancel();
    });
    let ended = supervise::run(plan, current_exe()?, shutdown).await;
    std::fs::remove_file(dir.join("dev.pid"))?;
    Ok(ended?)
}

async fn detach(args: &DevArgs) -> Outcome {
    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None => tempfile::Builder::new()
            .prefix("kctl-dev-")
            .tempdir()?
            .keep(),
    };
    let plan = plan(args, dir).await?;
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
    if let Err(fault) = health::wait(&plan, START_TIMEOUT).await {
        // The logs go with the directory.
        eprint!(
            "{}",
            std::fs::read_to_string(plan.dir.join("log/supervisor.log")).unwrap_or_default()
        );
        drop(down(&plan.dir).await);
        return Err(fault
            .hint("to read the logs while it starts, run it without --detach")
            .into());
    }
    say_up(&plan);
    hints(&plan);
    eprintln!("  stop it:    kctl dev down --dir {}", plan.dir.display());
    crate::output::write(format!("{}\n", plan.dir.display()).as_bytes())
}

async fn down(dir: &Path) -> Outcome {
    let plan = Plan::load(dir)?;
    let pid = std::fs::read_to_string(dir.join("dev.pid"))
        .ok()
        .and_then(|t| t.trim().parse().ok());
    if let Some(pid) = pid.and_then(rustix::process::Pid::from_raw)
        && rustix::process::kill_process(pid, rustix::process::Signal::TERM).is_ok()
    {
        // The supervisor deletes the file once all processes have ended.
        let ended = tokio::time::timeout(Duration::from_secs(60), async {
            while dir.join("dev.pid").exists() && rustix::process::test_kill_process(pid).is_ok() {
                tokio::time::sleep(PAUSE).await;
            }
        });
        if ended.await.is_err() {
            return Err(Fault::new(
                Code::DEV_STUCK,
                "the supervisor did not stop within 60 seconds",
            )
            .hint(format!("see {}", dir.join("log").display()))
            .into());
        }
    }
    plan.clean_up()?;
    eprintln!("✔ down");
    Ok(())
}

async fn foreground(args: &DevArgs) -> Outcome {
    let temporary = match &args.dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("kctl-dev-").tempdir()?),
    };
    let dir = args
        .dir
        .clone()
        .or_else(|| temporary.as_ref().map(|t| t.path().to_owned()))
        .unwrap_or_default();
    let plan = plan(args, dir).await?;

    eprintln!(
        "starting {}, {} and {} in {}",
        plural::count(plan.members.len(), "member"),
        plural::count(plan.nodes.len(), "Kong node"),
        plural::count(plan.nodes.len(), "agent"),
        plan.dir.display()
    );

    let shutdown = CancellationToken::new();
    let supervisor = tokio::spawn(supervise::run(
        plan.clone(),
        current_exe()?,
        shutdown.clone(),
    ));
    let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let once = args.once;
    let outcome = tokio::select! {
        outcome = use_it(&plan, once) => outcome,
        _ = term.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => if once { Err(CliError::Interrupted) } else { Ok(()) },
    };

    eprintln!("stopping");
    shutdown.cancel();
    let ended = supervisor
        .await
        .map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    if args.dir.is_some() {
        plan.clean_up()?;
    }
    // The error names the logs there.
    if matches!(&outcome, Err(CliError::Fault(fault)) if fault.code == Code::DEV_UNHEALTHY) {
        let _kept = temporary.map(tempfile::TempDir::keep);
    }
    outcome?;
    Ok(ended?)
}

fn hints(plan: &Plan) {
    let kctl = format!("KCTL_CONFIG={}/kctl.toml kctl", plan.dir.display());
    eprintln!("  dashboard:  {kctl} dashboard");
    for node in &plan.nodes {
        eprintln!(
            "  {:<11} proxy {}   Admin API {}",
            format!("{}:", node.id),
            node.proxy,
            node.admin
        );
    }
    eprintln!("  status:     {kctl} status");
    eprintln!("  install:    {kctl} plugin install ./my-plugin --all-nodes");
    eprintln!("  remove:     {kctl} plugin remove my-plugin --all-nodes");
}

async fn use_it(plan: &Plan, once: bool) -> Outcome {
    health::wait(plan, START_TIMEOUT).await?;
    say_up(plan);

    let sample = plan.dir.join("sample");
    let lua = sample.join("kong/plugins").join(SAMPLE);
    std::fs::create_dir_all(&lua)?;
    for (name, text) in SAMPLE_FILES {
        std::fs::write(lua.join(name), text)?;
    }
    let path = sample.display().to_string();
    kctl(plan, &["plugin", "install", &path, "--all-nodes"]).await?;

    let http = health::http()?;
    for node in &plan.nodes {
        match health::loaded(&http, &node.admin, SAMPLE).await? {
            Some(version) => eprintln!("✔ {} reports that it runs {SAMPLE} {version}", node.id),
            None => return Err(unproven(format!("{} does not run {SAMPLE}", node.id))),
        }
    }
    kctl(plan, &["status"]).await?;

    if !once {
        eprintln!("\nready; Ctrl-C stops it.");
        hints(plan);
        std::future::pending::<()>().await;
    }

    configure(plan, &http).await?;
    kctl(plan, &["plugin", "remove", SAMPLE, "--all-nodes", "--yes"]).await?;
    for node in &plan.nodes {
        if health::loaded(&http, &node.admin, SAMPLE).await?.is_some() {
            return Err(unproven(format!("{} still runs {SAMPLE}", node.id)));
        }
    }
    eprintln!(
        "✔ {SAMPLE} is gone from {}",
        plural::count(plan.nodes.len(), "node")
    );
    Ok(())
}

fn say_up(plan: &Plan) {
    let members = plan.members.len();
    let nodes = plan.nodes.len();
    eprintln!(
        "✔ up: {}, {}",
        plural::count(members, "member"),
        plural::count(nodes, "node")
    );
}

fn unproven(what: String) -> CliError {
    Fault::new(Code::NOT_PROVEN, what)
        .hint("see the log directory")
        .into()
}

/// Enables the sample on a route and waits until every node's proxy answers with its header.
async fn configure(plan: &Plan, http: &reqwest::Client) -> Outcome {
    let Some(first) = plan.nodes.first() else {
        return Ok(());
    };
    let post = async |path: &str, body: Value| -> Outcome {
        let url = format!("{}{path}", first.admin);
        let answer = http
            .post(&url)
            .json(&body)
            .send()
            .await
            .map_err(|e| unproven(format!("{url}: {e}")))?;
        if answer.status().as_u16() == 201 {
            return Ok(());
        }
        Err(unproven(format!(
            "{url}: {}",
            answer.text().await.unwrap_or_default()
        )))
    };

    let upstream = format!("{}/status", first.status);
    post("/services", json!({"name": "sample", "url": upstream})).await?;
    post(
        "/services/sample/routes",
        json!({"name": "sample", "paths": ["/sample"]}),
    )
    .await?;
    post("/routes/sample/plugins", json!({"name": SAMPLE})).await?;

    for node in &plan.nodes {
        let url = format!("{}/sample", node.proxy);
        let effect = tokio::time::timeout(EFFECT, async {
            while !http
                .get(&url)
                .send()
                .await
                .is_ok_and(|answer| answer.headers().contains_key("x-hello"))
            {
                tokio::time::sleep(PAUSE).await;
            }
        });
        if effect.await.is_err() {
            return Err(unproven(format!(
                "{} does not show the plugin's header on {url}",
                node.id
            )));
        }
        eprintln!("✔ {} answers with the plugin's header", node.id);
    }
    Ok(())
}

async fn kctl(plan: &Plan, args: &[&str]) -> Outcome {
    eprintln!("\n$ kctl {}", args.join(" "));
    let mut command = Command::new(current_exe()?);
    command
        .args(args)
        .env("KCTL_CONFIG", plan.dir.join("kctl.toml"))
        .stdin(Stdio::null());
    if command.kill_on_drop(true).status().await?.success() {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}
