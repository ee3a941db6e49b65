//! Reads the input as a plugin's code, as its migrations, as its rockspec and as a manifest.

use std::hint::black_box;

use kctl_lint::instance::{self, InstanceEdits};
use kctl_package::lua::{Scan, stream_tokens, visit_strings};
use kctl_package::{LoadOptions, Package, import, rock};
use kctl_protocol::name::PluginName;

const EMPTY_MODULE: &[u8] = b"return {}";

pub fn run(input: &[u8]) {
    check_spans(input);
    black_box(Scan::of(input));
    black_box(visit_strings(input, |_, _| {}).ok());
    read_as_rockspec(input);
    read_as_migrations(input);
    make_instance(input);
}

fn check_spans(input: &[u8]) {
    let mut end = 0;
    for (_, span) in stream_tokens(input) {
        assert!(span.bytes.start >= end, "tokens overlap");
        assert!(!input[span.bytes.clone()].is_empty());
        end = span.bytes.end;
    }
}

fn read_as_rockspec(input: &[u8]) {
    let files = [
        ("guard-1.0-1.rockspec".to_owned(), input),
        ("src/handler.lua".to_owned(), EMPTY_MODULE),
        ("src/schema.lua".to_owned(), EMPTY_MODULE),
    ];
    let archive = rock::tar(files, Vec::new()).unwrap();
    black_box(import(&archive, "guard.tar", &LoadOptions::default()).ok());
}

fn read_as_migrations(input: &[u8]) {
    let files = [
        ("handler.lua", EMPTY_MODULE),
        ("migrations/init.lua", input),
        ("migrations/first.lua", input),
    ];
    if let Some(package) = pack(&files) {
        black_box(package.migrations());
    }
}

fn make_instance(input: &[u8]) {
    let files = [
        ("handler.lua", input),
        ("names.lua", b"return { NAME = 'guard' }".as_slice()),
    ];
    let Some(package) = pack(&files) else { return };
    if let Ok(changed) = instance::with_priority(&package, 7) {
        assert_eq!(InstanceEdits::of(&changed).priority, Some(7));
    }
    let name = PluginName::parse("second").unwrap();
    black_box(instance::rename_modules(package.into(), &name).ok());
}

fn pack(files: &[(&str, &[u8])]) -> Option<Package> {
    let files = files
        .iter()
        .map(|&(path, bytes)| (path.into(), bytes.into()));
    Package::new(PluginName::parse("guard").unwrap(), files.collect()).ok()
}
