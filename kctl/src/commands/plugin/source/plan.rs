//! Shows the rocks of a command before anything is uploaded.

use std::collections::BTreeSet;

use kctl_rocks::Requirement;
use kctl_shared::plural;
use kctl_source::{Fetched, Resolution, Rock, Servers};

use crate::output::render;

/// Lines about the dependencies that are not packed.
fn on_nodes(
    Resolution {
        on_nodes,
        provided,
        kongs,
        ..
    }: &Resolution,
) -> Vec<String> {
    let mut lines = Vec::new();
    for name in on_nodes.iter().filter(|name| name.as_str() != "lua") {
        for provider in provided.providers(name) {
            lines.push(match &provider.version {
                Some(version) => format!("  provided   {name} {version} by {}", provider.label),
                None => format!(
                    "▲ provided   {name} by {}; kctl did not check its version",
                    provider.label
                ),
            });
        }
    }

    if !lines.is_empty() {
        let guessed = kongs.iter().filter(|kong| kong.is_guessed());
        lines.extend(guessed.map(|kong| {
            format!(
                "▲ kctl does not know the rocks of Kong {}, and assumes those of the nearest version",
                kong.version
            )
        }));
    }
    lines
}

/// Lines about the dependencies `USER/NAME` for which a rock of that name stands in.
fn unknown_owners(
    Resolution {
        roots, provided, ..
    }: &Resolution,
    rocks: &[Rock],
) -> BTreeSet<String> {
    let of_rocks = rocks
        .iter()
        .flat_map(|rock| rock.requirements().unwrap_or_default());
    let all = roots
        .iter()
        .flat_map(|root| root.requirements.clone())
        .chain(of_rocks);
    let line = |wanted: Requirement| {
        format!(
            "▲ provided   {}; kctl cannot check that it is {}",
            wanted.name,
            wanted.full_name()
        )
    };
    all.filter(|wanted| provided.has_unknown_owner(wanted))
        .map(line)
        .collect()
}

pub(super) fn print(fetched: &Fetched, resolution: &Resolution) {
    let rocks = &fetched.rocks;
    if rocks.is_empty() {
        return;
    }
    let head = ["ROCK", "VERSION", "SERVER", "LICENCE", "SHA-256"]
        .map(str::to_owned)
        .to_vec();
    let row = |Rock { entry, server, .. }: &Rock| {
        let license = if entry.license.is_empty() {
            "not stated"
        } else {
            &entry.license
        };
        vec![
            entry.full_name(),
            entry.version.to_string(),
            server.label.clone(),
            license.into(),
            entry.sha256.hex(),
        ]
    };
    let table = render(
        &std::iter::once(head)
            .chain(rocks.iter().map(row))
            .collect::<Vec<_>>(),
    );

    eprintln!("✔ resolved   {}", plural::count(rocks.len(), "rock"));
    table.lines().for_each(|line| eprintln!("  {line}"));
    for (rock, source) in rocks
        .iter()
        .filter_map(|rock| Some((rock, rock.entry.source.as_ref()?)))
    {
        let identity = source.commit.as_ref().map_or_else(
            || source.sha256.to_string(),
            |commit| format!("commit {commit}"),
        );
        eprintln!(
            "  sources    {}: {}   {identity}",
            rock.entry.name, source.url
        );
    }

    for (rock, files) in &resolution.left_out {
        eprintln!(
            "▲ left out   {} of {rock}: kctl packs only the Lua files of a library",
            files.join(", ")
        );
    }
    let elsewhere = rocks
        .iter()
        .filter_map(|rock| also_elsewhere(rock, fetched.servers()));
    let notes = on_nodes(resolution)
        .into_iter()
        .chain(unknown_owners(resolution, rocks));
    notes.chain(elsewhere).for_each(|line| eprintln!("{line}"));
}

/// A line for a rock that another server has too.
fn also_elsewhere(Rock { entry, server, .. }: &Rock, servers: &Servers) -> Option<String> {
    let offers = servers
        .offers(&Requirement::any(&entry.full_name()))
        .into_iter();
    let others =
        offers.filter(|offer| offer.server != *server && !offer.file.version.is_development());
    let other = others.max_by(|a, b| a.file.version.cmp(&b.file.version))?;
    Some(format!(
        "▲ {} is also on {}, up to {}; a rock comes from the first server that has a matching version",
        entry.full_name(),
        other.server.label,
        other.file.version
    ))
}
