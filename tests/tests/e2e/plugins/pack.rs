//! `kctl plugin new` and `kctl plugin pack`: their files work with and without kctl.

use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::{exit_code, plugins, skip};

fn kctl(dir: &Path, args: &[&str]) -> KctlOutput {
    Command::new(kctl_binary())
        .args(args)
        .current_dir(dir)
        .env("HOME", dir)
        .output()
        .unwrap()
        .into()
}

/// Packs a plugin and returns the path of the packed file.
fn pack(dir: &Path, args: &[&str]) -> PathBuf {
    let output = kctl(dir, &[&["plugin", "pack"], args, &["-o", "name"]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    dir.join(output.stdout.trim())
}

/// Packs a plugin and returns kctl's report.
fn pack_json(dir: &Path, args: &[&str]) -> serde_json::Value {
    let report = kctl(dir, &[&["plugin", "pack"], args, &["-o", "json"]].concat()).ok();
    serde_json::from_str(&report).unwrap()
}

/// A plugin with more than the two required files, one of them not Lua.
fn write_sources(dir: &Path) -> PathBuf {
    let root = plugins::working(dir, "packed_Up", "1.2.3");
    let lua = root.join("kong/plugins/packed_Up");
    std::fs::create_dir_all(lua.join("lib")).unwrap();
    std::fs::write(lua.join("lib/init.lua"), "return { \"lib\" }\n").unwrap();
    std::fs::write(lua.join("lib/more.lua"), "return \"more\"\n").unwrap();
    std::fs::write(lua.join("names.txt"), "a\nb\n").unwrap();
    root
}

/// Relative paths of all files below a directory.
fn list_files(root: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    let mut todo = vec![root.to_owned()];
    while let Some(dir) = todo.pop() {
        for entry in std::fs::read_dir(&dir).unwrap().flatten() {
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                todo.push(path);
            } else {
                let relative = path.strip_prefix(root).unwrap();
                paths.push(relative.to_str().unwrap().to_owned());
            }
        }
    }
    paths.sort();
    paths
}

#[test]
fn the_same_sources_give_the_same_bytes_and_the_same_release() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_sources(temp.path());
    let release = load(&root, &LoadOptions::default(), &NoEvaluator).unwrap();
    for format in ["rock", "tar-gz"] {
        let first = pack(temp.path(), &[root.to_str().unwrap(), "--format", format]);
        let name = first.file_name().unwrap().to_str().unwrap().to_owned();
        assert!(name.starts_with("kong-plugin-packed_up-1.2.3-1."), "{name}");

        let again = pack(
            temp.path(),
            &[
                root.to_str().unwrap(),
                "--format",
                format,
                "--file",
                "again",
            ],
        );
        assert_eq!(
            std::fs::read(&first).unwrap(),
            std::fs::read(again).unwrap(),
            "{format}"
        );
        let packed = load(&first, &LoadOptions::default(), &NoEvaluator).unwrap();
        assert_eq!(packed.digest(), release.digest(), "{format}");
        assert_eq!(packed.version, release.version, "{format}");
    }
}

#[test]
fn a_missing_source_or_destination_directory_fails_the_packing() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_sources(temp.path());

    let output = kctl(temp.path(), &["plugin", "pack", "./absent"]);
    assert_eq!(output.code, exit_code::ERROR);
    assert!(output.stderr.contains("SOURCE_UNREADABLE"), "{output:?}");
    let output = kctl(
        temp.path(),
        &[
            "plugin",
            "pack",
            root.to_str().unwrap(),
            "--file",
            "no/such/dir/x",
        ],
    );
    assert_eq!(output.code, exit_code::ERROR);
    assert!(output.stderr.contains("PACK_FAILED"), "{output:?}");
}

#[test]
fn luarocks_and_tar_accept_packed_plugins() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_sources(temp.path());
    let expected_files = list_files(&root.join("kong"));
    let archive = pack(temp.path(), &[root.to_str().unwrap(), "--format", "tar-gz"]);
    let tar_status = Command::new("tar")
        .arg("-xzf")
        .arg(&archive)
        .current_dir(temp.path())
        .status()
        .unwrap();
    assert!(tar_status.success());
    assert_eq!(
        list_files(&temp.path().join("kong-plugin-packed_up-1.2.3-1/kong")),
        expected_files
    );

    if Command::new("luarocks").arg("--version").output().is_err() {
        return skip("luarocks is not installed");
    }
    let luarocks = |dir: &Path, args: &[&str]| {
        let mut command = Command::new("luarocks");
        command
            .args(["--lua-version", "5.1"])
            .args(args)
            .args(["--deps-mode", "none"]);
        let output = command
            .current_dir(dir)
            .env("HOME", temp.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    let rock = pack(temp.path(), &[root.to_str().unwrap()]);
    luarocks(
        temp.path(),
        &["install", "--tree", "by-rock", rock.to_str().unwrap()],
    );
    assert_eq!(
        list_files(&temp.path().join("by-rock/share/lua/5.1/kong")),
        expected_files
    );

    luarocks(
        &temp.path().join("kong-plugin-packed_up-1.2.3-1"),
        &["make", "--tree", "../by-make"],
    );
    assert_eq!(
        list_files(&temp.path().join("by-make/share/lua/5.1/kong")),
        expected_files
    );

    // LuaRocks accepts no `-`, `+` or `_` in a version.
    let prerelease_rock = pack(
        temp.path(),
        &[root.to_str().unwrap(), "--as-version", "2.0.0-rc1+b_7"],
    );
    assert!(
        prerelease_rock.ends_with("kong-plugin-packed_up-2.0.0.rc1.b.7-1.all.rock"),
        "{prerelease_rock:?}"
    );

    luarocks(
        temp.path(),
        &[
            "install",
            "--tree",
            "odd",
            prerelease_rock.to_str().unwrap(),
        ],
    );
}

/// A rock of two modules, made by LuaRocks itself.
fn build_dependency_rock(dir: &Path) -> PathBuf {
    let sources = dir.join("dep");
    std::fs::create_dir_all(sources.join("lib/resty/foo")).unwrap();
    std::fs::write(
        sources.join("lib/resty/foo/init.lua"),
        "return { name = \"foo\" }",
    )
    .unwrap();
    std::fs::write(
        sources.join("lib/resty/bar.lua"),
        "return { name = \"bar\" }",
    )
    .unwrap();
    let spec = "package = \"lua-resty-foo\"\n\
        version = \"1.0-1\"\n\
        source = { url = \"file://x\" }\n\
        build = { type = \"builtin\", modules = { [\"resty.foo\"] = \"lib/resty/foo/init.lua\", \
        [\"resty.bar\"] = \"lib/resty/bar.lua\" } }\n";
    std::fs::write(sources.join("lua-resty-foo-1.0-1.rockspec"), spec).unwrap();

    for args in [
        &["make", "--deps-mode=none"][..],
        &["pack", "lua-resty-foo"],
    ] {
        let mut command = Command::new("luarocks");
        command
            .args(["--lua-version=5.1", "--tree"])
            .arg(dir.join("dep-tree"))
            .args(args);
        let output = command
            .current_dir(&sources)
            .env("HOME", dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
    sources.join("lua-resty-foo-1.0-1.all.rock")
}

#[test]
fn dependencies_are_packed_with_the_plugin() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_sources(temp.path());
    let rock = build_dependency_rock(temp.path());
    let source = root.to_str().unwrap();
    let rock = rock.to_str().unwrap();
    let modules = ["resty/bar.lua", "resty/foo/init.lua"];
    let json = |args: &[&str]| pack_json(temp.path(), args);

    let by_rock = json(&[source, rock, "--file", "one.rock"]);
    assert_eq!(by_rock["modules"], serde_json::json!(modules));
    // The dependency's sources and packed plugins give the same release.
    let by_sources = json(&[
        source,
        temp.path().join("dep").to_str().unwrap(),
        "--file",
        "two.tar.gz",
        "--format",
        "tar-gz",
    ]);
    assert_eq!(by_sources["digest"], by_rock["digest"]);

    for packed in ["one.rock", "two.tar.gz"] {
        assert_eq!(
            json(&[packed, "--file", "three.rock"])["digest"],
            by_rock["digest"],
            "{packed}"
        );
    }

    let luarocks_install = |file: &str| {
        Command::new("luarocks")
            .args(["--lua-version=5.1", "--tree", "tree"])
            .args(["install", "--deps-mode=none", file])
            .current_dir(temp.path())
            .env("HOME", temp.path())
            .output()
            .unwrap()
    };

    // LuaRocks only installs a rock with its original file name.
    let output = luarocks_install("one.rock");
    assert!(!output.status.success(), "{output:?}");
    let output = luarocks_install(json(&[source, rock])["file"].as_str().unwrap());
    assert!(output.status.success(), "{output:?}");
    let lua = temp.path().join("tree/share/lua/5.1");
    assert!(modules.iter().all(|m| lua.join(m).exists()));
    assert!(lua.join("kong/plugins/packed_Up/handler.lua").exists());

    assert_unusable_dependencies_are_rejected(&temp, source, rock);
}

/// Packs the plugin `source` with each kind of unusable dependency, and checks that no file is left
/// behind. `rock` is a valid dependency that has the module `resty.bar`.
fn assert_unusable_dependencies_are_rejected(temp: &tempfile::TempDir, source: &str, rock: &str) {
    let assert_rejected = |args: &[&str], code: &str| {
        let output = kctl(
            temp.path(),
            &[&["plugin", "pack", "--file", "no.rock"], args].concat(),
        );
        let expected_exit_code = if code == "MODULE_CONFLICT" {
            exit_code::CONFLICT
        } else {
            exit_code::ERROR
        };
        assert_eq!(output.code, expected_exit_code, "{args:?}: {output:?}");
        assert!(output.stderr.contains(code), "{code}: {output:?}");
        assert!(!temp.path().join("no.rock").exists());
    };
    assert_rejected(&[source, source], "NOT_A_DEPENDENCY");

    std::fs::create_dir(temp.path().join("empty")).unwrap();
    assert_rejected(&[source, "empty"], "NO_MODULES_FOUND");
    assert_rejected(&[source, "absent.rock"], "SOURCE_UNREADABLE");

    // Writes a library whose rockspec has these modules and this build type.
    let write_library = |dir: &str, modules: &str, build: &str| {
        let dir = temp.path().join(dir);
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("x.lua"), "return 2").unwrap();
        let spec = format!(
            "package = \"x\"\n\
             version = \"1-1\"\n\
             source = {{ url = \"git://x\" }}\n\
             build = {{ type = \"{build}\", modules = {{ {modules} }} }}\n"
        );
        std::fs::write(dir.join("x-1-1.rockspec"), spec).unwrap();
    };

    // A module of Kong's own may be replaced only with `--allow-shadow`.
    write_library("shadow", "[\"resty.core\"] = \"x.lua\"", "builtin");
    assert_rejected(&[source, "shadow"], "MODULE_SHADOWS");
    let args = [source, "shadow", "--allow-shadow", "--file", "yes.rock"];
    assert_eq!(
        pack_json(temp.path(), &args)["modules"],
        serde_json::json!(["resty/core.lua"])
    );

    write_library("other", "[\"resty.bar\"] = \"x.lua\"", "builtin");
    assert_rejected(&[source, rock, "other"], "MODULE_CONFLICT");
    write_library("native", "[\"resty.c\"] = \"x.c\"", "builtin");
    assert_rejected(&[source, "native"], "NATIVE_NOT_ALLOWED");
    write_library("make", "[\"resty.m\"] = \"x.lua\"", "make");
    assert_rejected(&[source, "make"], "ROCKSPEC_BUILD_TYPE");

    write_library("missing", "[\"resty.gone\"] = \"gone.lua\"", "builtin");
    assert_rejected(&[source, "missing"], "ROCKSPEC_MODULE_MISSING");
    write_library(
        "bundled",
        "[\"kong.plugins.key-auth.more\"] = \"x.lua\"",
        "builtin",
    );
    assert_rejected(&[source, "bundled"], "PLUGIN_BUNDLED");
}

#[test]
fn a_generated_plugin_can_be_installed() {
    let cluster = Cluster::start(1, 1);
    kctl(cluster.temp(), &["plugin", "new", "fresh-start"]).ok();
    cluster.install(&cluster.temp().join("fresh-start")).ok();
    assert_eq!(
        cluster.loaded_versions("fresh-start"),
        [Some("0.1.0".to_owned())]
    );
    let output = kctl(cluster.temp(), &["plugin", "new", "fresh-start"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("DIRECTORY_NOT_EMPTY"), "{output:?}");
    let output = kctl(cluster.temp(), &["plugin", "new", "key-auth"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("PLUGIN_BUNDLED"), "{output:?}");
}

/// A repository with a rockspec of the build type `kind`. The plugin's handler only exists after
/// the build.
fn write_buildable_repository(dir: &Path, kind: &str) -> PathBuf {
    let root = dir.join(kind);
    std::fs::create_dir_all(root.join("src")).unwrap();
    std::fs::write(
        root.join("src/handler.in"),
        "return { PRIORITY = 7, VERSION = \"@V@\" }\n",
    )
    .unwrap();
    std::fs::write(
        root.join("src/schema.lua"),
        plugins::SCHEMA.replace("NAME", "built"),
    )
    .unwrap();
    let build = "sed s/@V@/2.1.0/ src/handler.in > src/handler.lua";
    let install = "mkdir -p $(LUADIR)/kong/plugins/built $(LUADIR)/resty && \
        cp src/*.lua $(LUADIR)/kong/plugins/built/ && \
        echo 'return 1' > $(LUADIR)/resty/built.lua";
    let build_fields = match kind {
        "make" => {
            let text = format!("all:\n\t{build}\ninstall:\n\t{install}\n");
            std::fs::write(root.join("Makefile"), text).unwrap();
            "build_variables = {}, install_variables = { LUADIR = \"$(LUADIR)\" }".to_owned()
        }
        _ => format!("build_command = \"{build}\", install_command = \"{install}\""),
    };
    let spec = format!(
        "package = \"kong-plugin-built\"\n\
         version = \"2.1.0-1\"\n\
         source = {{ url = \"file://x.tar.gz\" }}\n\
         build = {{ type = \"{kind}\", {build_fields} }}\n"
    );
    std::fs::write(root.join("kong-plugin-built-2.1.0-1.rockspec"), spec).unwrap();
    root
}

#[test]
fn a_rockspec_with_build_commands_needs_allow_build() {
    let temp = tempfile::tempdir().unwrap();
    let mut digests = Vec::new();
    for kind in ["make", "command"] {
        let root = write_buildable_repository(temp.path(), kind);
        let before = list_files(&root);
        let source = root.to_str().unwrap();
        let out = format!("{kind}.rock");
        let output = kctl(temp.path(), &["plugin", "pack", source]);
        assert_eq!(output.code, exit_code::ERROR, "{output:?}");
        assert!(output.stderr.contains("ROCKSPEC_BUILD_TYPE"), "{output:?}");
        assert!(output.stderr.contains("--allow-build"), "{output:?}");

        let output = kctl(
            temp.path(),
            &[
                "plugin",
                "pack",
                source,
                "--allow-build",
                "--file",
                &out,
                "-o",
                "json",
            ],
        );
        assert_eq!(output.code, 0, "{kind}: {output:?}");

        let packed: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(packed["plugin"], "built", "{packed}");
        assert_eq!(packed["version"], "2.1.0", "{packed}");
        assert_eq!(
            packed["files"],
            serde_json::json!(["handler.lua", "schema.lua"]),
            "{packed}"
        );
        assert_eq!(
            packed["modules"],
            serde_json::json!(["resty/built.lua"]),
            "{packed}"
        );
        assert_eq!(
            list_files(&root),
            before,
            "the build must leave nothing in the sources"
        );

        digests.push(packed["digest"].clone());
        let spec = root.join("kong-plugin-built-2.1.0-1.rockspec");
        kctl(
            temp.path(),
            &["plugin", "lint", spec.to_str().unwrap(), "--allow-build"],
        )
        .ok();
    }
    assert_eq!(
        digests[0], digests[1],
        "the digest must depend only on the built files"
    );
}

#[test]
fn a_rockspec_in_a_rockspecs_folder_builds_the_repository_around_it() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_buildable_repository(temp.path(), "make");
    let name = "kong-plugin-built-2.1.0-1.rockspec";
    let folder = root.join("rockspecs");
    std::fs::create_dir(&folder).unwrap();
    std::fs::rename(root.join(name), folder.join(name)).unwrap();
    kctl(
        temp.path(),
        &[
            "plugin",
            "lint",
            folder.join(name).to_str().unwrap(),
            "--allow-build",
        ],
    )
    .ok();
}

#[test]
fn a_build_fails_on_a_failing_command_a_hook_or_a_missing_luarocks() {
    let temp = tempfile::tempdir().unwrap();
    let root = write_buildable_repository(temp.path(), "command");
    let spec = root.join("kong-plugin-built-2.1.0-1.rockspec");
    let good = std::fs::read_to_string(&spec).unwrap();
    let source = root.to_str().unwrap();

    // The build command fails.
    let spec_text = good.replace("sed s/", "exit 3; sed s/");
    std::fs::write(&spec, spec_text).unwrap();
    let output = kctl(temp.path(), &["plugin", "pack", source, "--allow-build"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("BUILD_FAILED"), "{output:?}");

    // The rockspec has a hook.
    std::fs::write(
        &spec,
        format!("{good}hooks = {{ post_install = \"true\" }}\n"),
    )
    .unwrap();
    let output = kctl(temp.path(), &["plugin", "pack", source, "--allow-build"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("blocked by"), "{output:?}");

    // LuaRocks is not on the path.
    std::fs::write(&spec, good).unwrap();
    let mut command = Command::new(kctl_binary());
    command
        .args(["plugin", "pack", source, "--allow-build"])
        .current_dir(temp.path())
        .env("PATH", "/nonexistent");
    let output = KctlOutput::from(command.output().unwrap());
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("LUAROCKS_NOT_FOUND"), "{output:?}");
}

#[test]
fn nginx_settings_are_declared_in_a_file_or_on_the_command_line() {
    let temp = tempfile::tempdir().unwrap();
    let toml = "[nginx]\nnginx_http_lua_shared_dict = \"my_cache 10m\"\n";
    let root = plugins::with_shared_dict(temp.path(), "needy", "1.0.0", "my_cache", Some(toml));
    let pack = |args: &[&str]| pack_json(temp.path(), args);

    // A declaration in kctl.toml survives packing, also a second time.
    let setting = "nginx_http_lua_shared_dict = my_cache 10m";
    for format in ["rock", "tar-gz"] {
        let first_report = pack(&[
            root.to_str().unwrap(),
            "--format",
            format,
            "--file",
            "packed",
        ]);
        assert_eq!(first_report["nginx"], serde_json::json!([setting]));
        let again = pack(&["packed", "--file", "again"]);
        assert_eq!(again["digest"], first_report["digest"], "{format}");
        assert_eq!(again["nginx"], first_report["nginx"], "{format}");
    }

    let lint = |args: &[&str]| {
        kctl(
            temp.path(),
            &[&["plugin", "lint", root.to_str().unwrap()], args].concat(),
        )
    };
    assert!(!lint(&[]).stdout.contains("SHARED_DICT_UNDECLARED"));

    // Without the file the linter warns, unless `--nginx` declares the setting.
    std::fs::remove_file(root.join("kong/plugins/needy/kctl.toml")).unwrap();
    let output = lint(&[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("SHARED_DICT_UNDECLARED"),
        "{output:?}"
    );
    assert!(
        !lint(&["--nginx", "nginx_http_lua_shared_dict=my_cache 10m"])
            .stdout
            .contains("SHARED_DICT_UNDECLARED")
    );

    let report = pack(&[
        root.to_str().unwrap(),
        "--nginx",
        "nginx_http_lua_shared_dict=my_cache 10m",
    ]);
    assert_eq!(report["nginx"], serde_json::json!([setting]));

    // Neither way accepts another directive or a setting of Kong itself.
    let output = lint(&["--nginx", "nginx_http_lua_shared_dict=a 1m; user root"]);
    assert_eq!(output.code, exit_code::USAGE, "{output:?}");
    assert!(output.stderr.contains("NGINX_INVALID"), "{output:?}");
    std::fs::write(
        root.join("kong/plugins/needy/kctl.toml"),
        "[nginx]\nplugins = \"x\"\n",
    )
    .unwrap();
    let output = lint(&[]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stdout.contains("DECLARATION_INVALID"), "{output:?}");
}
