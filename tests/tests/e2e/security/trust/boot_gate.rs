//! The boot gate (`node-agent sync --once`), which runs as root before Kong starts. It restores
//! kctl's plugins in kong.conf, and tests them with Kong's own commands.
//!
//! No nginx master runs yet, so the gate must find out as which user to run those commands: from
//! Kong's systemd unit, from its record of the last master, or by a guess. A gate that fails keeps
//! Kong from starting, so it may fail only because of a broken plugin.
//!
//! A [`Site`] is a cluster with one node as Kong's package sets it up. The tests need root.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::Path;

use kctl_tests::packaged::{KEY_GROUP, KONG_ACCOUNT, Master, write_with_mode};

use super::{PLUGIN, Site, run};

/// A stopped node whose kong.conf has lost the plugin, after an upgrade of Kong's package.
fn stopped_site(master: Master) -> Option<Site> {
    let mut site = Site::start(master)?;
    site.install("1.0.0").ok();
    site.kong.shut_down();
    site.kong.upgrade_package();
    site.kong
        .run_as_kong(&format!("sed -i 's/,{PLUGIN}//' etc/kong.conf"));
    site.kong.clear_calls();
    Some(site)
}

/// Deletes the agent's record of how the last master ran.
fn forget_master(site: &Site) {
    let _ = fs::remove_file(Path::new(&site.kong.node.agent_dir).join("master.json"));
}

#[test]
fn the_gate_tests_as_the_user_of_the_last_master_after_a_package_upgrade() {
    for master in [Master::Root, Master::KongsUser] {
        let Some(site) = stopped_site(master) else {
            return;
        };
        let output = run(&mut site.kong.boot_gate());
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.starts_with('✔'), "{output:?}");
        site.start_kong();
        site.assert_runs("1.0.0");
    }
}

/// Runs the gate with a fake systemctl, whose unit starts Kong as Kong's user and with the variable
/// `REGION=north`. `state` says whether the unit is enabled.
fn run_gate_with_unit(site: &Site, state: &str) {
    let unit = format!(
        "Id=kong.service\n\
         LoadState=loaded\n\
         UnitFileState={state}\n\
         Job=\n\
         User={KONG_ACCOUNT}\n\
         SupplementaryGroups={KEY_GROUP}\n\
         AmbientCapabilities=cap_net_bind_service\n\
         Environment=REGION=north\n\
         ExecStart={{ argv[]=nginx -p {} ; }}",
        site.kong.node.prefix
    );
    let script = format!("#!/bin/sh\necho '{unit}'\n");
    write_with_mode(&site.path("systemd/systemctl"), &script, 0o755);
    let path = format!(
        "{}:{}",
        site.path("systemd").display(),
        std::env::var("PATH").unwrap()
    );

    site.kong.clear_calls();
    let output = run(site.kong.boot_gate().env("PATH", path));
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.starts_with('✔'), "{output:?}");
}

#[test]
fn the_user_of_an_enabled_unit_overrides_that_of_the_last_master() {
    let Some(site) = stopped_site(Master::Root) else {
        return;
    };

    // Kong's commands get the variables and the user of the unit.
    run_gate_with_unit(&site, "enabled");
    let calls = site.kong.calls();
    assert!(calls.contains("north"), "{calls}");
    assert!(!site.has_run_kong_as_root(), "{calls}");

    // A disabled unit does not count, and the last master ran as root.
    run_gate_with_unit(&site, "disabled");
    assert!(site.has_run_kong_as_root());
}

#[test]
fn a_guessed_user_never_keeps_kong_down() {
    let Some(site) = stopped_site(Master::Root) else {
        return;
    };

    // Without a record of the last master or a systemd unit, the gate has to guess the user.
    forget_master(&site);

    // The gate passes, but says that it could not test the plugins.
    let output = run(&mut site.kong.boot_gate());
    assert_eq!(output.code, 0, "{output:?}");
    assert!(!output.stdout.contains('✔'), "{output:?}");
    assert!(output.stderr.contains("guessed"), "{output:?}");
    assert!(output.stderr.contains("not tested"), "{output:?}");

    // The doctor mentions the guess too, and does not blame kong.conf.
    let output = run(&mut site.doctor(&[]));
    assert!(output.stdout.contains("guessed"), "{output:?}");
    assert!(!output.stdout.contains("CONF_REFUSED"), "{output:?}");
    assert!(!site.has_run_kong_as_root());

    site.start_kong();
    site.assert_runs("1.0.0");
}

#[test]
fn only_the_failure_of_a_plugin_keeps_kong_down() {
    let Some(site) = stopped_site(Master::Root) else {
        return;
    };

    // A test that cannot run only causes a warning.
    let output = run(site.kong.boot_gate().env("TMPDIR", site.path("missing")));
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("SCRATCH_FAILED"), "{output:?}");
    assert!(
        site.cluster
            .plugins_directive(&site.kong.node)
            .contains(PLUGIN)
    );

    // A listed plugin without files fails the gate.
    site.kong
        .run_as_kong("sed -i 's/= bundled/= bundled,ghost/' etc/kong.conf");
    run(&mut site.kong.boot_gate()).fails_with("ghost");
    site.kong.run_as_kong("sed -i 's/,ghost//' etc/kong.conf");

    // Damage to kctl's own files only causes a warning.
    for (file, code) in [
        (
            &Path::new(&site.kong.node.agent_dir).join("ledger"),
            "LEDGER_CORRUPT",
        ),
        (&site.kong.config, "CONFIG_INVALID"),
    ] {
        fs::write(file, "damaged").unwrap();
        let output = run(&mut site.kong.boot_gate());
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stderr.contains(code), "{output:?}");
    }
    site.start_kong();
    site.assert_runs("1.0.0");
}

#[test]
fn the_gate_deletes_only_the_stale_sockets_of_the_prefix() {
    let Some(site) = stopped_site(Master::Root) else {
        return;
    };

    // A listener that is dropped at once leaves a stale socket file.
    site.kong.run_as_kong("mkdir -p prefix/sockets");
    let stale_sockets =
        ["prefix/worker_events.sock", "prefix/sockets/old"].map(|name| site.path(name));
    for socket in &stale_sockets {
        let _ = fs::remove_file(socket);
        UnixListener::bind(socket).unwrap();
    }

    // This socket still has a listener, so it must stay.
    let _server = UnixListener::bind(site.path("prefix/python.socket")).unwrap();
    run(&mut site.kong.boot_gate()).ok();
    assert!(stale_sockets.iter().all(|socket| !socket.exists()));
    assert!(site.path("prefix/python.socket").exists());

    // The gate does not follow a link that leads out of the prefix.
    UnixListener::bind(site.path("roots.socket")).unwrap();
    site.kong
        .run_as_kong("rm -r prefix/sockets; ln -s .. prefix/sockets");
    run(&mut site.kong.boot_gate()).ok();
    assert!(site.path("roots.socket").exists());
}
