//! The verbs of `kctl plugin` for rocks servers. `search` and `versions` are here.

use kctl_rocks::{Manifest, Requirement};
use kctl_source::{Offer, Servers};
use serde::Serialize;

use super::source::Terminal;
use crate::cli::SearchArgs;
use crate::fail::Outcome;
use crate::output::{Printer, Table};

/// One version of a rock on one server.
#[derive(Serialize)]
pub struct Listed {
    pub rock: String,
    pub version: String,
    /// `all`, `src`, `rockspec` or a platform.
    files: Vec<String>,
    server: String,
}

pub async fn run(printer: &Printer, args: &SearchArgs) -> Outcome {
    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let part = Requirement::any(&args.word);
    let mut rocks = servers.search(&part).await?;
    rocks.sort_by_key(|rock| !rock.name.contains("kong"));
    let found: Vec<Listed> = rocks
        .iter()
        .filter_map(|rock| listed(servers.offers(rock)).into_iter().next())
        .collect();

    if found.is_empty() && printer.is_table() {
        let word = part.full_name();
        let near = Manifest::near(servers.names(&part).into_iter(), &part.name);
        let near = if near.is_empty() {
            String::new()
        } else {
            format!("; did you mean {}?", near.join(" or "))
        };
        eprintln!("no rock has {word:?} in its name{near}");
        return Ok(());
    }
    printer.many(&found, |rock| rock.rock.clone(), |_| table(&found))
}

/// Joins the files of each version.
pub fn listed(offers: Vec<Offer>) -> Vec<Listed> {
    let versions = offers.chunk_by(|a, b| a.server == b.server && a.file.version == b.file.version);
    let one = |offers: &[Offer]| Listed {
        rock: offers[0].rock(),
        version: offers[0].file.version.to_string(),
        files: offers.iter().map(|offer| offer.file.arch.clone()).collect(),
        server: offers[0].server.label.clone(),
    };
    versions.map(one).collect()
}

pub fn table(rocks: &[Listed]) -> Table {
    let head = ["ROCK", "VERSION", "FILES", "SERVER"]
        .map(str::to_owned)
        .to_vec();
    let row = |r: &Listed| {
        vec![
            r.rock.clone(),
            r.version.clone(),
            r.files.join(","),
            r.server.clone(),
        ]
    };
    std::iter::once(head).chain(rocks.iter().map(row)).collect()
}
