//! Stores the arguments of `kctl plugin try` in the file of `--save`, and restores them for
//! `--against`. Secrets are masked, so the user has to give those again.
//!
//! The file may come from another person, so it must not widen what the plugins can reach.

use std::path::{Component, Path, PathBuf};

use kctl_client::options::ProbeArgs;
use kctl_kong_config::secret::MASK;
use kctl_rehearsal::behaviour::BehaviourSecrets;
use kctl_rehearsal::behaviour::format::Arguments;
use serde_json::Value;

use crate::args::TryArgs;
use crate::input::parse_assignment;

pub fn save(args: &TryArgs, secrets: &BehaviourSecrets) -> Arguments {
    let mask_all = |texts: &[String]| Vec::from_iter(texts.iter().map(|text| secrets.mask(text)));
    let fields = list_assignments(args)
        .map(|(field, value)| format!("{}={}", secrets.mask(&field), secrets.mask(&value)));
    Arguments {
        fields: fields.collect(),
        files: args
            .files
            .iter()
            .map(|path| to_portable_name(path))
            .collect(),
        probes: mask_all(&args.probes.probe),
        probe_host: args
            .probes
            .probe_host
            .as_deref()
            .map(|host| secrets.mask(host)),
        probe_headers: mask_all(&args.probes.probe_header),
        network: args.network,
    }
}

/// Shortens an absolute path to its file name, because the directory differs on each machine.
fn to_portable_name(path: &Path) -> String {
    match path.file_name() {
        Some(name) if path.is_absolute() => name.to_string_lossy().into_owned(),
        _ => path.to_string_lossy().into_owned(),
    }
}

/// Adds the arguments that `file` has saved, unless `args` replaces them. Returns the arguments
/// that only the user can add.
#[must_use]
pub fn restore(saved: &Arguments, file: &Path, args: &mut TryArgs) -> Vec<String> {
    let mut missing = restore_fields(&saved.fields, args);
    if args.files.is_empty() {
        for name in saved.files.iter().filter(|name| stays_in_directory(name)) {
            // Look in the working directory, and then beside the saved file.
            let places = [PathBuf::from(name), file.with_file_name(name)];
            args.files
                .extend(places.into_iter().find(|path| path.exists()));
        }
        if args.files.len() < saved.files.len() {
            missing.extend(saved.files.iter().map(|name| format!("-f {}", quote(name))));
        }
    }
    missing.extend(restore_probes(saved, &mut args.probes));
    // Only the user may give the plugins access to the network.
    if saved.network && !args.network {
        missing.push("--network".into());
    }
    missing
}

/// Whether the path is relative and has no `..`. Only the user may point kctl at other files.
fn stays_in_directory(name: &str) -> bool {
    Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Only the user may give a plugin a value from a vault, because the report can show it.
fn refers_to_vault(value: &str) -> bool {
    let unescaped = serde_json::from_str::<Value>(value).unwrap_or_else(|_| value.into());
    unescaped.to_string().contains("{vault://")
}

/// Restores the `FIELD=VALUE` arguments for fields that the user has not set. Returns those that it
/// cannot restore, because they have a masked secret or refer to a vault.
fn restore_fields(saved: &[String], args: &mut TryArgs) -> Vec<String> {
    let given = Vec::from_iter(list_assignments(args).map(|(field, _)| field));
    let mut words = Vec::new();
    let mut missing = Vec::new();
    for word in saved {
        // Accept only `FIELD=VALUE`: kctl would load any other word as a path, a URL or a rock.
        let Some((field, value)) = parse_assignment(Path::new(word)) else {
            continue;
        };
        if given.iter().any(|other| is_same_field(&field, other)) {
            continue;
        }
        if word.contains(MASK) || refers_to_vault(&value) {
            missing.push(quote(word));
        } else {
            words.push(PathBuf::from(word));
        }
    }
    // clap keeps the `FIELD=VALUE` words in `dependencies`. The user's come last, and so win.
    words.append(&mut args.source.dependencies);
    args.source.dependencies = words;
    missing
}

fn is_same_field(saved: &str, given: &str) -> bool {
    let [saved, given] = [saved, given].map(|field| field.trim_start_matches("config."));
    match saved.split_once(MASK) {
        // The saved field's name has a masked map key, so compare only the part before it.
        Some((before_mask, _)) => given.starts_with(before_mask),
        None => saved == given,
    }
}

/// Restores the `--probe` requests, unless the user gave some. If a secret is masked in any of
/// their options, restores none and returns them all.
fn restore_probes(saved: &Arguments, args: &mut ProbeArgs) -> Vec<String> {
    if !args.probe.is_empty() {
        return Vec::new();
    }
    let mut words = Vec::new();
    for (option, values) in [
        ("--probe", saved.probes.as_slice()),
        ("--probe-host", saved.probe_host.as_slice()),
        ("--probe-header", saved.probe_headers.as_slice()),
    ] {
        words.extend(
            values
                .iter()
                .map(|value| format!("{option} {}", quote(value))),
        );
    }
    if words.iter().any(|word| word.contains(MASK)) {
        return words;
    }
    args.probe.clone_from(&saved.probes);
    args.probe_host.clone_from(&saved.probe_host);
    args.probe_header.clone_from(&saved.probe_headers);
    Vec::new()
}

fn list_assignments(args: &TryArgs) -> impl Iterator<Item = (String, String)> {
    args.source
        .dependencies
        .iter()
        .filter_map(|word| parse_assignment(word))
}

fn quote(word: &str) -> String {
    shlex::try_quote(word).unwrap_or_default().into_owned()
}
