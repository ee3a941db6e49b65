//! `kctl plugin try`, which sends requests through a plugin in a temporary Kong.

mod inputs;
mod outputs;
mod suite;
mod upgrade;

use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::local_kong::path_with_kong;
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use serde_json::{Value, json};

const GUARD: &str = "function Handler:access(conf)
  kong.log.debug('checking\\27[0m')
  if not kong.request.get_header('apikey') then return kong.response.exit(401) end
  kong.service.request.set_header('x-user', 'ann')
end";

pub fn try_plugin(source: &Path, args: &[&str]) -> KctlOutput {
    build_command(source, args).output().unwrap().into()
}

fn build_command(source: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(kctl_binary());
    command.args(["plugin", "try"]).arg(source).args(args);
    command.env("KCTL_CONFIG", "/dev/null");
    if let Ok(kong) = std::env::var("KCTL_TEST_KONG") {
        command.env("PATH", path_with_kong(&kong));
    }
    command
}

#[test]
fn a_trial_shows_the_answer_the_upstream_and_the_log() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "guard", "1.0.0", GUARD);

    let text = try_plugin(&source, &["config.header=x-v"]).ok();
    assert_contains(&text, "POST / → 401");
    assert_contains(
        &text,
        r"[debug] kong/plugins/guard/handler.lua:3: checking\u{1b}[0m",
    );

    let args = [
        "header=x-v",
        "--probe=/a?b",
        "--probe-header=apikey: k",
        "-ojson",
    ];
    let result: Value = serde_json::from_str(&try_plugin(&source, &args).stdout).unwrap();
    assert_eq!(result["problems"], json!([]));
    let request = &result["requests"][0];
    assert_eq!(request["response"]["headers"]["x-v"][0], "1.0.0");
    assert_eq!(request["upstream"]["path"], "/a?b");
    assert_eq!(request["upstream"]["headers"]["x-user"][0], "ann");
}

#[test]
fn a_header_with_letters_outside_ascii_reaches_the_plugin() {
    let temp = tempfile::tempdir().unwrap();
    let code = "function Handler:access()
  kong.service.request.set_header('x-user', kong.request.get_header('x-name') .. ' é')
end";
    let source = plugins::with_code(temp.path(), "names", "1.0.0", code);

    let args = ["--probe=/", "--probe-header=x-name: Zoë", "-ojson"];
    let result: Value = serde_json::from_str(&try_plugin(&source, &args).ok()).unwrap();

    let headers = &result["requests"][0]["upstream"]["headers"];
    assert_eq!(headers["x-user"][0], "Zoë é");
}

#[test]
fn a_trial_fails_for_a_status_a_field_an_error_or_an_opened_route() {
    let temp = tempfile::tempdir().unwrap();
    let guard = plugins::with_code(temp.path(), "guard", "1.0.0", GUARD);
    try_plugin(&guard, &["--probe=/"]).fails_with("STATUS_UNEXPECTED");
    let misspelt = try_plugin(&guard, &["haeder=x"]);
    assert_contains(&misspelt.stderr, "did you mean header?");
    misspelt.fails_with("guard: in 'haeder': unknown field");
    try_plugin(&guard, &["header=7"]).fails_with(r#"'header="123"'"#);

    let code = "function Handler:log() error('late') end";
    let throwing = plugins::with_code(temp.path(), "guard", "2.0.0", code);
    try_plugin(&throwing, &[]).fails_with("in log: kong/plugins/guard/handler.lua:2: late");

    let open = plugins::working(temp.path(), "guard", "3.0.0");
    let against = format!("--against={}", guard.display());
    try_plugin(&open, &[&against]).fails_with("REHEARSAL_FAILED");
    assert_contains(
        &try_plugin(&open, &[&against, "--accept=open"]).ok(),
        "401 → 200",
    );
}

#[test]
fn kong_takes_settings_for_requests_from_variables_but_stays_apart() {
    let temp = tempfile::tempdir().unwrap();
    let code = "function Handler:access()
  kong.service.request.set_header('x-lua', kong.configuration.untrusted_lua)
end";
    let source = plugins::with_code(temp.path(), "curious", "1.0.0", code);
    let other_prefix = temp.path().join("other-prefix");
    let mut command = build_command(&source, &["-ojson"]);
    command.env("KONG_PREFIX", &other_prefix).envs([
        ("KONG_UNTRUSTED_LUA", "on"),
        ("KONG_DATABASE", "no-such-database"),
        ("KONG_PLUGINS", "no-such-plugin"),
        ("KONG_PROXY_LISTEN", "no-address"),
        ("KONG_LUA_PACKAGE_PATH", "/nowhere/?.lua"),
        ("KONG_SSL_CERT", "/nowhere/cert.pem"),
    ]);

    let text = KctlOutput::from(command.output().unwrap()).ok();
    let result: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        result["requests"][0]["upstream"]["headers"]["x-lua"][0],
        "on"
    );
    assert!(!other_prefix.exists());
}

#[test]
fn an_error_of_kongs_sandbox_names_the_variable() {
    let temp = tempfile::tempdir().unwrap();
    let code = r#"function Handler:log() error("require 'lfs' not allowed within sandbox") end"#;
    let source = plugins::with_code(temp.path(), "scripted", "1.0.0", code);
    try_plugin(&source, &[]).fails_with("KONG_UNTRUSTED_LUA_SANDBOX_REQUIRES=");
}

#[test]
fn a_plugin_without_a_config_is_tried_and_compared() {
    let temp = tempfile::tempdir().unwrap();
    let bare = plugins::without_config(temp.path(), "bare", "1.0.0");
    assert_contains(&try_plugin(&bare, &[]).ok(), "GET / → 200");
    try_plugin(&bare, &["header=x-v"]).fails_with("its schema has no `config`");

    let configurable = plugins::working(temp.path(), "bare", "2.0.0");
    let against = format!("--against={}", bare.display());
    try_plugin(&configurable, &["header=x-v", &against]).ok();
}
