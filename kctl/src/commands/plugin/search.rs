//! `kctl plugin search`: lists the rocks whose name contains a word, each with the version that an
//! install would prefer. `kctl plugin versions` uses the same rows and table.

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
    /// The kinds of files that the server has: `all` (pure Lua), `src`, `rockspec` or a platform.
    files: Vec<String>,
    server: String,
}

pub(crate) async fn run(printer: &Printer, args: &SearchArgs) -> CommandOutcome {
    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let pattern = Requirement::any(&args.word);
    let mut rocks = servers.search(&pattern).await?;
    // Rocks with "kong" in their name come first. The names are sorted, and this sort is stable.
    rocks.sort_by_key(|rock| !rock.name.contains("kong"));

    let mut matches = Vec::new();
    for rock in &rocks {
        // `offers` has the preferred version first: the newest stable one on the first server that
        // has the rock.
        let versions = group_by_version(servers.offers(rock));
        matches.extend(versions.into_iter().next());
    }

    // People get a sentence instead of an empty table. Scripts get the empty list.
    if matches.is_empty() && printer.is_table() {
        print_no_match(&servers, &pattern);
        return Ok(());
    }
    let name_of = |listed: &ListedRock| listed.rock.clone();
    printer.print_list(&matches, name_of, |_wide| rock_table(&matches))
}

fn print_no_match(servers: &Servers, pattern: &Requirement) {
    let word = pattern.full_name();
    let similar = ServerManifest::suggest_names(servers.names(pattern).into_iter(), &pattern.name);
    if similar.is_empty() {
        plain_note!("no rock has {word:?} in its name");
    } else {
        let similar = similar.join(" or ");
        plain_note!("no rock has {word:?} in its name; did you mean {similar}?");
    }
}

/// Merges the offers of one rock into one entry for each server and version, in the same order.
///
/// An offer is one file on a server. [`Servers`] sorts them by server and then by version, so the
/// files of one entry are adjacent.
pub fn group_by_version(offers: Vec<Offer>) -> Vec<ListedRock> {
    let mut versions = Vec::new();
    for files in offers.chunk_by(|a, b| a.server == b.server && a.file.version == b.file.version) {
        versions.push(ListedRock {
            rock: files[0].rock(),
            version: files[0].file.version.to_string(),
            files: files.iter().map(|offer| offer.file.arch.clone()).collect(),
            server: files[0].server.label.clone(),
        });
    }
    versions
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
