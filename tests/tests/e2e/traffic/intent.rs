//! kctl refuses or takes back what harms clients, unless the command has asked for that effect.
//!
//! The plugin `moody` authenticates: a request needs a key under the name in the field `header`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, get};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, plugins, until};
use serde_json::json;

use super::groupwide::{adopt_config, set_header};
use super::{LiveRoute, PLUGIN, access_phase, find_problem, install};

const CHECKS_KEY: &str = "if kong.request.get_query_arg(conf.header) ~= 'opensesame' then \
    return kong.response.exit(401) end";
const TARGET: &str = "/r?x-tried=opensesame";
const THROWS_ON_DEMAND: &str = "assert(not kong.request.get_query_arg('odd'))";

fn get_status(cluster: &Cluster, target: &str) -> Option<u16> {
    let answer = get(&format!("{}{target}", cluster.nodes()[0].proxy));
    Some(answer.ok()?.0)
}

fn wait_for_status(cluster: &Cluster, target: &str, status: u16) {
    until(&format!("{status} for {target}"), || {
        (get_status(cluster, target)? == status).then_some(())
    });
}

#[track_caller]
fn assert_stopped(output: &KctlOutput, words: &str) {
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&format!("{}{}", output.stdout, output.stderr), words);
}

/// A route on which the rehearsal sees the plugin's denials too.
fn start_with_visible_key() -> LiveRoute {
    let route = LiveRoute::start(1, "");
    let cluster = &route.cluster;
    let code = access_phase(&format!("if conf.header ~= 'x-open' then {CHECKS_KEY} end"));
    let release = plugins::with_code(cluster.temp(), PLUGIN, "1.1.0", &code);
    cluster.install_with(&release, &["--no-traffic-check"]).ok();
    adopt_config(cluster);
    route
}

#[test]
fn a_lockout_is_taken_back_unless_it_is_accepted() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let code = access_phase(CHECKS_KEY);
    install(cluster, "1.1.0", &code, &["--no-traffic-check"]).ok();
    adopt_config(cluster);
    let clients = Clients::start_at_rate(&cluster.nodes(), TARGET, 20);
    clients.wait_for_more_requests(100);

    // Accepting another effect skips no check of this one.
    let output = set_header(cluster, "x-renamed", &["--accept", "open"]);
    assert_stopped(&output, "--accept 4xx");
    wait_for_status(cluster, TARGET, 200);
    clients.wait_for_more_requests(100);

    let stdout = set_header(cluster, "x-renamed", &["--accept", "4xx"]).ok();
    assert_contains(&stdout, "were 4xx");
    assert_eq!(cluster.json(&["status"])["attention"], json!([]));
}

#[test]
fn an_edit_may_not_open_a_route_but_a_deletion_by_name_may() {
    let LiveRoute { cluster, .. } = &start_with_visible_key();
    wait_for_status(cluster, "/r", 401);

    assert_stopped(&set_header(cluster, "x-open", &[]), "--accept open");
    assert_eq!(get_status(cluster, "/r"), Some(401));

    let output = cluster.kctl(&["config", "delete", PLUGIN, "--route", "r", "--yes"]);
    assert_contains(&format!("{}{}", output.stdout, output.stderr), "401 → 200");
    output.ok();
    wait_for_status(cluster, "/r", 200);
}

#[test]
fn a_typed_yes_accepts_the_effect_that_the_plan_shows() {
    let LiveRoute { cluster, .. } = &start_with_visible_key();
    let kctl = cluster.command(&[]);
    let line = format!("\"$PROGRAM\" config set {PLUGIN} header=x-open --route r");
    let variables = kctl.get_envs();
    let mut terminal = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .env("PROGRAM", kctl.get_program())
        .envs(variables.filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"yes\n").unwrap();

    let screen = KctlOutput::from(terminal.wait_with_output().unwrap()).ok();
    assert_contains(&screen, "401 → 200");
    wait_for_status(cluster, "/r", 200);
}

#[test]
fn a_release_that_throws_for_all_later_requests_is_undone_once() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    install(cluster, "1.1.0", &access_phase(THROWS_ON_DEMAND), &[]).ok();

    let _clients = Clients::start_at_rate(&cluster.nodes(), "/r?odd=1", 10);
    let problem = until("kctl to undo the change", || {
        find_problem(cluster, "CHANGE_UNDONE")
    });
    assert_contains(problem["message"].as_str().unwrap(), "route r");
    wait_for_status(cluster, "/r?odd=1", 200);
    until("every worker to run the former release", || {
        (cluster.loaded_versions(PLUGIN) == [Some("1.0.0".to_owned())]).then_some(())
    });
}

#[test]
fn a_paused_canary_that_throws_for_all_requests_goes_back() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    let flags = ["--pause-after", "canary", "--detach"];
    let id = install(cluster, "1.1.0", &access_phase(THROWS_ON_DEMAND), &flags).ok();
    cluster.wait_for_reason(id.trim(), "CANARY_PAUSED");

    let _clients = Clients::start_at_rate(&cluster.nodes(), "/r?odd=1", 10);
    assert_ne!(cluster.wait_until_ended(id.trim())["phase"], "Succeeded");
    let former = Some("1.0.0".to_owned());
    assert_eq!(cluster.loaded_versions(PLUGIN), [former.clone(), former]);
}
