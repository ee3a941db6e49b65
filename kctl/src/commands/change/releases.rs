//! Finds the files and schema fields that a step of a change has changed. It downloads the old and
//! the new release from the cluster, and compares them.

use kctl_client::release::download;
use kctl_client::{Client, CommandOutcome};
use kctl_install::release_diff::{SchemaFieldDiff, compare};
use kctl_package::Package;
use kctl_package::diff::{self, FileChange, FileChangeKind};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::ReleaseChangeView;
use serde::Serialize;

#[derive(Default, Serialize)]
pub(super) struct ReleaseDifferences {
    files: Vec<ChangedFile>,
    /// Only of a release that replaced another one.
    fields: Vec<ChangedField>,
    /// What kctl could not compare, and why.
    warnings: Vec<String>,
}

/// Has no content, because a history ends up in tickets and chats.
#[derive(Serialize)]
struct ChangedFile {
    plugin: String,
    path: String,
    change: FileChangeKind,
}

#[derive(Serialize)]
struct ChangedField {
    plugin: String,
    #[serde(flatten)]
    field: SchemaFieldDiff,
}

impl ReleaseDifferences {
    pub async fn add(&mut self, client: &Client, release: &ReleaseChangeView) -> CommandOutcome {
        let plugin = &release.plugin;
        match download_both(client, release).await {
            Ok((Some(old), Some(new))) => self.add_replacement(plugin, old, new)?,
            Ok((None, Some(new))) => {
                self.add_files(plugin, diff::changes(&without_files(&new), &new))
            }
            Ok((Some(old), None)) => {
                self.add_files(plugin, diff::changes(&old, &without_files(&old)))
            }
            Ok((None, None)) => {}
            Err(why) => self
                .warnings
                .push(format!("cannot show the files of {plugin}: {why}")),
        }
        Ok(())
    }

    fn add_replacement(&mut self, plugin: &str, old: Package, new: Package) -> CommandOutcome {
        let difference = compare(&old.into(), &new.into())?;
        self.add_files(plugin, difference.files);
        for field in difference.fields {
            self.fields.push(ChangedField {
                plugin: plugin.to_owned(),
                field,
            });
        }
        for warning in difference.warnings {
            self.warnings.push(format!("{plugin}: {warning}"));
        }
        Ok(())
    }

    fn add_files(&mut self, plugin: &str, files: Vec<FileChange>) {
        self.files.extend(files.into_iter().map(|file| ChangedFile {
            plugin: plugin.to_owned(),
            path: file.path,
            change: file.change,
        }));
    }

    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for file in &self.files {
            lines.push(format!("file  {} {}", file.change.sign(), file.path));
        }
        for ChangedField { plugin, field } in &self.fields {
            lines.push(format!("field {} ({plugin})", field.line().trim()));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("▲ {warning}")));
        lines
    }
}

/// An empty copy of a release. Compared with it, all files count as added or as deleted.
fn without_files(package: &Package) -> Package {
    Package {
        files: Vec::new(),
        extras: Vec::new(),
        ..package.clone()
    }
}

/// The former and the new release, or why one cannot be read.
async fn download_both(
    client: &Client,
    release: &ReleaseChangeView,
) -> Result<(Option<Package>, Option<Package>), String> {
    let old = download_release(client, &release.from_digest, &release.from_version).await?;
    let new = download_release(client, &release.to_digest, &release.to_version).await?;
    Ok((old, new))
}

/// `None` for an empty digest: a first install has no old release, and a removal no new one.
async fn download_release(
    client: &Client,
    digest: &str,
    version: &str,
) -> Result<Option<Package>, String> {
    if digest.is_empty() {
        return Ok(None);
    }
    match download(client, digest, version).await {
        Ok(package) => Ok(Some(package)),
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => {
            Err(format!("release {version} was pruned or lost"))
        }
        Err(fault) => Err(fault.message),
    }
}
