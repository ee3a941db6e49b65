//! `kctl manual DIR`: generates man pages from the sources, and with `--markdown` the pages of
//! docs/ that list commands and codes.

mod cli_page;
mod errors_page;
mod options;

use std::path::Path;

use clap::CommandFactory as _;
use kctl_client::CommandOutcome;
use kctl_protocol::text::normalize_spaces;

use crate::cli::Cli;

pub fn write_man_pages(dir: &Path) -> CommandOutcome {
    std::fs::create_dir_all(dir)?;
    for command in [
        Cli::command(),
        kctl_control_plane::DAEMON.command(),
        kctl_node_agent::entry::command(),
    ] {
        clap_mangen::generate_to(command, dir)?;
    }
    Ok(())
}

/// Writes the generated pages of docs/ into `dir`.
pub fn write_markdown(dir: &Path) -> CommandOutcome {
    std::fs::create_dir_all(dir)?;
    for (name, text) in render_pages() {
        std::fs::write(dir.join(name), text)?;
    }
    Ok(())
}

/// File name and text of each generated page.
fn render_pages() -> [(&'static str, String); 2] {
    [
        ("cli.md", cli_page::render()),
        ("errors.md", errors_page::render()),
    ]
}

/// Text for a cell of a Markdown table, where a bar and a line break would end it.
fn escape_cell(text: &str) -> String {
    normalize_spaces(text).replace('|', "\\|")
}

/// The anchor of a heading without special characters.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests;
