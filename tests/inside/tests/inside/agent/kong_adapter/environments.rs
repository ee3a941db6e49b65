//! Nodes with unusual environments, files and users.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use kctl_kong_adapter::Limits;
use kctl_protocol::codes::Code;
use kctl_reconcile::gateway::{Preflight, Runtime as _};
use kctl_tests::single_node::Node;
use kctl_tests::skip;

use super::parse_preflight;
use crate::fixtures::adapter::{
    WithAdapter as _, enact, expect_refused, expect_rolled_back, without,
};

#[tokio::test]
async fn settings_from_the_environment_survive_a_change() {
    let node = Node::new("plugins = bundled\nlog_level = warn\n");
    let node = node.with_environment(&[
        ("KONG_LOG_LEVEL", "info"),
        ("KONG_DB_UPDATE_FREQUENCY", "7"),
        ("KONG_PROXY_ACCESS_LOG", "off"),
    ]);
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let before = node.unmanaged_settings();
    assert!(
        before.contains(&"log_level = info".to_owned()),
        "{before:?}"
    );
    assert_eq!(parse_preflight(&kong, &wanted).await, Ok(()));

    enact(&kong, &wanted, &without("hello")).await.unwrap();
    assert_eq!(node.unmanaged_settings(), before);
    assert_eq!(
        node.get("/").unwrap().1["configuration"]["log_level"],
        "info"
    );

    // The node reports the name of the overridden setting, but not its value.
    let trouble = kong.observe().await.trouble.unwrap();
    assert_eq!(trouble.code, Code::CONF_NOT_IN_EFFECT);
    assert!(trouble.message.contains("log_level"), "{trouble}");
    assert!(!trouble.message.contains("info"), "{trouble}");
}

#[tokio::test]
async fn a_change_is_refused_if_the_environment_sets_the_plugins() {
    let node = Node::new("plugins = bundled\n").with_environment(&[("KONG_PLUGINS", "key-auth")]);
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let footprint = node.footprint();
    let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::ENV_OVERRIDES_CONF);
    let failure = expect_refused(enact(&kong, &wanted, &without("hello")).await);
    assert_eq!(failure.code, Code::ENV_OVERRIDES_CONF, "{failure}");
    assert_eq!(node.footprint(), footprint);
}

#[tokio::test]
async fn an_edit_keeps_the_symlink_and_mode_of_kong_conf_and_makes_a_backup() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
    let node = Node::new("");
    let link_target = node.path("etc/kong.real.conf");
    std::fs::create_dir(node.path("etc")).unwrap();
    std::fs::rename(node.conf(), &link_target).unwrap();
    symlink(&link_target, node.conf()).unwrap();
    std::fs::set_permissions(&link_target, std::fs::Permissions::from_mode(0o640)).unwrap();
    node.start();
    let original = node.read_conf();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert!(std::fs::symlink_metadata(node.conf()).unwrap().is_symlink());
    assert_eq!(
        std::fs::metadata(&link_target).unwrap().mode() & 0o7777,
        0o640
    );
    assert_eq!(std::fs::read_dir(node.path("etc")).unwrap().count(), 1);

    let backups: Vec<_> = std::fs::read_dir(node.path("state/backup"))
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    assert_eq!(
        backups
            .iter()
            .map(|p| std::fs::read_to_string(p).unwrap())
            .collect::<Vec<_>>(),
        [original]
    );
}

#[tokio::test]
async fn a_configuration_that_would_lose_its_lua_path_is_not_changed() {
    // Kong was started with a `LUA_PATH`, which is now in nginx's configuration. Preparing it again
    // would lose the path.
    let node =
        Node::new("plugins = bundled\n").with_environment(&[("LUA_PATH", "/somewhere/?.lua;;")]);
    node.start();
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let footprint = node.footprint();
    let failure = expect_refused(enact(&kong, &wanted, &without("hello")).await);
    assert_eq!(failure.code, Code::EFFECTIVE_CONFIG_DIFFERS, "{failure}");
    assert!(failure.message.contains("LUA_PATH"), "{failure}");
    assert_eq!(node.footprint(), footprint);
}

#[tokio::test]
async fn a_kong_script_that_sets_lua_path_is_supported() {
    let mut node = Node::new("plugins = bundled\n");
    let script = node.path("kong");
    let text = format!(
        "#!/bin/sh\n\
         LUA_PATH=\"${{LUA_PATH:+$LUA_PATH;}}/rocks/of/kong/?.lua;;\"\n\
         export LUA_PATH\n\
         exec {} \"$@\"\n",
        node.bin.display()
    );
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    node.bin = script;
    node.start();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&node.gateway(), &wanted, &no_plugin).await.unwrap();
    enact(&node.gateway(), &no_plugin, &wanted).await.unwrap();
}

#[tokio::test]
async fn unusable_conf_files_and_commands_are_rejected_without_a_change() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    let original = node.read_conf();
    let prepared_settings = node.footprint().prepared_settings;

    // Unusable contents of kong.conf. `None` deletes the file.
    for (code, text) in [
        ("CONF_EMPTY", Some(String::new())),
        ("CONF_TOO_LARGE", Some("#".repeat(2 << 20))),
        ("CONF_UNPARSABLE", Some(format!("{original}[\n"))),
        (
            "PLUGINS_QUOTED",
            Some(original.replace("plugins = bundled", "plugins = \"bundled\"")),
        ),
        (
            "PLUGINS_EMPTY",
            Some(original.replace("plugins = bundled", "plugins =")),
        ),
        (
            "UNMANAGED_VALUE",
            Some(original.replace("plugins = bundled", "plugins = {vault://env/p}")),
        ),
        ("CONF_MISSING", None),
    ] {
        std::fs::remove_file(node.conf()).unwrap();
        if let Some(text) = &text {
            node.write_conf(text);
        }
        let failure = expect_refused(enact(&kong, &wanted, &no_plugin).await);
        assert_eq!(failure.code, Code::parse(code));

        let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
        assert_eq!(failure.code, Code::parse(code));
        assert_eq!(std::fs::read_to_string(node.conf()).ok(), text, "{code}");
        node.write_conf(&original);
    }

    // kong.conf is a directory.
    std::fs::remove_file(node.conf()).unwrap();
    std::fs::create_dir(node.conf()).unwrap();
    let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::CONF_NOT_A_FILE);
    assert_eq!(
        kong.observe().await.trouble.unwrap().code,
        Code::CONF_NOT_A_FILE
    );
    std::fs::remove_dir(node.conf()).unwrap();
    node.write_conf(&original);

    // kong.conf is read-only.
    set_mode(&node.conf(), 0o444);
    let failure = expect_refused(enact(&kong, &wanted, &no_plugin).await);
    assert_eq!(failure.code, Code::CONF_READ_ONLY);
    set_mode(&node.conf(), 0o644);

    // Unusable `kong` commands.
    let script = node.path("fake");
    for (code, text) in [
        ("KONG_HANGS", "#!/bin/sh\nsleep 600 & sleep 600\n"),
        ("KONG_NOT_RUNNABLE", "#!/bin/sh\necho no >&2; exit 1\n"),
        ("KONG_VERSION_UNKNOWN", "#!/bin/sh\necho hello\n"),
        ("KONG_VERSION_UNKNOWN", "#!/bin/sh\necho 9.0.0\n"),
        ("KONG_VERSION_UNSUPPORTED", "#!/bin/sh\necho 0.9.5\n"),
        (
            "CONF_REFUSED",
            "#!/bin/sh\n[ \"$1\" = version ] && exec echo 3.9.1\necho no >&2; exit 1\n",
        ),
    ] {
        std::fs::write(&script, text).unwrap();
        set_mode(&script, 0o755);
        let limits = Limits {
            command: std::time::Duration::from_secs(1),
            ..Limits::default()
        };
        let kong = node.gateway_on(script.clone(), limits);
        let failure = expect_refused(enact(&kong, &wanted, &no_plugin).await);
        assert_eq!(failure.code, Code::parse(code));
    }

    let kong = node.gateway_on(node.path("nothing"), Limits::default());
    let failure = expect_refused(enact(&kong, &wanted, &no_plugin).await);
    assert_eq!(failure.code, Code::KONG_NOT_FOUND);
    assert_eq!(node.read_conf(), original);
    assert_eq!(node.footprint().prepared_settings, prepared_settings);
}

fn set_mode(path: &std::path::Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn commands_run_as_the_user_who_owns_the_prefix() {
    use std::os::unix::fs::MetadataExt as _;
    const NOBODY: u32 = 65534;
    if !rustix::process::geteuid().is_root() {
        return skip("only root can run Kong as another user");
    }

    let node = Node::new("plugins = bundled\nlog_level = info\n").run_by(NOBODY);
    node.start();
    let owner = |path: std::path::PathBuf| std::fs::metadata(path).unwrap().uid();
    let kong = node.gateway_with(Preflight::Boot);
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    assert_eq!(parse_preflight(&kong, &wanted).await, Ok(()));
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert_eq!(owner(node.prefix().join(".kong_env")), NOBODY);
    assert_eq!(owner(node.conf()), 0);

    // Files that the workers cannot read are found, although root could read them.
    let unreadable_release = node.write_plugin("hello", "1.1.0", "");
    let directory = unreadable_release
        .link_dir
        .clone()
        .unwrap()
        .join("kong/plugins/hello");
    set_mode(&directory.join("handler.lua"), 0o644);
    set_mode(&directory.join("schema.lua"), 0o600);
    let failure = parse_preflight(&kong, &unreadable_release)
        .await
        .unwrap_err();
    assert!(
        matches!(
            failure.code.as_str(),
            "NO_SCHEMA" | "PLUGIN_SYNTAX_ERROR" | "PREFLIGHT_FAILED"
        ),
        "{failure}"
    );

    let failure = expect_rolled_back(enact(&kong, &unreadable_release, &wanted).await);
    eprintln!("{failure}");
    assert_eq!(kong.prove_running(&wanted).await, Ok(()));
}
