//! Reads and edits the input as the configuration file of each generation of Kong.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::path::Path;
use std::sync::LazyLock;

use kctl_conf_editor::dialect::{Dialect, Grammar};
use kctl_conf_editor::kong_conf::servers::ServerSettings;
use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath, WrongFileKind};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::nginx::NginxSetting;

const PLUGIN: &str = "guard";

/// Together they have each format, each key for plugins, and each rule for comments.
static GRAMMARS: LazyLock<[Grammar; 6]> = LazyLock::new(|| {
    ["3.9.1", "0.14.1", "0.10.0", "0.9.0", "0.8.3", "0.5.4"]
        .map(|version| Dialect::grammar_of(version).unwrap())
});

pub fn run(input: &[u8]) {
    black_box(WrongFileKind::of(input));
    for grammar in *GRAMMARS {
        run_with(input, grammar);
    }
}

pub fn run_with(input: &[u8], grammar: Grammar) {
    let Ok(file) = NodeConf::parse(input, grammar) else {
        return;
    };
    if let Some(conf) = file.as_conf() {
        diagnose(conf);
    }
    check_edit(&file, grammar, &build_install());
    check_edit(&file, grammar, &build_removal());
}

fn diagnose(conf: &KongConf) {
    black_box(conf.ignored_settings());
    black_box(conf.misread_list().map(|list| list.error()));
    black_box(conf.line_with("plugins", "bundled"));
    black_box(conf.with_value("prefix", "/a#b").ok());
    for duplicate in conf.duplicate_keys() {
        black_box(duplicate.advice());
    }
}

/// An edit has its effect, and an agent can repeat it after a crash without another effect.
fn check_edit(file: &NodeConf, grammar: Grammar, change: &ConfChange) {
    let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
    let Ok(text) = file.edit(change, &managed_path) else {
        return;
    };
    let edited = NodeConf::parse(&text, grammar).unwrap();
    let is_listed = edited.plugins().unwrap().contains(&PLUGIN.to_owned());
    assert_eq!(is_listed, change.add.contains(PLUGIN));

    if let Ok(repeated) = edited.edit(change, &managed_path) {
        assert_eq!(
            String::from_utf8_lossy(&repeated),
            String::from_utf8_lossy(&text),
            "{grammar:?}"
        );
    }
}

fn build_install() -> ConfChange {
    let dict = NginxSetting::parse("nginx_http_lua_shared_dict=guard 1m").unwrap();
    let server = ServerSettings {
        socket: "/run/guard.socket".into(),
        query: "/bin/guard -dump".into(),
        start: None,
    };
    ConfChange {
        add: [PLUGIN.to_owned()].into(),
        link_dir: Some("/opt/kctl/gen/2".into()),
        nginx: Some([dict].into()),
        servers: Some([(PLUGIN.to_owned(), server)].into()),
        ..ConfChange::default()
    }
}

fn build_removal() -> ConfChange {
    ConfChange {
        remove: [PLUGIN.to_owned()].into(),
        nginx: Some(BTreeSet::new()),
        servers: Some(BTreeMap::new()),
        ..ConfChange::default()
    }
}
