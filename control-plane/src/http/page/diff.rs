//! `/plugins/{name}/diff?from=DIGEST&to=DIGEST`: the lines in which two releases differ.

use askama::Template;
use axum::response::Response;
use kctl_package::Package;
use kctl_package::diff::{self, FileChange};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::ReleasesRequest;
use kctl_shared::runtime::spawn_blocking;

use super::catalogue::short;
use super::fix::Fix;
use super::visit::answer;
use super::{Content, Visit, clip, link, snapshot};
use crate::artifacts::outline;

/// Most lines on the page. Files after them are only named.
const LINES: usize = 3_000;

#[derive(Template)]
#[template(path = "diff.html")]
struct DiffPage<'a> {
    name: &'a str,
    group: &'a str,
    /// Version and digest.
    from: (&'a str, &'a str),
    to: (&'a str, &'a str),
    files: Vec<File<'a>>,
    command: Fix,
}

struct File<'a> {
    change: &'a FileChange,
    /// Class and text.
    lines: Vec<(&'static str, &'a str)>,
    /// Number of lines that are not shown.
    more: usize,
}

pub(super) async fn show(visit: Visit) -> Response {
    let rendered = render(&visit).await;
    snapshot(&visit, rendered)
}

async fn render(visit: &Visit) -> Result<Content, Fault> {
    let releases = answer(
        visit
            .plugins()
            .releases(ReleasesRequest {
                name: visit.name.clone(),
            })
            .await,
    )?
    .releases;
    let release = |digest: &str| {
        let found = releases.iter().find(|release| release.digest == digest);
        found
            .map(|release| (release.version.as_str(), release.digest.as_str()))
            .ok_or_else(|| {
                Fault::new(
                    Code::ARTIFACT_NOT_FOUND,
                    format!("{} has no release with the digest {digest:?}", visit.name),
                )
                .hint("open the differences from the page of the plugin")
            })
    };
    let from = release(&visit.query.from)?;
    let to = release(&visit.query.to)?;

    let old = artifact(visit, from.1).await?;
    let new = artifact(visit, to.1).await?;
    let changes = spawn_blocking(move || diff::changes(&old, &new)).await;
    let changes = changes
        .map_err(|e| Fault::new(Code::INTERNAL, format!("cannot compare the releases: {e}")))?;

    let mut left = LINES;
    let mut files = Vec::new();
    for change in &changes {
        // The heading names the file already.
        let header = if change.diff.starts_with("--- ") {
            2
        } else {
            0
        };
        let mut all = change.diff.lines().skip(header);
        let lines: Vec<_> = all
            .by_ref()
            .take(left)
            .map(|line| (class(line), line))
            .collect();
        left -= lines.len();
        files.push(File {
            change,
            lines,
            more: all.count(),
        });
    }

    let command = Fix::new(&format!("kctl plugin pull {}@{}", visit.name, to.0));
    let page = DiffPage {
        name: &visit.name,
        group: &visit.query.group,
        from,
        to,
        files,
        command,
    };
    Ok(Content::new(
        format!("{} {} → {}", visit.name, from.0, to.0),
        &page,
    ))
}

async fn artifact(visit: &Visit, digest: &str) -> Result<Package, Fault> {
    let digest: Digest = digest
        .parse()
        .map_err(|e| Fault::new(Code::INVALID_DIGEST, format!("{e}")))?;
    outline(
        visit
            .shared
            .state
            .reads
            .artifact(digest, visit.caller.clone())
            .await?
            .blob,
    )
    .await
}

fn class(line: &str) -> &'static str {
    match line.as_bytes().first() {
        Some(b'+') => "added",
        Some(b'-') => "removed",
        Some(b'@') => "hunk",
        _ => "same",
    }
}
