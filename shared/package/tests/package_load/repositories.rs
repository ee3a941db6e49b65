//! Common layouts of repositories, and the plugin and files that each gives.

use kctl_package::{LoadOptions, load, read};
use kctl_protocol::codes::Code;

use crate::fixtures::plugins_in;
use crate::fixtures::{HANDLER, Lua, SCHEMA, assert_refused, write_tree};

struct LayoutCase<'a> {
    description: &'a str,
    /// The path and text of each file.
    repository: &'a [(&'a str, &'a str)],
    expected_name: &'a str,
    expected_files: &'a [&'a str],
}

/// A rockspec for `kong-plugin-probe` with these modules (Lua).
fn spec(modules: &str) -> String {
    format!(
        "package = 'kong-plugin-probe' version = '2.0.0-1' source = {{ url = 'git://x' }}\n\
         dependencies = {{ 'lua-resty-http ~> 0.11' }}\nbuild = {{ modules = {{ {modules} }} }}"
    )
}

const SPEC: &str = "kong-plugin-probe-2.0.0-1.rockspec";

#[test]
fn each_layout_gives_its_files() {
    let src_spec = spec(
        "['kong.plugins.probe.handler'] = 'src/handler.lua', \
         ['kong.plugins.probe.schema'] = 'src/schema.lua'",
    );
    let init_spec = spec(
        "['kong.plugins.probe.handler'] = 'h/init.lua', ['kong.plugins.probe.schema'] = 's.lua'",
    );
    let outside_spec = spec(
        "['kong.plugins.probe.handler'] = 'kong/plugins/probe/handler.lua', \
         ['kong.plugins.probe.lib'] = 'lib/probe.lua', ['resty.probe'] = 'lib/resty.lua'",
    );
    let old_spec_name = SPEC.replace("2.0.0", "1.10.0");
    let old_spec = spec("['kong.plugins.probe.handler'] = 'old.lua'").replace("2.0.0", "1.10.0");

    let cases: &[LayoutCase<'_>] = &[
        LayoutCase {
            description: "the rockspec forgets a module that lies beside the others",
            repository: &[
                (SPEC, &src_spec),
                ("src/handler.lua", HANDLER),
                ("src/schema.lua", SCHEMA),
                ("src/access.lua", ""),
                ("src/sub/x.lua", ""),
            ],
            expected_name: "probe",
            expected_files: &["access.lua", "handler.lua", "schema.lua", "sub/x.lua"],
        },
        LayoutCase {
            description: "a rockspec in a folder of rockspecs",
            repository: &[
                ("rockspecs/kong-plugin-probe-2.0.0-1.rockspec", &src_spec),
                ("src/handler.lua", HANDLER),
                ("src/schema.lua", SCHEMA),
            ],
            expected_name: "probe",
            expected_files: &["handler.lua", "schema.lua"],
        },
        LayoutCase {
            description: "an old rockspec is still there",
            repository: &[
                (SPEC, &src_spec),
                (&old_spec_name, &old_spec),
                ("src/handler.lua", HANDLER),
                ("src/schema.lua", SCHEMA),
            ],
            expected_name: "probe",
            expected_files: &["handler.lua", "schema.lua"],
        },
        LayoutCase {
            description: "a module that is a directory",
            repository: &[
                (SPEC, &init_spec),
                ("h/init.lua", HANDLER),
                ("s.lua", SCHEMA),
            ],
            expected_name: "probe",
            expected_files: &["handler/init.lua", "schema.lua"],
        },
        LayoutCase {
            description: "a part of the plugin lies elsewhere",
            repository: &[
                (SPEC, &outside_spec),
                ("kong/plugins/probe/handler.lua", HANDLER),
                ("kong/plugins/probe/schema.lua", SCHEMA),
                ("lib/probe.lua", ""),
                ("lib/resty.lua", ""),
            ],
            expected_name: "probe",
            expected_files: &["handler.lua", "lib.lua", "schema.lua"],
        },
        LayoutCase {
            description: "a copy for its own tests lies deeper",
            repository: &[
                ("kong/plugins/probe/handler.lua", HANDLER),
                ("kong/plugins/probe/schema.lua", SCHEMA),
                ("docker/kong/plugins/probe/handler.lua", ""),
                ("docker/kong/plugins/probe/schema.lua", ""),
            ],
            expected_name: "probe",
            expected_files: &["handler.lua", "schema.lua"],
        },
        LayoutCase {
            description: "capitals and digits",
            repository: &[
                ("lua/kong/plugins/2orion2GeoJSON/handler.lua", HANDLER),
                ("lua/kong/plugins/2orion2GeoJSON/schema.lua", SCHEMA),
            ],
            expected_name: "2orion2GeoJSON",
            expected_files: &["handler.lua", "schema.lua"],
        },
    ];
    for case in cases {
        let description = case.description;
        let dir = tempfile::tempdir().unwrap();
        let files: Vec<_> = case
            .repository
            .iter()
            .map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec()))
            .collect();
        write_tree(dir.path(), &files);
        let package = load(dir.path(), &LoadOptions::default(), &Lua)
            .unwrap_or_else(|e| panic!("{description}: {e}"));
        let packed_paths: Vec<_> = package
            .files
            .iter()
            .map(|f| f.entry.path.as_str())
            .collect();
        assert_eq!(package.plugin.as_str(), case.expected_name, "{description}");
        assert_eq!(packed_paths, case.expected_files, "{description}");
    }
}

#[test]
fn one_of_several_plugins_is_chosen_by_name_or_by_rockspec() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["a", "b"] {
        let spec = spec(&format!(
            "['kong.plugins.{name}.handler'] = 'handler.lua', \
             ['kong.plugins.{name}.schema'] = 'schema.lua'"
        ));
        let spec = spec.replace("kong-plugin-probe", &format!("kong-plugin-{name}"));
        let file = format!("plugins/{name}/kong-plugin-{name}-2.0.0-1.rockspec");
        let files = [
            (file, spec),
            (format!("plugins/{name}/handler.lua"), HANDLER.into()),
            (format!("plugins/{name}/schema.lua"), SCHEMA.into()),
        ];
        write_tree(
            dir.path(),
            &files.map(|(path, text)| (path, text.into_bytes())),
        );
    }

    let error = load(dir.path(), &LoadOptions::default(), &Lua).unwrap_err();
    assert_eq!(error.code, Code::MULTIPLE_PLUGINS);
    assert_eq!(plugins_in(dir.path()), ["a", "b"]);

    let named = LoadOptions {
        name: Some("b".parse().unwrap()),
        ..Default::default()
    };
    assert_eq!(load(dir.path(), &named, &Lua).unwrap().plugin.as_str(), "b");

    let rockspec_path = dir.path().join("plugins/a/kong-plugin-a-2.0.0-1.rockspec");
    assert_eq!(
        load(&rockspec_path, &LoadOptions::default(), &Lua)
            .unwrap()
            .plugin
            .as_str(),
        "a"
    );
}

#[test]
fn dependencies_and_extra_modules_of_a_rockspec_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let spec = spec(
        "['kong.plugins.probe.handler'] = 'kong/plugins/probe/handler.lua', \
         ['resty.probe'] = 'lib/resty.lua'",
    );
    let files = [
        (SPEC, spec.as_str()),
        ("kong/plugins/probe/handler.lua", HANDLER),
        ("lib/resty.lua", ""),
    ];
    write_tree(
        dir.path(),
        &files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec())),
    );
    let options = LoadOptions::default();
    let loaded = read(dir.path(), &options, &Lua)
        .unwrap()
        .pack(&options)
        .unwrap();
    assert_eq!(loaded.dependencies, ["lua-resty-http ~> 0.11"]);
    assert_eq!(loaded.package.extras[0].entry.path, "resty/probe.lua");
    assert!(
        loaded
            .origins
            .contains(&("resty/probe.lua".into(), "lib/resty.lua".into()))
    );
    assert_eq!(loaded.package.left_out, [""; 0]);
}

#[test]
fn errors_name_the_language_of_other_plugins() {
    for (file, word) in [
        ("main.go", "Go"),
        ("package.json", "JavaScript"),
        ("plugins/check.js", "JavaScript"),
        ("plugin.py", "Python"),
        ("filter.wasm", "Wasm"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_tree(
            dir.path(),
            &[(file.into(), Vec::new()), ("README.md".into(), Vec::new())],
        );
        let result = load(dir.path(), &LoadOptions::default(), &Lua);
        assert!(
            result.as_ref().unwrap_err().message.contains(word),
            "{file}: {result:?}"
        );
        assert_refused(file, result, "NO_PLUGIN_FOUND");
    }
}
