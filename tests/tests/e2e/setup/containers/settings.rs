//! The user's own settings of Kong and of the agent, and wrong ones.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::plugins;
use kctl_tests::shapes::text;
use serde_json::json;

use super::until_left;

const TEMPLATE: &str = "\
pid pids/nginx.pid;
error_log ${{PROXY_ERROR_LOG}} ${{LOG_LEVEL}};
daemon ${{NGINX_MAIN_DAEMON}};
worker_processes 1;
lmdb_environment_path ${{LMDB_ENVIRONMENT_PATH}};
lmdb_map_size ${{LMDB_MAP_SIZE}};
events { worker_connections 4096; }
http {
    lua_shared_dict from_template 1m;
    include 'nginx-kong.conf';
}
";

#[test]
fn the_users_files_and_variables_count_at_every_start() {
    let cluster = Cluster::start(1, 1);
    let mut pod = Pod::new(&cluster, "pod");
    let own = plugins::needs_dict(cluster.temp(), "own", "1.0.0", "from_template", None);
    let conf = format!(
        "prefix = {}\nnginx_daemon = off\nplugins = bundled,own\nlua_package_path = {}/?.lua;;\nlog_level = warn\n",
        pod.path("prefix"),
        own.display()
    );
    fs::write(pod.path("my.conf"), &conf).unwrap();
    fs::write(pod.path("my.template"), TEMPLATE).unwrap();
    for name in [
        "KONG_PREFIX",
        "KONG_NGINX_DAEMON",
        "KONG_PLUGINS",
        "KONG_LUA_PACKAGE_PATH",
    ] {
        pod.unset(name);
    }
    pod.set("KONG_LOG_LEVEL", "notice");
    pod.set("KONG_NGINX_HTTP_LUA_SHARED_DICT", "from_variable 1m");
    fs::write(
        pod.path("token"),
        pod.unset("KCTL_JOIN_TOKEN").unwrap() + "\n",
    )
    .unwrap();
    pod.set("KCTL_JOIN_TOKEN_FILE", &pod.path("token"));
    let member = text(&cluster.members()[0], "grpc").to_owned();
    pod.set("KCTL_SERVER", &format!("{member}, {member}"));

    let start = |pod: &Pod| {
        let words = [
            pod.kong(),
            "start",
            "-c",
            "my.conf",
            "--nginx-conf",
            "my.template",
        ];
        let container = pod.spawn(pod.under_run(&words));
        pod.until_up(&cluster);
        container
    };
    let loaded =
        |pod: &Pod| ["own", "cached", "acl"].map(|name| pod.loaded().unwrap().get(name).is_some());
    let dicts = |pod: &Pod| {
        let rendered = fs::read_to_string(pod.path("prefix/nginx-kong.conf")).unwrap();
        ["from_variable", "from_plugin"].map(|name| rendered.contains(name))
    };

    let mut container = start(&pod);
    let cached = plugins::needs_dict(cluster.temp(), "cached", "1.0.0", "from_plugin", None);
    let setting = "nginx_http_lua_shared_dict=from_plugin 1m";
    let path = cached.to_str().unwrap();
    cluster
        .kctl(&[
            "plugin",
            "install",
            path,
            "--all-nodes",
            "--nginx",
            setting,
            "--set-nginx",
        ])
        .ok();
    assert_eq!((loaded(&pod), dicts(&pod)), ([true; 3], [true; 2]));
    assert_eq!(pod.view(&cluster).unwrap()["conditions"], json!([]));
    assert_eq!(container.stop("QUIT"), Some(0));
    until_left(&cluster);

    pod.set("KONG_PLUGINS", "acl");
    let _container = start(&pod);
    assert_eq!(
        (loaded(&pod), dicts(&pod)),
        ([false, true, true], [true; 2])
    );
    cluster.remove("cached").ok();
    assert_eq!(
        (loaded(&pod), dicts(&pod)),
        ([false, false, true], [true, false])
    );
    assert_eq!(fs::read_to_string(pod.path("my.conf")).unwrap(), conf);
}

#[test]
fn the_command_does_not_run_if_the_boot_gate_fails() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::good(cluster.temp(), "unsigned", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    let key = "RWQBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJico";
    fs::write(pod.path("agent.toml"), format!("signed_by = [{key:?}]\n")).unwrap();
    pod.set("KCTL_AGENT_CONFIG", &pod.path("agent.toml"));

    let ran = pod
        .under_run(&["touch", "kong", "docker-start"])
        .output()
        .unwrap();
    KctlOutput::from(ran).fails_with("SIGNATURE_MISSING");
    assert!(!Path::new(&pod.path("docker-start")).exists());
    until_left(&cluster);
}

#[test]
fn wrong_variables_are_named_and_change_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let server = ("KCTL_SERVER", "http://127.0.0.1:1");
    for (variables, words) in [
        (&[][..], "neither KCTL_JOIN_TOKEN nor KCTL_SERVER"),
        (&[("KCTL_JOIN_TOKEN", "half")], "TOKEN_MISTYPED"),
        (
            &[
                ("KCTL_JOIN_TOKEN", "one"),
                ("KCTL_JOIN_TOKEN_FILE", "other"),
            ],
            "both KCTL_JOIN_TOKEN and",
        ),
        (
            &[("KCTL_JOIN_TOKEN_FILE", "nowhere")],
            "cannot read nowhere",
        ),
        (
            &[("KCTL_SERVER", "http://kctl.invalid:7101")],
            "KCTL_INSECURE=true",
        ),
        (&[server, ("KCTL_INSECURE", "maybe")], "KCTL_INSECURE"),
        (&[server, ("KCTL_BEST_EFFORT", "maybe")], "KCTL_BEST_EFFORT"),
        (
            &[server, ("KCTL_BEST_EFFORT", "1"), ("KCTL_WAIT", "long")],
            "KCTL_WAIT",
        ),
        (&[server, ("KCTL_NODE", "a b")], "KCTL_NODE"),
        (&[server, ("KCTL_GROUP", "a\"b")], "KCTL_GROUP"),
        (
            &[server, ("KCTL_FORGET_AFTER", "soon")],
            "KCTL_FORGET_AFTER",
        ),
        (&[server, ("KCTL_DIR", "a;b")], "LUA_DIR_UNUSABLE"),
        (
            &[server, ("KCTL_AGENT_CONFIG", "nowhere")],
            "CONFIG_INVALID",
        ),
    ] {
        let mut run = Command::new(kctl_binary());
        run.args(["node-agent", "run", "--", "touch", "ran"])
            .current_dir(temp.path());
        run.env("KCTL_DIR", "dir")
            .env("KCTL_TEST_ETC", "etc")
            .envs(variables.iter().copied());
        KctlOutput::from(run.output().unwrap()).fails_with(words);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0, "{words}");
    }
}
