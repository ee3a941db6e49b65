//! `/plugins/{name}/diff?from=DIGEST&to=DIGEST`: the lines in which two releases differ.

use askama::Template;
use axum::response::Response;
use kctl_admission::request::parse_digest;
use kctl_package::Package;
use kctl_package::diff::{self, FileChange};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{ReleaseView, ReleasesRequest};
use kctl_protocol::runtime::spawn_blocking;
use kctl_storage::artifacts::outline;

use super::advice::Advice;
use super::catalogue::short_digest;
use super::frame::{Content, clip, static_page};
use super::request::into_message;
use super::{PageRequest, link};

/// Most lines on the page. Files after them are only named.
const MAX_LINES: usize = 3_000;
/// The `---` and `+++` lines of a unified diff.
const HEADER_LINES: usize = 2;

#[derive(Template)]
#[template(path = "diff.html")]
struct DiffPage<'a> {
    name: &'a str,
    group: &'a str,
    from: &'a ReleaseView,
    to: &'a ReleaseView,
    files: Vec<File<'a>>,
    command: Advice,
}

struct File<'a> {
    change: &'a FileChange,
    /// CSS class and text of each line.
    lines: Vec<(&'static str, &'a str)>,
    /// Number of lines that are not shown.
    more: usize,
}

pub(super) async fn show(request: PageRequest) -> Response {
    let rendered = render(&request).await;
    static_page(&request, rendered)
}

async fn render(request: &PageRequest) -> Result<Content, Fault> {
    let name = request.name.clone();
    let response = request
        .plugin_client()
        .releases(ReleasesRequest { name })
        .await;
    let releases = into_message(response)?.releases;
    let from = find_release(&releases, &request.name, &request.query.from)?;
    let to = find_release(&releases, &request.name, &request.query.to)?;

    let old = load_package(request, &from.digest).await?;
    let new = load_package(request, &to.digest).await?;
    let changes = spawn_blocking(move || diff::changes(&old, &new)).await;
    let changes = changes
        .map_err(|e| Fault::new(Code::INTERNAL, format!("cannot compare the releases: {e}")))?;

    let page = DiffPage {
        name: &request.name,
        group: &request.query.group,
        from,
        to,
        files: limit_lines(&changes),
        command: Advice::new(&format!("kctl plugin pull {}@{}", request.name, to.version)),
    };
    let title = format!("{} {} → {}", request.name, from.version, to.version);
    Ok(Content::new(title, &page))
}

fn find_release<'a>(
    releases: &'a [ReleaseView],
    plugin: &str,
    digest: &str,
) -> Result<&'a ReleaseView, Fault> {
    releases
        .iter()
        .find(|release| release.digest == digest)
        .ok_or_else(|| {
            Fault::new(
                Code::ARTIFACT_NOT_FOUND,
                format!("{plugin} has no release with the digest {digest:?}"),
            )
            .hint("open the differences from the page of the plugin")
        })
}

/// Splits the changes into lines, of which all files together show at most [`MAX_LINES`].
fn limit_lines(changes: &[FileChange]) -> Vec<File<'_>> {
    let mut lines_left = MAX_LINES;
    let mut files = Vec::new();
    for change in changes {
        // The heading names the file already.
        let header = if change.diff.starts_with("--- ") {
            HEADER_LINES
        } else {
            0
        };
        let mut diff_lines = change.diff.lines().skip(header);
        let lines: Vec<_> = diff_lines
            .by_ref()
            .take(lines_left)
            .map(|line| (css_class(line), line))
            .collect();
        lines_left -= lines.len();
        files.push(File {
            change,
            lines,
            more: diff_lines.count(),
        });
    }
    files
}

/// Loads a release's files, without the content of Go executables.
async fn load_package(request: &PageRequest, digest: &str) -> Result<Package, Fault> {
    let digest = parse_digest(digest)?;
    let artifact = request
        .reads()
        .artifact(digest, request.caller.clone())
        .await?;
    outline(artifact.blob).await
}

fn css_class(line: &str) -> &'static str {
    match line.as_bytes().first() {
        Some(b'+') => "added",
        Some(b'-') => "removed",
        Some(b'@') => "hunk",
        _ => "same",
    }
}
