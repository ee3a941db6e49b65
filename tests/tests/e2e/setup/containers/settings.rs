//! How `kctl node-agent run` combines its plugins with the user's own kong.conf, template and
//! variables, and how it reports invalid variables.
//!
//! A [`Pod`] simulates a container with a directory and environment variables. Its
//! `supervised_command` runs under `kctl node-agent run`, whose boot gate first fetches the group's
//! plugins from a member of the control plane.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::container::Pod;
use kctl_tests::kong_nodes::str_field;
use kctl_tests::plugins;
use serde_json::json;

use super::{has_loaded, require_signatures, wait_until_pod_has_left};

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
fn the_users_files_and_variables_are_read_again_at_every_start() {
    let cluster = Cluster::start(1, 1);
    let mut pod = Pod::new(&cluster, "pod");
    // The user has a plugin of their own, a kong.conf, a template, and some variables.
    let user_plugin =
        plugins::with_shared_dict(cluster.temp(), "own", "1.0.0", "from_template", None);
    let conf = format!(
        "prefix = {}\n\
         nginx_daemon = off\n\
         plugins = bundled,own\n\
         lua_package_path = {}/?.lua;;\n\
         log_level = warn\n",
        pod.path("prefix"),
        user_plugin.display()
    );
    fs::write(pod.path("my.conf"), &conf).unwrap();
    fs::write(pod.path("my.template"), TEMPLATE).unwrap();

    for name in [
        "KONG_PREFIX",
        "KONG_NGINX_DAEMON",
        "KONG_PLUGINS",
        "KONG_LUA_PACKAGE_PATH",
    ] {
        pod.unset_variable(name);
    }

    pod.set_variable("KONG_LOG_LEVEL", "notice");
    pod.set_variable("KONG_NGINX_HTTP_LUA_SHARED_DICT", "from_variable 1m");
    fs::write(
        pod.path("token"),
        pod.unset_variable("KCTL_JOIN_TOKEN").unwrap() + "\n",
    )
    .unwrap();
    pod.set_variable("KCTL_JOIN_TOKEN_FILE", &pod.path("token"));
    let member = str_field(&cluster.members()[0], "grpc").to_owned();
    pod.set_variable("KCTL_SERVER", &format!("{member}, {member}"));

    let start = |pod: &Pod| {
        let args = [
            pod.kong(),
            "start",
            "-c",
            "my.conf",
            "--nginx-conf",
            "my.template",
        ];
        let container = pod.spawn(pod.supervised_command(&args));
        pod.wait_until_ready(&cluster);
        container
    };
    let has_dict = |pod: &Pod, name: &str| {
        let nginx_conf = fs::read_to_string(pod.path("prefix/nginx-kong.conf")).unwrap();
        nginx_conf.contains(name)
    };

    // kctl adds its plugin and that plugin's dictionary to all of this.
    let mut container = start(&pod);
    let kctl_plugin =
        plugins::with_shared_dict(cluster.temp(), "cached", "1.0.0", "from_plugin", None);
    let setting = "nginx_http_lua_shared_dict=from_plugin 1m";
    let path = kctl_plugin.to_str().unwrap();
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
    assert!(has_loaded(&pod, "own"));
    assert!(has_loaded(&pod, "cached"));
    assert!(has_loaded(&pod, "acl"));
    assert!(has_dict(&pod, "from_variable"));
    assert!(has_dict(&pod, "from_plugin"));
    assert_eq!(pod.view(&cluster).unwrap()["conditions"], json!([]));
    assert_eq!(container.stop("QUIT"), Some(0));
    wait_until_pod_has_left(&cluster);

    // At the next start, a new variable replaces the user's list. kctl's plugin stays.
    pod.set_variable("KONG_PLUGINS", "acl");
    let _container = start(&pod);
    assert!(!has_loaded(&pod, "own"));
    assert!(has_loaded(&pod, "cached"));
    assert!(has_loaded(&pod, "acl"));
    assert!(has_dict(&pod, "from_variable"));
    assert!(has_dict(&pod, "from_plugin"));

    // A removal takes only kctl's additions away.
    cluster.remove("cached").ok();
    assert!(!has_loaded(&pod, "own"));
    assert!(!has_loaded(&pod, "cached"));
    assert!(has_loaded(&pod, "acl"));
    assert!(has_dict(&pod, "from_variable"));
    assert!(!has_dict(&pod, "from_plugin"));
    assert_eq!(fs::read_to_string(pod.path("my.conf")).unwrap(), conf);
}

#[test]
fn the_command_does_not_run_if_the_boot_gate_fails() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "unsigned", "1.0.0"))
        .ok();
    let mut pod = Pod::new(&cluster, "pod");
    require_signatures(&mut pod);

    // The arguments look like a start of Kong. If the command ran, it would create these files.
    let output = pod
        .supervised_command(&["touch", "kong", "docker-start"])
        .output()
        .unwrap();
    KctlOutput::from(output).fails_with("SIGNATURE_MISSING");
    assert!(!Path::new(&pod.path("docker-start")).exists());
    wait_until_pod_has_left(&cluster);
}

#[test]
fn wrong_variables_are_named_and_change_nothing() {
    struct Case<'a> {
        variables: &'a [(&'a str, &'a str)],
        /// A part of kctl's error.
        expected_text: &'a str,
    }

    let temp = tempfile::tempdir().unwrap();
    let server = ("KCTL_SERVER", "http://127.0.0.1:1");
    let cases = [
        Case {
            variables: &[],
            expected_text: "neither KCTL_JOIN_TOKEN nor KCTL_SERVER",
        },
        Case {
            variables: &[("KCTL_JOIN_TOKEN", "half")],
            expected_text: "TOKEN_MISTYPED",
        },
        Case {
            variables: &[
                ("KCTL_JOIN_TOKEN", "one"),
                ("KCTL_JOIN_TOKEN_FILE", "other"),
            ],
            expected_text: "both KCTL_JOIN_TOKEN and",
        },
        Case {
            variables: &[("KCTL_JOIN_TOKEN_FILE", "nowhere")],
            expected_text: "cannot read nowhere",
        },
        Case {
            variables: &[("KCTL_SERVER", "http://kctl.invalid:7101")],
            expected_text: "KCTL_INSECURE=true",
        },
        Case {
            variables: &[server, ("KCTL_INSECURE", "maybe")],
            expected_text: "KCTL_INSECURE",
        },
        Case {
            variables: &[server, ("KCTL_BEST_EFFORT", "maybe")],
            expected_text: "KCTL_BEST_EFFORT",
        },
        Case {
            variables: &[server, ("KCTL_BEST_EFFORT", "1"), ("KCTL_WAIT", "long")],
            expected_text: "KCTL_WAIT",
        },
        Case {
            variables: &[server, ("KCTL_NODE", "a b")],
            expected_text: "KCTL_NODE",
        },
        Case {
            variables: &[server, ("KCTL_GROUP", "a\"b")],
            expected_text: "KCTL_GROUP",
        },
        Case {
            variables: &[server, ("KCTL_FORGET_AFTER", "soon")],
            expected_text: "KCTL_FORGET_AFTER",
        },
        Case {
            variables: &[server, ("KCTL_DIR", "a;b")],
            expected_text: "LUA_DIR_UNUSABLE",
        },
        Case {
            variables: &[server, ("KCTL_AGENT_CONFIG", "nowhere")],
            expected_text: "CONFIG_INVALID",
        },
    ];
    for Case {
        variables,
        expected_text,
    } in cases
    {
        let mut run = Command::new(kctl_binary());
        run.args(["node-agent", "run", "--", "touch", "ran"])
            .current_dir(temp.path());
        run.env("KCTL_DIR", "dir")
            .env("KCTL_TEST_ETC", "etc")
            .envs(variables.iter().copied());
        KctlOutput::from(run.output().unwrap()).fails_with(expected_text);
        assert_eq!(
            fs::read_dir(temp.path()).unwrap().count(),
            0,
            "{expected_text}"
        );
    }
}
