//! The boot gate keeps Kong down only for a plugin.

use std::fs;
use std::os::unix::net::UnixListener;

use kctl_tests::packaged::{ACCOUNT, KEY_GROUP, Master, write_with_mode};

use super::{PLUGIN, Site, run};

/// A stopped node whose kong.conf has lost the plugin, after an upgrade of Kong's package.
fn stopped(master: Master) -> Option<Site> {
    let mut site = Site::start(master)?;
    site.install("1.0.0").ok();
    site.kong.shut_down();
    site.kong.upgrade_package();
    site.kong
        .as_kong(&format!("sed -i 's/,{PLUGIN}//' etc/kong.conf"));
    site.kong.forget_calls();
    Some(site)
}

fn forget_master(site: &Site) {
    let _absent = fs::remove_file(site.kong.path("agent_dir").join("master.json"));
}

#[test]
fn it_tests_as_the_last_master_after_an_upgrade_of_the_package() {
    for master in [Master::Root, Master::KongsUser] {
        let Some(site) = stopped(master) else { return };
        let passed = run(&mut site.kong.boot_gate());
        assert!(passed.code == 0, "{passed:?}");
        assert!(passed.out.starts_with('✔'), "{passed:?}");
        site.start_kong();
        site.assert_runs("1.0.0");
    }
}

#[test]
fn a_unit_in_use_counts_more_than_the_last_master() {
    let Some(site) = stopped(Master::Root) else {
        return;
    };
    let calls_under = |state: &str| {
        let unit = format!(
            "Id=kong.service\nLoadState=loaded\nUnitFileState={state}\nJob=\nUser={ACCOUNT}\nSupplementaryGroups={KEY_GROUP}\n\
             AmbientCapabilities=cap_net_bind_service\nEnvironment=REGION=north\nExecStart={{ argv[]=nginx -p {} ; }}",
            site.kong.path("prefix").display()
        );
        write_with_mode(
            &site.at("systemd/systemctl"),
            &format!("#!/bin/sh\necho '{unit}'\n"),
            0o755,
        );
        let path = format!(
            "{}:{}",
            site.at("systemd").display(),
            std::env::var("PATH").unwrap()
        );
        site.kong.forget_calls();
        let passed = run(site.kong.boot_gate().env("PATH", path));
        assert!(passed.code == 0, "{passed:?}");
        assert!(passed.out.starts_with('✔'), "{passed:?}");
        site.kong.calls()
    };

    let calls = calls_under("enabled");
    assert!(calls.contains("north"), "{calls}");
    assert!(!calls.contains("call by 0"), "{calls}");
    assert!(calls_under("disabled").contains("call by 0"));
}

#[test]
fn a_guessed_user_never_keeps_kong_down() {
    let Some(site) = stopped(Master::Root) else {
        return;
    };
    forget_master(&site);

    let passed = run(&mut site.kong.boot_gate());
    assert!(passed.code == 0, "{passed:?}");
    assert!(!passed.out.contains('✔'), "{passed:?}");
    assert!(passed.err.contains("guessed"), "{passed:?}");
    assert!(passed.err.contains("not tested"), "{passed:?}");
    let examined = run(&mut site.doctor(&[]));
    assert!(examined.out.contains("guessed"), "{examined:?}");
    assert!(!examined.out.contains("CONF_REFUSED"), "{examined:?}");
    assert!(!site.kong.calls().contains("call by 0"));
    site.start_kong();
    site.assert_runs("1.0.0");
}

#[test]
fn only_the_failure_of_a_plugin_keeps_kong_down() {
    let Some(site) = stopped(Master::Root) else {
        return;
    };
    let untested = run(site.kong.boot_gate().env("TMPDIR", site.at("missing")));
    assert!(untested.code == 0, "{untested:?}");
    assert!(untested.err.contains("SCRATCH_FAILED"), "{untested:?}");
    assert!(site.cluster.directive(&site.kong.node).contains(PLUGIN));

    site.kong
        .as_kong("sed -i 's/= bundled/= bundled,ghost/' etc/kong.conf");
    run(&mut site.kong.boot_gate()).fails_with("ghost");
    site.kong.as_kong("sed -i 's/,ghost//' etc/kong.conf");

    for (file, code) in [
        (
            &site.kong.path("agent_dir").join("ledger"),
            "LEDGER_CORRUPT",
        ),
        (&site.kong.config, "CONFIG_INVALID"),
    ] {
        fs::write(file, "damaged").unwrap();
        let warned = run(&mut site.kong.boot_gate());
        assert!(warned.code == 0, "{warned:?}");
        assert!(warned.err.contains(code), "{warned:?}");
    }
    site.start_kong();
    site.assert_runs("1.0.0");
}

#[test]
fn it_deletes_only_the_stale_sockets_of_the_prefix() {
    let Some(site) = stopped(Master::Root) else {
        return;
    };
    site.kong.as_kong("mkdir -p prefix/sockets");
    let stale = ["prefix/worker_events.sock", "prefix/sockets/old"].map(|name| site.at(name));
    for socket in &stale {
        let _absent = fs::remove_file(socket);
        UnixListener::bind(socket).unwrap();
    }
    let _server = UnixListener::bind(site.at("prefix/python.socket")).unwrap();
    run(&mut site.kong.boot_gate()).ok();
    assert!(stale.iter().all(|socket| !socket.exists()));
    assert!(site.at("prefix/python.socket").exists());

    UnixListener::bind(site.at("roots.socket")).unwrap();
    site.kong
        .as_kong("rm -r prefix/sockets; ln -s .. prefix/sockets");
    run(&mut site.kong.boot_gate()).ok();
    assert!(site.at("roots.socket").exists());
}
