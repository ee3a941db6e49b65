//! `kctl cluster backup | inspect | restore`.

use std::io::Write as _;
use std::path::Path;

use kctl_control_plane::backup::restore::{RestoreOptions, restore as make};
use kctl_control_plane::backup::{Manifest, read};
use kctl_control_plane::config::Config;
use kctl_net::file;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::BackupRequest;
use serde::Serialize;

use crate::cli::RestoreArgs;
use crate::client::ClusterApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::Printer;

/// A backup in `-o json`: `{"file","bytes","manifest":{…}}`.
#[derive(Serialize)]
struct BackupOutput<'a> {
    file: String,
    bytes: u64,
    manifest: &'a Manifest,
}

fn not_written(path: &Path, e: impl std::fmt::Display) -> Fault {
    Fault::new(Code::BACKUP_NOT_WRITTEN, format!("{}: {e}", path.display()))
        .hint("check the directory and its disk")
}

/// Writes the backup to a temporary file, verifies it, then renames it. So a file at `path` is always complete.
pub async fn write(ctx: &CommandContext, path: &Path, force: bool) -> Outcome {
    if path.exists() && !force {
        return Err(Fault::new(
            Code::BACKUP_EXISTS,
            format!("{} already exists", path.display()),
        )
        .hint("choose another name, or add --force to replace it")
        .into());
    }
    let mut part = file::beside(path, 0o600).map_err(|e| not_written(path, e))?;
    let mut stream = ctx
        .client
        .unary(ClusterApi::backup, BackupRequest {})
        .await?;
    while let Some(chunk) = stream
        .message()
        .await
        .map_err(|s| Fault::from_status(&s).0)?
    {
        part.write_all(&chunk.data)
            .map_err(|e| not_written(path, e))?;
    }
    let whole = read::inspect(part.path())?;
    file::commit(part, path).map_err(|e| not_written(path, e))?;
    tell(&ctx.printer, path, &whole.manifest)
}

pub fn inspect(printer: &Printer, path: &Path) -> Outcome {
    let whole = read::inspect(path)?;
    tell(printer, path, &whole.manifest)
}

fn tell(printer: &Printer, path: &Path, manifest: &Manifest) -> Outcome {
    let bytes = std::fs::metadata(path)?.len();
    let told = BackupOutput {
        file: path.display().to_string(),
        bytes,
        manifest,
    };
    printer.one(&told, &format!("backup/{}", path.display()), || {
        let m = manifest;
        let mut out = format!(
            "✔ {} is complete: {bytes} bytes, written {} by kctl {}\n  epoch {}, log index {}, {}, {}\n",
            path.display(),
            m.created_at,
            m.kctl,
            m.epoch,
            m.index,
            plural::count(m.nodes, "node"),
            plural::count(m.releases, "release")
        );
        for p in &m.plugins {
            out.push_str(&format!("  {} {} in group {}   {}\n", p.name, p.version, p.group, p.digest));
        }
        for id in &m.live_operations {
            out.push_str(&format!("  operation {id} had not ended; restoring aborts it\n"));
        }
        out
    })
}

pub fn restore(printer: &Printer, args: &RestoreArgs) -> Outcome {
    let config = Config::load(&args.config)?;
    let options = RestoreOptions {
        id: config.id,
        data_dir: args
            .data_dir
            .clone()
            .unwrap_or_else(|| config.data_dir.clone()),
        members: config.members()?,
        epoch: args.epoch,
    };
    let done = make(&args.file, &options)?;
    printer.one(&done, &format!("member/{}", done.member), || {
        let mut out = format!(
            "✔ restored member {} of a new cluster to {} (epoch {}; the backup had {})\n",
            done.member,
            done.data_dir.display(),
            done.epoch,
            done.former_epoch
        );
        for id in &done.aborted {
            out.push_str(&format!("  operation {id} had not ended and is aborted\n"));
        }
        if done.members.len() > 1 {
            out.push_str(&format!(
                "  then on each other member: kctl cluster restore {} --epoch {} --config ITS-CONFIGURATION\n",
                args.file.display(),
                done.epoch
            ));
        }
        out.push_str("  start the member, then approve the agents: kctl node approve --all-nodes\n");
        out
    })
}
