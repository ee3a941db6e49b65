//! The agent runs as root, but Kong's user owns Kong's executable and configuration. That user must
//! not get root's files or variables through kctl, or make root run a program.
//!
//! A [`Site`] is a cluster with one such node; its tests are skipped without root. Its `kong` is a
//! wrapper script that logs `call by UID` and its environment, and `site.kong.calls()` reads that
//! log. So the log shows who ran Kong, and everything that Kong's user could have learned.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::output::assert_contains;
use kctl_tests::packaged::{Master, chown_to_kong, kong_user_id, write_with_mode};
use kctl_tests::{plugins, until};

use super::{PLUGIN, ROOT_SECRET, Site, run};

const ROUTES: &str = "_format_version: '3.0'\nroutes:\n- {name: r, paths: [/r]}\n";
/// Shell code for the wrapper that also logs the content of every file among its arguments.
const LOG_FILE_ARGUMENTS: &str =
    "for word; do [ ! -f \"$word\" ] || cat \"$word\" >>\"${0%/bin/*}/calls\"; done";

/// Starts a node whose Kong runs as its own user, without a privileged port or a protected TLS key.
/// `settings` returns further settings for its kong.conf.
fn start_unprivileged(settings: impl FnOnce(&Site) -> Vec<(&'static str, String)>) -> Option<Site> {
    let mut site = Site::without_agent(Master::KongsUser)?;
    let extra_settings = settings(&site);
    let proxy = site.kong.node.proxy.trim_start_matches("http://");
    let mut lines = vec![
        ("proxy_listen", proxy),
        ("ssl_cert", ""),
        ("ssl_cert_key", ""),
    ];
    lines.extend(
        extra_settings
            .iter()
            .map(|(key, value)| (*key, value.as_str())),
    );
    site.kong.upgrade_package();
    restart_with_settings(&site.kong.node, &lines);
    site.kong.start_agent();
    Some(site)
}

/// Writes a declarative file, and returns the settings that make Kong use it.
fn without_database(site: &Site) -> Vec<(&'static str, String)> {
    fs::write(site.path("etc/kong.yml"), ROUTES).unwrap();
    vec![
        ("database", "off".into()),
        (
            "declarative_config",
            site.path("etc/kong.yml").display().to_string(),
        ),
    ]
}

/// Makes kctl write to the declarative file.
fn configure_plugin(site: &Site) {
    until("kctl to own the file", || {
        (site.cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    site.cluster
        .kctl(&[
            "config",
            "set",
            PLUGIN,
            "--route",
            "r",
            "header=x-set",
            "--yes",
        ])
        .ok();
}

/// The node's kong.conf names port 443 and a key that only one group can read. So Kong's commands
/// need the master's capability and its group.
#[test]
fn commands_have_the_groups_and_capabilities_of_the_master() {
    let Some(site) = Site::start(Master::KongsUser) else {
        return;
    };
    site.install("1.0.0").ok();
    site.kong.upgrade_package();
    site.install("2.0.0").ok();
    site.assert_runs("2.0.0");
    run(&mut site.doctor(&[])).ok();
    site.cluster.remove(PLUGIN).ok();
}

#[test]
fn root_never_runs_an_executable_of_kongs_user() {
    let Some(mut site) = start_unprivileged(|_| Vec::new()) else {
        return;
    };
    site.install("1.0.0").ok();
    run(&mut site.doctor(&[])).ok();
    assert!(site.kong.calls().contains("call by"));
    assert!(!site.has_run_kong_as_root());

    // The same holds when Kong is down and its prefix is not prepared.
    site.kong.shut_down();
    site.kong.clear_calls();
    site.kong.run_as_kong("rm prefix/.kong_env");
    run(&mut site.kong.boot_gate()).ok();
    run(&mut site.doctor(&[]));
    assert!(site.kong.calls().contains("call by"));
    assert!(!site.has_run_kong_as_root());
}

#[test]
fn a_plugin_has_only_the_rights_of_the_master() {
    let Some(site) = Site::start(Master::KongsUser) else {
        return;
    };

    // The plugin logs the ids and capabilities of each process that loads it.
    let code = format!(
        "local notes = io.open('{}', 'a') notes:write(io.open('/proc/self/status'):read('*a')) \
         notes:close()",
        site.path("calls").display()
    );
    site.cluster
        .install_without_lint(&plugins::with_code(
            site.cluster.temp(),
            PLUGIN,
            "1.0.0",
            &code,
        ))
        .ok();

    // Several processes loaded it, all with the same rights.
    let log = site.kong.calls();
    let count_distinct_values =
        |key: &str| BTreeSet::from_iter(log.lines().filter(|line| line.starts_with(key))).len();
    assert!(
        count_distinct_values("Pid:") > 1,
        "a scratch Kong and the master load it: {log}"
    );
    for key in ["Uid:", "Gid:", "Groups:", "CapPrm:"] {
        assert_eq!(count_distinct_values(key), 1, "{key} {log}");
    }
}

#[test]
fn kongs_commands_get_no_environment_variable_of_root() {
    // kong.conf tells nginx to keep `DEPLOY_TOKEN`. Root later runs kctl with a secret in it.
    let Some(mut site) = start_unprivileged(|_| vec![("nginx_main_env", "DEPLOY_TOKEN".into())])
    else {
        return;
    };
    site.install("1.0.0").ok();
    site.kong.shut_down();
    site.before_each_command(LOG_FILE_ARGUMENTS);

    for mut command in [site.kong.boot_gate(), site.doctor(&[])] {
        site.kong.clear_calls();
        run(command
            .env("DEPLOY_TOKEN", ROOT_SECRET)
            .env("KONG_ADMIN_TOKEN", ROOT_SECRET));
        // The log has Kong's settings, but not the secret.
        assert!(site.kong.calls().contains("lua_package_path"));
        assert!(!site.kong.calls().contains(ROOT_SECRET));
    }
}

#[test]
fn root_does_not_write_through_a_link_in_a_scratch_directory() {
    let Some(mut site) = start_unprivileged(without_database) else {
        return;
    };
    let root_file = site.path("roots");
    write_with_mode(&root_file, ROOT_SECRET, 0o600);

    // After Kong rejects a declarative file (`$3`), the agent writes an empty one into its scratch
    // directory. This `kong` puts a link to root's file in that place, and rejects the file.
    site.before_each_command(&format!(
        "case $3 in *kong.yml) ln -s {} \"${{5%/*}}/empty.yml\"; echo rejected >&2; exit 1;; esac",
        root_file.display()
    ));

    site.install("1.0.0").fails_with("rejected");
    site.kong.stop_agent();
    assert_eq!(fs::read_to_string(&root_file).unwrap(), ROOT_SECRET);
    assert_eq!(fs::metadata(&root_file).unwrap().uid(), 0);
}

#[test]
fn root_does_not_write_through_links_beside_the_declarative_file() {
    let Some(site) = start_unprivileged(without_database) else {
        return;
    };

    // Links in the places of kctl's backup and temporary files.
    site.kong.run_as_kong(
        "for name in kong.yml.before-kctl .kong.yml.kctl-new .kong.conf.kctl-new; \
         do ln -s ../created etc/$name; done",
    );
    site.install("1.0.0").ok();
    configure_plugin(&site);

    assert!(!site.path("created").exists());
    assert_contains(
        &fs::read_to_string(site.path("etc/kong.yml")).unwrap(),
        "x-set",
    );
    assert_eq!(
        fs::metadata(site.path("etc/kong.yml")).unwrap().uid(),
        kong_user_id()
    );
}

#[test]
fn a_link_in_place_of_kong_conf_gives_no_access_to_files_of_root() {
    let Some(mut site) = start_unprivileged(|_| Vec::new()) else {
        return;
    };
    site.before_each_command(LOG_FILE_ARGUMENTS);

    // Three files of root, to which Kong's user will link kong.conf.
    let conf = fs::read_to_string(&site.kong.node.conf).unwrap();
    let private_text = format!("{conf}# {ROOT_SECRET}\n");
    write_with_mode(&site.path("closed.conf"), &private_text, 0o600);
    write_with_mode(&site.path("open.conf"), &conf, 0o644);
    write_with_mode(&site.path("other.conf"), "level = 1\n", 0o644);

    // The link gives Kong's user no read access to a private file.
    site.kong.run_as_kong("ln -sf ../closed.conf etc/kong.conf");
    let output = run(&mut site.doctor(&[]));
    assert!(!site.kong.calls().contains(ROOT_SECRET));
    assert!(output.stdout.contains("CONF_UNREADABLE"), "{output:?}");

    // Neither the agent nor `kctl conf` writes through a link to a readable file of root.
    site.kong.run_as_kong("ln -sf ../open.conf etc/kong.conf");
    site.install("1.0.0").fails_with("chown -h root");
    site.kong.stop_agent();

    site.kong.run_as_kong("ln -sf ../other.conf etc/kong.conf");
    let edit = ["conf", "add", PLUGIN, "--conf", &site.kong.node.conf];
    site.cluster.kctl(&edit).fails_with("CONF_OWNER");

    for (file, content) in [
        ("closed.conf", &*private_text),
        ("open.conf", &conf),
        ("other.conf", "level = 1\n"),
    ] {
        assert_eq!(fs::read_to_string(site.path(file)).unwrap(), content);
    }
}

#[test]
fn the_doctor_does_not_make_a_linked_file_of_root_readable() {
    let Some(site) = start_unprivileged(|site| {
        let source = plugins::working(&site.path("etc"), "by-hand", "1.0.0");
        vec![
            ("plugins", "bundled,by-hand".into()),
            ("lua_package_path", format!("{}/?.lua;;", source.display())),
        ]
    }) else {
        return;
    };

    // The plugin's directory has a link to a private file of root, and a private file of its own.
    write_with_mode(&site.path("roots"), ROOT_SECRET, 0o600);
    site.kong
        .run_as_kong("ln -s \"$PWD/roots\" etc/by-hand-1.0.0/kong/plugins/by-hand/more.lua");
    let plugin_file = site.path("etc/by-hand-1.0.0/kong/plugins/by-hand/closed.lua");
    write_with_mode(&plugin_file, "return 1", 0o600);

    // The doctor makes the plugin's own file readable, but not the target of the link.
    run(&mut site.doctor(&["--fix", "--yes"]));
    assert_eq!(
        fs::metadata(site.path("roots")).unwrap().mode() & 0o777,
        0o600
    );
    assert_eq!(fs::metadata(plugin_file).unwrap().mode() & 0o777, 0o644);

    // A private file also stays private if Kong's user puts it on the Lua path.
    write_with_mode(&site.path("keys/key"), ROOT_SECRET, 0o600);
    site.kong
        .run_as_kong("sed -i \"s,^lua_package_path = ,&$PWD/keys/key;,\" etc/kong.conf");
    run(&mut site.doctor(&["--fix", "--yes"]));
    assert_eq!(
        fs::metadata(site.path("keys/key")).unwrap().mode() & 0o777,
        0o600
    );
}

#[test]
fn links_made_by_root_keep_working_after_the_package_changes_their_owner() {
    for (master, conf_mode) in [(Master::Root, 0o600), (Master::KongsUser, 0o644)] {
        let Some(mut site) = Site::without_agent(master) else {
            return;
        };
        let settings = without_database(&site);

        // Root links the files as Kubernetes does for a ConfigMap. The package then chowns the
        // links.
        for name in ["kong.conf", "kong.yml"] {
            let link = site.path("etc").join(name);
            let mode = if name == "kong.conf" {
                conf_mode
            } else {
                0o644
            };
            write_with_mode(
                &site.path("release-1").join(name),
                &fs::read_to_string(&link).unwrap(),
                mode,
            );
            fs::remove_file(&link).unwrap();
            symlink(format!("..data/{name}"), link).unwrap();
        }
        symlink(site.path("release-1"), site.path("etc/..data")).unwrap();
        site.kong.upgrade_package();
        restart_with_settings(
            &site.kong.node,
            &Vec::from_iter(settings.iter().map(|(key, value)| (*key, value.as_str()))),
        );

        // kctl edits the targets, and keeps the links.
        site.kong.start_agent();
        site.install("1.0.0").ok();
        configure_plugin(&site);
        for name in ["kong.conf", "kong.yml"] {
            assert!(site.path("etc").join(name).is_symlink());
            assert_contains(
                &fs::read_to_string(site.path("release-1").join(name)).unwrap(),
                PLUGIN,
            );
        }
    }
}

#[test]
fn a_luarocks_or_a_tree_of_kongs_user_is_never_used_as_root() {
    if std::process::Command::new("luarocks")
        .arg("--version")
        .output()
        .is_err()
    {
        return kctl_tests::skip("LuaRocks is not installed");
    }
    let Some(mut site) = start_unprivileged(|_| Vec::new()) else {
        return;
    };
    site.kong.stop_agent();

    // A LuaRocks that logs who runs it, and a tree that Kong's user owns.
    let luarocks = site.path("bin/luarocks");
    let script = format!(
        "#!/bin/sh\necho \"rocks by $(id -u)\" >>{}\nexec luarocks \"$@\"\n",
        site.path("calls").display()
    );
    write_with_mode(&luarocks, &script, 0o755);
    let config = fs::read_to_string(&site.kong.config).unwrap();
    fs::write(
        &site.kong.config,
        format!("{config}luarocks = {luarocks:?}\n"),
    )
    .unwrap();

    for part in ["tree/share/lua", "tree/lib/luarocks"] {
        fs::create_dir_all(site.path(part).join("5.1")).unwrap();
        chown_to_kong(&site.path(part));
    }

    // An earlier kctl created this directory as root.
    fs::create_dir_all(site.path("tree/share/lua/5.1/kong/plugins")).unwrap();
    site.kong.start_agent();

    // In kctl's own directory, the installed files belong to root.
    site.install_with("1.0.0", &["--method", "luarocks"]).ok();
    let files = site.cluster.plugin_files(&site.kong.node, PLUGIN);
    assert!(!files.is_empty());
    assert!(
        files
            .iter()
            .all(|file| fs::metadata(file).unwrap().uid() == 0)
    );

    // An install, an upgrade and a removal also work in the tree of Kong's user.
    for version in ["2.0.0", "3.0.0"] {
        site.install_with(
            version,
            &[
                "--method",
                "luarocks",
                "--tree",
                site.path("tree").to_str().unwrap(),
            ],
        )
        .ok();
        site.assert_runs(version);
    }

    site.cluster.remove(PLUGIN).ok();
    assert!(
        !site
            .path("tree/share/lua/5.1/kong/plugins")
            .join(PLUGIN)
            .exists()
    );

    // LuaRocks ran, but never as root.
    assert!(site.kong.calls().contains("rocks by"));
    assert!(!site.kong.calls().contains("rocks by 0"));
}
