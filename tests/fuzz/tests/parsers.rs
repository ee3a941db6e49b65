//! Runs the fuzz targets on their seeds, and on large repetitive inputs, which a fuzzer rarely makes.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use kctl_conf_editor::dialect::Grammar;
use kctl_fuzz::{TARGETS, Target, archive, behaviour, conf, deck, log, lua};
use procfs::process::Process;

/// Processor time. Each input needs a small part of this, and quadratic work a multiple.
const MAX_SECONDS: u64 = 5;
const MAX_MIB: u64 = 150;

const BEHAVIOUR: &str = include_str!("../seeds/behaviour/denied");
const DECK_HEADER: &str = "_format_version: '3.0'\n";

/// `cargo test` runs all tests in one process, which has one peak of memory.
static PROCESS: Mutex<()> = Mutex::new(());

#[track_caller]
fn assert_modest(target: Target, input: impl AsRef<[u8]>) {
    let _alone = PROCESS.lock().unwrap_or_else(PoisonError::into_inner);
    let process = Process::myself().unwrap();
    let read_ticks = || process.stat().unwrap().utime;
    let read_peak_kib = || process.status().unwrap().vmhwm.unwrap();
    let ticks_before = read_ticks();
    let kib_before = read_peak_kib();

    target(input.as_ref());

    let seconds = (read_ticks() - ticks_before) / procfs::ticks_per_second();
    assert!(seconds < MAX_SECONDS, "it took {seconds} s");
    let mib = read_peak_kib().saturating_sub(kib_before) / 1024;
    assert!(mib < MAX_MIB, "it took {mib} MiB");
}

/// Repeats `text`, each time with another number in place of `@`.
fn enumerate(text: &str, count: usize) -> String {
    (0..count)
        .map(|number| text.replace('@', &number.to_string()))
        .collect()
}

#[test]
fn every_fuzz_target_passes_its_seeds() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (name, target) in TARGETS {
        assert!(root.join("dictionaries").join(name).is_file());
        for seed in fs::read_dir(root.join("seeds").join(name)).unwrap() {
            let path = seed.unwrap().path();
            println!("{}", path.display());
            assert_modest(target, fs::read(path).unwrap());
        }
    }
}

#[test]
fn deeply_nested_lua_fits_on_the_stack() {
    for opening in ["(", "{", "f{", "a[", "function() ", "if a then ", "not "] {
        assert_modest(lua::run, format!("a = {}", opening.repeat(3_000)));
    }
}

#[test]
fn a_long_lua_constant_may_be_required_often() {
    let constant = "a".repeat(200_000);
    let calls = "require(a)".repeat(5_000);
    assert_modest(
        lua::run,
        format!("a = '{constant}' a = a..a..a..a..a..a..a..a {calls}"),
    );
}

#[test]
fn huge_migrations_and_vaults_are_read_in_little_memory() {
    let signs = ";".repeat(4_000_000);
    let plugin = "=== kong/plugins/guard/handler.lua\n\n=== kong/plugins/guard/migrations.lua\n";
    assert_modest(archive::run, format!("{plugin}{signs}"));
    assert_modest(
        archive::run,
        format!("{plugin}{}", enumerate("'@',", 100_000)),
    );
    assert_modest(
        archive::run,
        format!("=== schema.lua\n\n=== init.lua\n{signs}"),
    );
}

#[test]
fn a_rockspec_may_list_one_file_very_often() {
    let listing = include_str!("../seeds/archive/rockspec");
    let large_file = format!("=== a.lua\n--{}", "a".repeat(200_000));
    for module in ["kong.plugins.guard.a@", "a@", "kong.plugins.a@.handler"] {
        let modules = enumerate(&format!("['{module}'] = 'a.lua',"), 2_000);
        let listing = listing.replace("modules = {", &format!("modules = {{{modules}"));
        assert_modest(archive::run, listing + &large_file);
    }
}

#[test]
fn a_huge_declaration_is_not_parsed() {
    let plugin = "=== guard/handler.lua\n\n=== guard/kctl.toml\n";
    assert_modest(
        archive::run,
        format!("{plugin}a = [{}]", "1,".repeat(2_000_000)),
    );
}

#[test]
fn a_kong_conf_may_have_very_many_names_and_lines() {
    let run: Target = |input| conf::run_with(input, Grammar::default());
    assert_modest(run, enumerate("k@=\n", 20_000));
    assert_modest(run, format!("plugins = {}", enumerate("a@ ", 50_000)));
    assert_modest(run, format!("plugins = {}a", "guard,\\\n".repeat(50_000)));
    assert_modest(
        run,
        format!(
            "lua_package_cpath = a\nlua_package_cpath = {}",
            enumerate("@;", 80_000)
        ),
    );
    assert_modest(run, enumerate("nginx_http_a@ = 1 # added by kctl\n", 4_000));
    assert_modest(run, enumerate("nginx_main_env = A@\n", 15_000));
}

#[test]
fn deeply_nested_yaml_is_rejected_early() {
    let brackets = "[".repeat(200_000);
    assert_modest(conf::run, format!("a: {brackets}"));
    assert_modest(deck::run, format!("a: {brackets}"));
    assert_modest(behaviour::run, format!("kctl_behaviour: 1\na: {brackets}"));
    assert_modest(behaviour::run, format!("{BEHAVIOUR}---\n{brackets}"));
}

#[test]
fn maps_as_keys_do_not_double_with_each_level() {
    assert_modest(deck::run, format!("{}a{}", "{".repeat(28), "}".repeat(28)));
}

#[test]
fn a_deck_file_may_have_very_many_mistakes() {
    assert_modest(deck::run, "${{ a }}".repeat(200_000));
    let duplicates = "plugins: [], ".repeat(30_000);
    assert_modest(
        deck::run,
        format!("{DECK_HEADER}routes: [{{{duplicates}}}]"),
    );
}

#[test]
fn indentation_in_templates_is_limited() {
    let lines = r"\n".repeat(16_000);
    let pipeline = "| indent 1000".repeat(20);
    assert_modest(deck::run, format!("a: ${{{{ \"{lines}\" {pipeline} }}}}"));
}

#[test]
fn copies_of_deck_defaults_are_limited() {
    let value = "a".repeat(100_000);
    let routes = "{},".repeat(5_000);
    let info = format!("_info: {{defaults: {{route: {{a: {value}}}}}}}");
    assert_modest(
        deck::run,
        format!("{DECK_HEADER}{info}\nroutes: [{routes}]"),
    );
}

#[test]
fn copies_in_saved_behaviour_are_limited() {
    let with_headers = |headers: String| BEHAVIOUR.replace("'accept: text'", &headers);
    let long = "a".repeat(200_000);
    assert_modest(
        behaviour::run,
        with_headers(format!("&a {long}{}", ", *a".repeat(2_000))),
    );
    assert_modest(
        behaviour::run,
        with_headers(r#""\x24{16000000 times 0}", "#.repeat(40)),
    );

    let requests = "  - {name: a, method: GET, path: /, results: []}\n".repeat(3_000);
    let group = format!("consumer: {long}\n  requests:\n{requests}");
    assert_modest(behaviour::run, BEHAVIOUR.replace("requests:\n", &group));
}

#[test]
fn blocks_of_nginx_may_be_deep_and_have_long_names() {
    assert_modest(log::run, "a{".repeat(4_000) + "\n===\n");
    let name = "a".repeat(100_000);
    assert_modest(log::run, format!("{name} {{ {}\n===\n", "b;".repeat(4_000)));
}

#[test]
fn a_server_may_have_very_many_access_logs() {
    let logs = enumerate("access_log @.log;", 3_000);
    assert_modest(
        log::run,
        format!("http {{ server {{ server_name kong; {logs} }} }}\n===\n"),
    );
}
