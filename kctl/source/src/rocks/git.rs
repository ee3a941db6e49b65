//! Checks out the repository that a rockspec names, with this machine's git.

use std::path::Path;
use std::process::Stdio;

use kctl_package::limits::MAX_COMPRESSED;
use tokio::process::Command;

use crate::download;
use crate::host::SourceHost;

/// Prefixes of `source.url`, and what git gets in their place. GitHub no longer answers `git://`.
const SCHEMES: [(&str, &str); 6] = [
    ("git://github.com/", "https://github.com/"),
    ("git://", "git://"),
    ("git+https://", "https://"),
    ("git+http://", "http://"),
    ("git+ssh://", "ssh://"),
    ("git+file://", "file://"),
];

/// Paths and contents.
type Files = Vec<(String, Vec<u8>)>;

#[derive(Debug)]
pub struct Repository {
    url: String,
}

impl Repository {
    /// `None` if the URL is not that of a git repository.
    pub fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = SCHEMES
            .iter()
            .find_map(|(prefix, scheme)| Some((*scheme, url.strip_prefix(prefix)?)))?;
        // git accepts scp's form of an address only without a scheme.
        let url = if scheme == "ssh://" && is_scp_form(rest) {
            rest.to_owned()
        } else {
            format!("{scheme}{rest}")
        };
        Some(Self { url })
    }

    /// `None` for scp's form of an address.
    pub fn url(&self) -> Option<reqwest::Url> {
        self.url.parse().ok()
    }

    pub fn is_local(&self) -> bool {
        self.url.starts_with("file://")
    }

    /// The URL without a password.
    pub fn redact_url(&self) -> String {
        download::parse_url(&self.url).map_or_else(
            || self.url.escape_debug().to_string(),
            |url| download::redact_url(&url),
        )
    }

    /// Fetches the repository into a temporary directory. Returns the id of the commit and its
    /// files, with paths that begin with [`Self::directory_name`].
    ///
    /// `locked` is the commit that a lock file names. If there is none, or the server no longer has
    /// it, this takes the tag or branch `reference`.
    pub async fn check_out(
        &self,
        reference: Option<&str>,
        locked: Option<&str>,
        host: &dyn SourceHost,
    ) -> Result<(String, Files), String> {
        let folder = tempfile::tempdir().map_err(|e| e.to_string())?;
        let git = async |args: &[&str]| self.git(folder.path(), args).await;
        git(&["init", "--quiet"]).await?;
        git(&["remote", "add", "--", "origin", &self.url]).await?;

        self.fetch(folder.path(), reference.unwrap_or("HEAD"), locked)
            .await?;
        git(&["checkout", "--quiet", "--detach", "FETCH_HEAD"]).await?;
        if folder.path().join(".gitmodules").exists()
            && let Err(why) =
                git(&["submodule", "--quiet", "update", "--init", "--recursive"]).await
        {
            host.report_skipped(&format!("the submodules of {}: {why}", self.redact_url()));
        }

        let files =
            read_checkout(folder.path(), self.directory_name()).map_err(|e| e.to_string())?;
        Ok((git(&["rev-parse", "HEAD"]).await?, files))
    }

    /// Fetches the `locked` commit, or else `reference`, as `FETCH_HEAD`.
    async fn fetch(
        &self,
        directory: &Path,
        reference: &str,
        locked: Option<&str>,
    ) -> Result<(), String> {
        if let Some(commit) = locked
            && self.fetch_shallow(directory, commit).await.is_ok()
        {
            return Ok(());
        }
        match self.fetch_shallow(directory, reference).await {
            // A server that only serves static files cannot do a shallow fetch. Fetch all then.
            Err(why) if why.contains("shallow") => {
                let args = ["fetch", "--quiet", "--", "origin", reference];
                self.git(directory, &args).await.map(drop)
            }
            result => result,
        }
    }

    async fn fetch_shallow(&self, directory: &Path, revision: &str) -> Result<(), String> {
        let args = ["fetch", "--quiet", "--depth=1", "--", "origin", revision];
        self.git(directory, &args).await.map(drop)
    }

    /// The directory that `git clone` would create, which is where LuaRocks looks for the sources.
    fn directory_name(&self) -> &str {
        let url = self.url.trim_end_matches('/');
        let last_part = url.rsplit(['/', ':']).next().unwrap_or_default();
        let name = last_part.trim_end_matches(".git");
        if kctl_rocks::is_name(name) {
            name
        } else {
            "sources"
        }
    }

    /// Runs git, and returns the first line of its output or of its error.
    async fn git(&self, directory: &Path, args: &[&str]) -> Result<String, String> {
        let mut command = self.build_command(directory, args);
        let output = tokio::time::timeout(download::TIMEOUT, command.output()).await;
        let output = output
            .map_err(|_| "git did not finish in time")?
            .map_err(|e| format!("cannot run git: {e}"))?;
        let first_line = |bytes| {
            String::from_utf8_lossy(bytes)
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        if output.status.success() {
            Ok(first_line(&output.stdout))
        } else {
            Err(first_line(&output.stderr))
        }
    }

    fn build_command(&self, directory: &Path, args: &[&str]) -> Command {
        let mut command = Command::new("git");
        // The files must be the same on every machine, and no hook may run.
        command
            .args([
                "-c",
                "core.autocrlf=false",
                "-c",
                "core.hooksPath=/dev/null",
            ])
            .args(args);
        // This covers submodules too, so a remote repository cannot pull in local files.
        let protocols = if self.is_local() {
            "https:file"
        } else {
            "https:http:git:ssh"
        };
        command.env("GIT_ALLOW_PROTOCOL", protocols);
        // If kctl runs inside a git hook, these variables point to the user's own repository.
        for variable in [
            "GIT_DIR",
            "GIT_WORK_TREE",
            "GIT_INDEX_FILE",
            "GIT_OBJECT_DIRECTORY",
            "GIT_COMMON_DIR",
        ] {
            command.env_remove(variable);
        }
        command.env("GIT_TERMINAL_PROMPT", "0").env("LC_ALL", "C");
        command
            .current_dir(directory)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

/// Whether a path follows the host's colon, as in `git@host:user/repo`, and not a port.
fn is_scp_form(address: &str) -> bool {
    let before_slash = address.split('/').next().unwrap_or_default();
    match before_slash.rsplit_once(':') {
        Some((_, after_colon)) => after_colon.parse::<u16>().is_err(),
        None => false,
    }
}

/// The sorted files of a checkout, with paths that begin with `prefix`.
fn read_checkout(directory: &Path, prefix: &str) -> std::io::Result<Files> {
    let mut files = Files::new();
    let mut bytes_left = MAX_COMPRESSED;
    let root = directory.canonicalize()?;
    collect_files(&root, &root, prefix, &mut files, &mut bytes_left)?;
    files.sort();
    Ok(files)
}

/// Adds the files below a directory, without dotfiles and links that leave `root`. `bytes_left`
/// counts the bytes that they may still have.
fn collect_files(
    root: &Path,
    directory: &Path,
    prefix: &str,
    files: &mut Files,
    bytes_left: &mut u64,
) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = match entry.file_name().into_string() {
            Ok(name) if !name.starts_with('.') => name,
            _ => continue,
        };
        let Ok(real_path) = entry.path().canonicalize() else {
            continue;
        };
        if !real_path.starts_with(root) || real_path.starts_with(root.join(".git")) {
            continue;
        }

        let path = format!("{prefix}/{name}");
        let metadata = real_path.metadata()?;
        // Unlike `metadata`, `file_type` follows no link. So links to directories are skipped.
        if entry.file_type()?.is_dir() {
            collect_files(root, &entry.path(), &path, files, bytes_left)?;
        } else if metadata.is_file() {
            let too_large = || std::io::Error::other("the repository is too large for a rock");
            *bytes_left = bytes_left
                .checked_sub(metadata.len())
                .ok_or_else(too_large)?;
            files.push((path, std::fs::read(entry.path())?));
        }
    }
    Ok(())
}
