//! The ways to test a configuration beside a running node: `kong config parse`, and a second Kong
//! in a scratch prefix.
//!
//! `golden` is a working test plugin, and `absent` has no files. In commands, `<CONF>` is the
//! node's kong.conf and `<TMP>` its temporary directory.

use crate::node::{Datastore, EMPTY_CONFIG, Node, cli_error};

#[test]
fn config_parse_reads_the_kong_env_of_a_prefix_that_has_one() {
    let node = Node::dbless();
    std::fs::write(node.path("empty.yml"), EMPTY_CONFIG).unwrap();
    node.set_conf("plugins", "bundled,absent");

    // The running prefix knows nothing of the new list, so Kong loads its old one.
    let output = node.kong("config parse <TMP>/empty.yml -c <CONF>");
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "parse successful\n");

    // A scratch prefix gets the new list, and leaves the running node alone.
    let output = node.kong("config parse <TMP>/empty.yml -c <CONF> -p <TMP>/scratch");
    assert_eq!(output.code, 1);
    let output = node.kong("prepare -c <CONF> -p <TMP>/scratch");
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(
        node.kong_env_line("plugins").as_deref(),
        Some("bundled,golden")
    );
    node.assert_readiness(200, "ready");
}

#[test]
fn config_parse_reports_a_bad_file_by_its_place() {
    let node = Node::new(&Datastore::Declarative(""));
    for (text, message) in [
        (
            "plugins:\n- name: golden\n  config:\n    limit: 99\n",
            "in 'plugins':\n  \
             - in entry 1 of 'plugins':\n    \
             in 'config':\n      \
             in 'limit': value should be between 1 and 10\n",
        ),
        (
            "plugins:\n- name: ondisk\n",
            "in 'plugins':\n  \
             - in entry 1 of 'plugins':\n    \
             in 'name': plugin 'ondisk' not enabled; add it to the 'plugins' configuration \
             property\n",
        ),
        (
            "services:\n- name: s1\n  url: http://127.0.0.1\n  bogus: 1\n",
            "in 'services':\n  - in entry 1 of 'services':\n    in 'bogus': unknown field\n",
        ),
    ] {
        std::fs::write(node.path("bad.yml"), format!("{EMPTY_CONFIG}{text}")).unwrap();
        let output = node.kong("config parse <TMP>/bad.yml -c <CONF> -p <TMP>/scratch");
        assert_eq!(output.code, 1);
        assert_eq!(
            output.stderr,
            cli_error(&format!("Failed parsing:\n{}", message.trim_end()))
        );
    }
}

#[test]
fn a_scratch_boot_runs_beside_the_node() {
    let node = Node::dbless();
    let scratch = Node::new(&Datastore::Declarative(EMPTY_CONFIG));
    scratch.set_conf("proxy_listen", "off");
    scratch.set_conf("nginx_worker_processes", "1");
    let handler = r#"local H = { PRIORITY = 1, VERSION = "1.0.0" }
function H:init_worker() error("boom") end
return H
"#;
    scratch.write_handler("noisy", handler);
    scratch.set_conf("plugins", "bundled,noisy");

    // The second Kong reveals the error in `init_worker`, and the running node is not affected.
    scratch.start();
    scratch.assert_readiness(
        503,
        "no configuration available (empty configuration present)",
    );
    let failure = "worker initialization error: failed to execute the \"init_worker\" handler for \
                   plugin \"noisy\": ";
    scratch.wait_until("the failure is logged", || scratch.log().contains(failure));

    assert_eq!(scratch.kong("quit -p <PREFIX>").code, 0);
    assert_eq!(node.proxy("/a").status, 200);
}
