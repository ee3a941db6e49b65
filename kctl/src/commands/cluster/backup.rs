//! `kctl cluster backup | inspect | restore`: downloads a backup, verifies one, and creates a
//! member's data directory from one. Only `backup` needs a running control plane.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use kctl_client::client::ClusterApi;
use kctl_client::file::PathTarget;
use kctl_client::output::Printer;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_control_plane::config::MemberConfig;
use kctl_net::file;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::BackupRequest;
use kctl_storage::backup::restore::{self, RestoreOptions};
use kctl_storage::backup::{BackupManifest, read};
use serde::Serialize;

use crate::cli::RestoreArgs;

/// A backup in `-o json`: `{"file","bytes","manifest":{…}}`.
#[derive(Serialize)]
struct BackupOutput<'a> {
    file: String,
    bytes: u64,
    manifest: &'a BackupManifest,
}

fn write_error(path: &Path, e: impl std::fmt::Display) -> Fault {
    Fault::at_path(Code::BACKUP_NOT_WRITTEN, path, e).hint("check the directory and its disk")
}

/// Writes the backup to a temporary file, verifies it, then renames it. So a file at `path` is
/// always complete.
pub(crate) async fn write(ctx: &CommandContext, path: &Path, force: bool) -> CommandOutcome {
    if path.exists() && !force {
        return Err(Fault::new(
            Code::BACKUP_EXISTS,
            format!("{} already exists", path.display()),
        )
        .hint("choose another name, or add --force to replace it")
        .into());
    }

    let target = PathTarget::of(path).map_err(|e| write_error(path, e))?;
    // A stream is a device or a pipe. A rename would destroy it, so it gets a copy instead.
    let temporary = match &target {
        PathTarget::File(file) => file::create_temp_beside(file, 0o600),
        PathTarget::Stream => tempfile::NamedTempFile::new(),
    };
    let mut temporary = temporary.map_err(|e| write_error(path, e))?;
    let mut stream = ctx
        .client
        .unary(ClusterApi::backup, BackupRequest {})
        .await?;
    while let Some(chunk) = stream
        .message()
        .await
        .map_err(|status| explain_broken_download(&status))?
    {
        temporary
            .write_all(&chunk.data)
            .map_err(|e| write_error(path, e))?;
    }

    let backup = read::inspect(temporary.path())?;
    let written = match &target {
        PathTarget::File(file) => file::commit(temporary, file),
        PathTarget::Stream => copy_to_stream(temporary.path(), path),
    };
    written.map_err(|e| write_error(path, e))?;
    print_backup(&ctx.printer, path, &backup.manifest)
}

fn explain_broken_download(status: &tonic::Status) -> Fault {
    let (fault, _leader_url) = Fault::from_status(status);
    if fault.code != Code::UNREACHABLE {
        return fault;
    }
    let message = format!(
        "the backup broke off, and no file was written: {}",
        fault.message
    );
    Fault::new(fault.code, message).hint("repeat the command")
}

fn copy_to_stream(file: &Path, stream: &Path) -> io::Result<()> {
    io::copy(&mut File::open(file)?, &mut File::create(stream)?).map(drop)
}

pub fn inspect(printer: &Printer, path: &Path) -> CommandOutcome {
    let backup = read::inspect(path)?;
    print_backup(printer, path, &backup.manifest)
}

fn print_backup(printer: &Printer, path: &Path, manifest: &BackupManifest) -> CommandOutcome {
    let bytes = std::fs::metadata(path)?.len();
    let output = BackupOutput {
        file: path.display().to_string(),
        bytes,
        manifest,
    };
    printer.print_value(&output, &format!("backup/{}", path.display()), || {
        describe_backup(path, bytes, manifest)
    })
}

fn describe_backup(path: &Path, bytes: u64, manifest: &BackupManifest) -> String {
    let mut out = format!(
        "✔ {} is complete: {bytes} bytes, written {} by kctl {}\n  \
         epoch {}, log index {}, {}, {}\n",
        path.display(),
        manifest.created_at,
        manifest.kctl,
        manifest.epoch,
        manifest.index,
        plural::count(manifest.nodes, "node"),
        plural::count(manifest.releases, "release")
    );
    for plugin in &manifest.plugins {
        out.push_str(&format!(
            "  {} {} in group {}   {}\n",
            plugin.name, plugin.version, plugin.group, plugin.digest
        ));
    }
    if !manifest.live_operations.is_empty() {
        let operations = plural::count(manifest.live_operations.len(), "unfinished operation");
        out.push_str(&format!("  restoring aborts {operations}\n"));
    }
    out
}

pub fn restore(printer: &Printer, args: &RestoreArgs) -> CommandOutcome {
    let config = MemberConfig::load(&args.config)?;
    let options = RestoreOptions {
        id: config.id,
        data_dir: args
            .data_dir
            .clone()
            .unwrap_or_else(|| config.data_dir.clone()),
        members: config.members()?,
        epoch: args.epoch,
    };
    let result = restore::restore(&args.file, &options)?;
    printer.print_value(&result, &format!("member/{}", result.member), || {
        let mut out = format!(
            "✔ restored member {} of a new cluster to {} (epoch {}; the backup had {})\n",
            result.member,
            result.data_dir.display(),
            result.epoch,
            result.former_epoch
        );
        if !result.aborted.is_empty() {
            let operations = plural::count(result.aborted.len(), "unfinished operation");
            out.push_str(&format!("  aborted {operations}: kctl history\n"));
        }
        if result.members.len() > 1 {
            out.push_str(&format!(
                "  then on each other member: \
                 kctl cluster restore {} --epoch {} --config ITS-CONFIGURATION\n",
                args.file.display(),
                result.epoch
            ));
        }
        out.push_str(
            "  start the member, then approve the agents: kctl node approve --all-nodes\n  \
             tokens need an approval too; to log in, use admin-token in the leader's data directory\n",
        );
        out
    })
}
