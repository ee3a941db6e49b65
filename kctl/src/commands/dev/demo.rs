//! The demo of `kctl dev`: installs a sample plugin through kctl, as a user would. With `--once`,
//! it also enables the plugin on a route and removes it again. It checks each step on Kong itself.

use std::env::current_exe;
use std::process::Stdio;
use std::time::Duration;

use kctl_sandbox::dev::{Plan, health};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{POLL_INTERVAL, START_TIMEOUT, print_hints, print_size};
use crate::fail::{CliError, Outcome};

const SAMPLE: &str = "hello-kctl";

const SAMPLE_FILES: [(&str, &str); 2] = [
    (
        "handler.lua",
        include_str!("../../../../sandbox/sample/kong/plugins/hello-kctl/handler.lua"),
    ),
    (
        "schema.lua",
        include_str!("../../../../sandbox/sample/kong/plugins/hello-kctl/schema.lua"),
    ),
];

/// How long a new plugin configuration may take to have an effect: Kong's own limit and a margin.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(30);

/// Without `once`, this never returns after the install, so that the user can take over.
pub(crate) async fn run_demo(plan: &Plan, once: bool) -> Outcome {
    health::wait_until_ready(plan, START_TIMEOUT).await?;
    print_size(plan);

    install_sample(plan).await?;
    let http = health::http_client()?;
    check_sample_runs(plan, &http).await?;
    run_kctl(plan, &["status"]).await?;

    if !once {
        eprintln!("\nready; Ctrl-C stops it.");
        print_hints(plan);
        std::future::pending::<()>().await;
    }

    enable_on_route(plan, &http).await?;
    run_kctl(plan, &["plugin", "remove", SAMPLE, "--all-nodes", "--yes"]).await?;
    check_sample_is_gone(plan, &http).await
}

async fn install_sample(plan: &Plan) -> Outcome {
    let sample = plan.dir.join("sample");
    let lua = sample.join("kong/plugins").join(SAMPLE);
    std::fs::create_dir_all(&lua)?;
    for (name, text) in SAMPLE_FILES {
        std::fs::write(lua.join(name), text)?;
    }
    let path = sample.display().to_string();
    run_kctl(plan, &["plugin", "install", &path, "--all-nodes"]).await
}

async fn check_sample_runs(plan: &Plan, http: &reqwest::Client) -> Outcome {
    for node in &plan.nodes {
        match health::loaded_version(http, &node.admin, SAMPLE).await? {
            Some(version) => eprintln!("✔ {} reports that it runs {SAMPLE} {version}", node.id),
            None => {
                return Err(not_proven_error(format!(
                    "{} does not run {SAMPLE}",
                    node.id
                )));
            }
        }
    }
    Ok(())
}

async fn check_sample_is_gone(plan: &Plan, http: &reqwest::Client) -> Outcome {
    for node in &plan.nodes {
        if health::loaded_version(http, &node.admin, SAMPLE)
            .await?
            .is_some()
        {
            return Err(not_proven_error(format!("{} still runs {SAMPLE}", node.id)));
        }
    }
    eprintln!(
        "✔ {SAMPLE} is gone from {}",
        plural::count(plan.nodes.len(), "node")
    );
    Ok(())
}

/// Enables the sample on a route and waits until every node's proxy answers with its header.
async fn enable_on_route(plan: &Plan, http: &reqwest::Client) -> Outcome {
    let Some(first) = plan.nodes.first() else {
        return Ok(());
    };
    let post = async |path: &str, body: Value| -> Outcome {
        let url = format!("{}{path}", first.admin);
        let response = http
            .post(&url)
            .json(&body)
            .send()
            .await
            .map_err(|e| not_proven_error(format!("{url}: {e}")))?;
        if response.status() == reqwest::StatusCode::CREATED {
            return Ok(());
        }
        Err(not_proven_error(format!(
            "{url}: {}",
            response.text().await.unwrap_or_default()
        )))
    };

    // Kong's own Status API is the upstream, so the demo needs no other server.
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
        let wait = tokio::time::timeout(CONFIG_TIMEOUT, wait_for_sample_header(http, &url));
        if wait.await.is_err() {
            return Err(not_proven_error(format!(
                "{} does not show the plugin's header on {url}",
                node.id
            )));
        }
        eprintln!("✔ {} answers with the plugin's header", node.id);
    }
    Ok(())
}

async fn wait_for_sample_header(http: &reqwest::Client, url: &str) {
    loop {
        let response = http.get(url).send().await;
        if response.is_ok_and(|response| response.headers().contains_key("x-hello")) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn run_kctl(plan: &Plan, args: &[&str]) -> Outcome {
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

fn not_proven_error(what: String) -> CliError {
    Fault::new(Code::NOT_PROVEN, what)
        .hint("see the log directory")
        .into()
}
