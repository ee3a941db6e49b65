//! Kong's user gets nothing of root: no file, no program and no variable.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

use kctl_tests::packaged::{Master, give_to_kong, kongs_user, write_with_mode};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::{plugins, until};

use super::{MARKER, PLUGIN, Site, run};

const ROUTES: &str = "_format_version: '3.0'\nroutes:\n- {name: r, paths: [/r]}\n";
/// Notes the content of every file that a command gets.
const NOTE_FILES: &str =
    "for word; do [ ! -f \"$word\" ] || cat \"$word\" >>\"${0%/bin/*}/calls\"; done";

/// Kong runs as its own user, and needs neither the low port nor the key.
fn unprivileged(settings: impl FnOnce(&Site) -> Vec<(&'static str, String)>) -> Option<Site> {
    let mut site = Site::without_agent(Master::KongsUser)?;
    let more = settings(&site);
    let proxy = text(&site.kong.node, "proxy").trim_start_matches("http://");
    let mut lines = vec![
        ("proxy_listen", proxy),
        ("ssl_cert", ""),
        ("ssl_cert_key", ""),
    ];
    lines.extend(more.iter().map(|(key, value)| (*key, value.as_str())));
    site.kong.upgrade_package();
    reshape(&site.kong.node, &lines);
    site.kong.start_agent();
    Some(site)
}

fn without_database(site: &Site) -> Vec<(&'static str, String)> {
    fs::write(site.at("etc/kong.yml"), ROUTES).unwrap();
    vec![
        ("database", "off".into()),
        (
            "declarative_config",
            site.at("etc/kong.yml").display().to_string(),
        ),
    ]
}

fn configure(site: &Site) {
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
fn root_never_runs_its_executable() {
    let Some(mut site) = unprivileged(|_| Vec::new()) else {
        return;
    };
    site.install("1.0.0").ok();
    run(&mut site.doctor(&[])).ok();
    assert!(site.kong.calls().contains("call by"));
    assert!(!site.kong.calls().contains("call by 0"));

    site.kong.shut_down();
    site.kong.forget_calls();
    site.kong.as_kong("rm prefix/.kong_env");
    run(&mut site.kong.boot_gate()).ok();
    run(&mut site.doctor(&[]));
    assert!(site.kong.calls().contains("call by"));
    assert!(!site.kong.calls().contains("call by 0"));
}

#[test]
fn a_plugin_has_only_the_rights_of_the_master() {
    let Some(site) = Site::start(Master::KongsUser) else {
        return;
    };
    let code = format!(
        "local notes = io.open('{}', 'a') notes:write(io.open('/proc/self/status'):read('*a')) notes:close()",
        site.at("calls").display()
    );
    site.cluster
        .install_unjudged(&plugins::with_code(
            site.cluster.temp(),
            PLUGIN,
            "1.0.0",
            &code,
        ))
        .ok();

    let notes = site.kong.calls();
    let values =
        |key: &str| BTreeSet::from_iter(notes.lines().filter(|line| line.starts_with(key))).len();
    assert!(
        values("Pid:") > 1,
        "a scratch Kong and the master load it: {notes}"
    );
    assert_eq!(
        ["Uid:", "Gid:", "Groups:", "CapPrm:"].map(values),
        [1; 4],
        "{notes}"
    );
}

#[test]
fn it_sees_no_variable_of_root() {
    let Some(mut site) = unprivileged(|_| vec![("nginx_main_env", "DEPLOY_TOKEN".into())]) else {
        return;
    };
    site.install("1.0.0").ok();
    site.kong.shut_down();
    site.before_each_command(NOTE_FILES);

    for mut command in [site.kong.boot_gate(), site.doctor(&[])] {
        site.kong.forget_calls();
        run(command
            .env("DEPLOY_TOKEN", MARKER)
            .env("KONG_ADMIN_TOKEN", MARKER));
        assert!(site.kong.calls().contains("lua_package_path"));
        assert!(!site.kong.calls().contains(MARKER));
    }
}

#[test]
fn its_links_in_a_scratch_directory_lead_root_nowhere() {
    let Some(mut site) = unprivileged(without_database) else {
        return;
    };
    let roots = site.at("roots");
    write_with_mode(&roots, MARKER, 0o600);
    // After a rejected file, the agent writes an empty one.
    site.before_each_command(&format!(
        "case $3 in *kong.yml) ln -s {} \"${{5%/*}}/empty.yml\"; echo rejected >&2; exit 1;; esac",
        roots.display()
    ));

    site.install("1.0.0").fails_with("rejected");
    site.kong.stop_agent();
    assert_eq!(fs::read_to_string(&roots).unwrap(), MARKER);
    assert_eq!(fs::metadata(&roots).unwrap().uid(), 0);
}

#[test]
fn its_links_beside_the_declarative_file_create_nothing() {
    let Some(site) = unprivileged(without_database) else {
        return;
    };
    site.kong.as_kong("for name in kong.yml.before-kctl .kong.yml.kctl-new .kong.conf.kctl-new; do ln -s ../created etc/$name; done");
    site.install("1.0.0").ok();
    configure(&site);

    assert!(!site.at("created").exists());
    assert!(
        fs::read_to_string(site.at("etc/kong.yml"))
            .unwrap()
            .contains("x-set")
    );
    assert_eq!(
        fs::metadata(site.at("etc/kong.yml")).unwrap().uid(),
        kongs_user()
    );
}

#[test]
fn its_link_in_place_of_kong_conf_opens_no_file_of_root() {
    let Some(mut site) = unprivileged(|_| Vec::new()) else {
        return;
    };
    site.before_each_command(NOTE_FILES);
    let conf = fs::read_to_string(site.kong.path("conf")).unwrap();
    let closed = format!("{conf}# {MARKER}\n");
    write_with_mode(&site.at("closed.conf"), &closed, 0o600);
    write_with_mode(&site.at("open.conf"), &conf, 0o644);
    write_with_mode(&site.at("other.conf"), "level = 1\n", 0o644);

    site.kong.as_kong("ln -sf ../closed.conf etc/kong.conf");
    let examined = run(&mut site.doctor(&[]));
    assert!(!site.kong.calls().contains(MARKER));
    assert!(examined.out.contains("CONF_UNREADABLE"), "{examined:?}");

    site.kong.as_kong("ln -sf ../open.conf etc/kong.conf");
    site.install("1.0.0").fails_with("chown -h root");
    site.kong.stop_agent();

    site.kong.as_kong("ln -sf ../other.conf etc/kong.conf");
    let edit = [
        "conf",
        "add",
        PLUGIN,
        "--conf",
        text(&site.kong.node, "conf"),
    ];
    site.cluster.kctl(&edit).fails_with("CONF_OWNER");
    for (file, content) in [
        ("closed.conf", &*closed),
        ("open.conf", &conf),
        ("other.conf", "level = 1\n"),
    ] {
        assert_eq!(fs::read_to_string(site.at(file)).unwrap(), content);
    }
}

#[test]
fn its_links_in_a_plugin_make_the_doctor_open_no_file_of_root() {
    let Some(site) = unprivileged(|site| {
        let source = plugins::good(&site.at("etc"), "by-hand", "1.0.0");
        vec![
            ("plugins", "bundled,by-hand".into()),
            ("lua_package_path", format!("{}/?.lua;;", source.display())),
        ]
    }) else {
        return;
    };
    write_with_mode(&site.at("roots"), MARKER, 0o600);
    site.kong
        .as_kong("ln -s \"$PWD/roots\" etc/by-hand-1.0.0/kong/plugins/by-hand/more.lua");
    let own = site.at("etc/by-hand-1.0.0/kong/plugins/by-hand/closed.lua");
    write_with_mode(&own, "return 1", 0o600);

    run(&mut site.doctor(&["--fix", "--yes"]));
    assert_eq!(
        fs::metadata(site.at("roots")).unwrap().mode() & 0o777,
        0o600
    );
    assert_eq!(fs::metadata(own).unwrap().mode() & 0o777, 0o644);

    write_with_mode(&site.at("keys/key"), MARKER, 0o600);
    site.kong
        .as_kong("sed -i \"s,^lua_package_path = ,&$PWD/keys/key;,\" etc/kong.conf");
    run(&mut site.doctor(&["--fix", "--yes"]));
    assert_eq!(
        fs::metadata(site.at("keys/key")).unwrap().mode() & 0o777,
        0o600
    );
}

#[test]
fn the_links_of_root_keep_working_after_the_package_has_given_them_away() {
    for (master, mode) in [(Master::Root, 0o600), (Master::KongsUser, 0o644)] {
        let Some(mut site) = Site::without_agent(master) else {
            return;
        };
        let settings = without_database(&site);
        for name in ["kong.conf", "kong.yml"] {
            let link = site.at("etc").join(name);
            let mode = if name == "kong.conf" { mode } else { 0o644 };
            write_with_mode(
                &site.at("release-1").join(name),
                &fs::read_to_string(&link).unwrap(),
                mode,
            );
            fs::remove_file(&link).unwrap();
            symlink(format!("..data/{name}"), link).unwrap();
        }
        symlink(site.at("release-1"), site.at("etc/..data")).unwrap();
        site.kong.upgrade_package();
        reshape(
            &site.kong.node,
            &Vec::from_iter(settings.iter().map(|(key, value)| (*key, value.as_str()))),
        );

        site.kong.start_agent();
        site.install("1.0.0").ok();
        configure(&site);
        for name in ["kong.conf", "kong.yml"] {
            assert!(site.at("etc").join(name).is_symlink());
            assert!(
                fs::read_to_string(site.at("release-1").join(name))
                    .unwrap()
                    .contains(PLUGIN)
            );
        }
    }
}

#[test]
fn root_runs_neither_its_luarocks_nor_in_its_tree() {
    if std::process::Command::new("luarocks")
        .arg("--version")
        .output()
        .is_err()
    {
        return kctl_tests::skip("LuaRocks is not installed");
    }
    let Some(mut site) = unprivileged(|_| Vec::new()) else {
        return;
    };
    site.kong.stop_agent();
    let luarocks = site.at("bin/luarocks");
    let script = format!(
        "#!/bin/sh\necho \"rocks by $(id -u)\" >>{}\nexec luarocks \"$@\"\n",
        site.at("calls").display()
    );
    write_with_mode(&luarocks, &script, 0o755);
    let config = fs::read_to_string(&site.kong.config).unwrap();
    fs::write(
        &site.kong.config,
        format!("{config}luarocks = {luarocks:?}\n"),
    )
    .unwrap();
    for part in ["tree/share/lua", "tree/lib/luarocks"] {
        fs::create_dir_all(site.at(part).join("5.1")).unwrap();
        give_to_kong(&site.at(part));
    }
    // An earlier kctl has made it as root.
    fs::create_dir_all(site.at("tree/share/lua/5.1/kong/plugins")).unwrap();
    site.kong.start_agent();

    site.install_with("1.0.0", &["--method", "luarocks"]).ok();
    let files = site.cluster.files(&site.kong.node, PLUGIN);
    assert!(!files.is_empty());
    assert!(
        files
            .iter()
            .all(|file| fs::metadata(file).unwrap().uid() == 0)
    );
    for version in ["2.0.0", "3.0.0"] {
        site.install_with(
            version,
            &[
                "--method",
                "luarocks",
                "--tree",
                site.at("tree").to_str().unwrap(),
            ],
        )
        .ok();
        site.assert_runs(version);
    }
    site.cluster.remove(PLUGIN).ok();
    assert!(
        !site
            .at("tree/share/lua/5.1/kong/plugins")
            .join(PLUGIN)
            .exists()
    );
    assert!(site.kong.calls().contains("rocks by"));
    assert!(!site.kong.calls().contains("rocks by 0"));
}
