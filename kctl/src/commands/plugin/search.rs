//! `kctl plugin search`: lists the rocks whose name contains a word, each with its newest version.

use kctl_client::output::{Printer, Table, build_table};
use kctl_client::{CommandOutcome, plain_note};
use kctl_install::source::Terminal;
use kctl_rocks::{Requirement, ServerManifest};
use kctl_source::{Offer, Servers};
use serde::Serialize;

use crate::cli::SearchArgs;

/// One version of a rock on one server.
#[derive(Serialize)]
pub struct ListedRock {
    pub rock: String,
    pub version: String,
    /// `all`, `src`, `rockspec` or a platform.
    files: Vec<String>,
    server: String,
}

pub(crate) async fn run(printer: &Printer, args: &SearchArgs) -> CommandOutcome {
    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let pattern = Requirement::any(&args.word);
    let mut rocks = servers.search(&pattern).await?;
    // Rocks with "kong" in their name come first.
    rocks.sort_by_key(|rock| !rock.name.contains("kong"));
    let matches: Vec<ListedRock> = rocks
        .iter()
        .filter_map(|rock| group_by_version(servers.offers(rock)).into_iter().next())
        .collect();

    if matches.is_empty() && printer.is_table() {
        let word = pattern.full_name();
        let suggestions =
            ServerManifest::suggest_names(servers.names(&pattern).into_iter(), &pattern.name);
        let suggestions = if suggestions.is_empty() {
            String::new()
        } else {
            format!("; did you mean {}?", suggestions.join(" or "))
        };
        plain_note!("no rock has {word:?} in its name{suggestions}");
        return Ok(());
    }
    printer.print_list(&matches, |rock| rock.rock.clone(), |_| rock_table(&matches))
}

/// Merges the offers, which are single files, into one entry for each version and server.
pub fn group_by_version(offers: Vec<Offer>) -> Vec<ListedRock> {
    let versions = offers.chunk_by(|a, b| a.server == b.server && a.file.version == b.file.version);
    let merge = |offers: &[Offer]| ListedRock {
        rock: offers[0].rock(),
        version: offers[0].file.version.to_string(),
        files: offers.iter().map(|offer| offer.file.arch.clone()).collect(),
        server: offers[0].server.label.clone(),
    };
    versions.map(merge).collect()
}

pub fn rock_table(rocks: &[ListedRock]) -> Table {
    let row = |rock: &ListedRock| {
        vec![
            rock.rock.clone(),
            rock.version.clone(),
            rock.files.join(","),
            rock.server.clone(),
        ]
    };
    build_table(
        &["ROCK", "VERSION", "FILES", "SERVER"],
        rocks.iter().map(row),
    )
}
