//! Prints how a command's dependencies were resolved, before anything is uploaded: a table of the
//! downloaded rocks, then notes.

use std::collections::BTreeSet;

use kctl_client::output::{build_table, render_table};
use kctl_client::plain_note;
use kctl_protocol::plural;
use kctl_rocks::Requirement;
use kctl_source::{FetchedSources, Resolution, Rock, Servers};

/// Lines about the dependencies that are not packed, because the nodes already provide them.
fn describe_provided_rocks(resolution: &Resolution) -> Vec<String> {
    let Resolution {
        on_nodes,
        provided,
        kongs,
        ..
    } = resolution;
    let mut lines = Vec::new();
    // `lua` is the interpreter, which every Kong has.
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

    // A guess about Kong's rocks is worth a warning only if a dependency relies on the nodes.
    let has_provided_rocks = !lines.is_empty();
    if has_provided_rocks {
        let guessed = kongs.iter().filter(|kong| kong.is_guessed());
        lines.extend(guessed.map(|kong| {
            format!(
                "▲ kctl does not know the rocks of Kong {}, \
                 and assumes those of the nearest version",
                kong.version
            )
        }));
    }
    lines
}

/// Warns of each dependency `USER/NAME` for which the nodes provide a rock `NAME`, which may be
/// another user's. `roots` has the requirements of the command's own sources.
fn describe_unknown_owners(resolution: &Resolution, rocks: &[Rock]) -> BTreeSet<String> {
    let Resolution {
        roots, provided, ..
    } = resolution;
    let indirect_requirements = rocks
        .iter()
        .flat_map(|rock| rock.requirements().unwrap_or_default());
    let requirements = roots
        .iter()
        .flat_map(|root| root.requirements.clone())
        .chain(indirect_requirements);
    let line = |requirement: Requirement| {
        format!(
            "▲ provided   {}; kctl cannot check that it is {}",
            requirement.name,
            requirement.full_name()
        )
    };
    requirements
        .filter(|requirement| provided.has_unknown_owner(requirement))
        .map(line)
        .collect()
}

pub(super) fn print(fetched: &FetchedSources, resolution: &Resolution) {
    let rocks = &fetched.rocks;
    if rocks.is_empty() {
        return;
    }

    print_table(rocks);
    print_sources(rocks);
    print_notes(fetched, resolution);
}

fn print_table(rocks: &[Rock]) {
    let titles = ["ROCK", "VERSION", "SERVER", "LICENCE", "SHA-256"];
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
    let table = render_table(&build_table(&titles, rocks.iter().map(row)));

    plain_note!("✔ resolved   {}", plural::count(rocks.len(), "rock"));
    table.lines().for_each(|line| plain_note!("  {line}"));
}

/// Prints where the sources came from, for rocks of which the server has only a rockspec.
fn print_sources(rocks: &[Rock]) {
    for rock in rocks {
        let Some(source) = &rock.entry.source else {
            continue;
        };
        let identity = match &source.commit {
            Some(commit) => format!("commit {commit}"),
            None => source.sha256.to_string(),
        };
        plain_note!(
            "  sources    {}: {}   {identity}",
            rock.entry.name,
            source.url
        );
    }
}

fn print_notes(fetched: &FetchedSources, resolution: &Resolution) {
    for (rock, files) in &resolution.left_out {
        plain_note!(
            "▲ left out   {} of {rock}: kctl packs only the Lua files of a library",
            files.join(", ")
        );
    }
    for line in describe_provided_rocks(resolution) {
        plain_note!("{line}");
    }
    for line in describe_unknown_owners(resolution, &fetched.rocks) {
        plain_note!("{line}");
    }
    for rock in &fetched.rocks {
        if let Some(line) = describe_other_server(rock, fetched.servers()) {
            plain_note!("{line}");
        }
    }
}

/// A line for a rock that another server has too.
fn describe_other_server(Rock { entry, server, .. }: &Rock, servers: &Servers) -> Option<String> {
    let offers = servers
        .offers(&Requirement::any(&entry.full_name()))
        .into_iter();
    let others =
        offers.filter(|offer| offer.server != *server && !offer.file.version.is_development());
    let other = others.max_by(|a, b| a.file.version.cmp(&b.file.version))?;
    Some(format!(
        "▲ {} is also on {}, up to {}; \
         a rock comes from the first server that has a matching version",
        entry.full_name(),
        other.server.label,
        other.file.version
    ))
}
