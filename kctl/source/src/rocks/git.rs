//! Checks out the repository that a rockspec names, with this machine's git.

use std::path::Path;
use std::process::Stdio;

use kctl_package::limits::MAX_COMPRESSED;
use tokio::process::Command;

use crate::download;
use crate::host::Host;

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
        // In `git+ssh://git@host:user/repo`, no port follows the colon. That is scp's form of an
        // address, which git accepts only without a scheme.
        let after_colon = rest
            .split('/')
            .next()?
            .rsplit_once(':')
            .map(|(_, after)| after);
        let is_scp_form =
            scheme == "ssh://" && after_colon.is_some_and(|after| after.parse::<u16>().is_err());
        Some(Self {
            url: if is_scp_form {
                rest.to_owned()
            } else {
                format!("{scheme}{rest}")
            },
        })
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
        host: &dyn Host,
    ) -> Result<(String, Files), String> {
        let folder = tempfile::tempdir().map_err(|e| e.to_string())?;
        let git = async |args: &[&str]| self.git(folder.path(), args).await;
        git(&["init", "--quiet"]).await?;
        git(&["remote", "add", "--", "origin", &self.url]).await?;

        let reference = reference.unwrap_or("HEAD");
        let fetch_shallow =
            async |what| git(&["fetch", "--quiet", "--depth=1", "--", "origin", what]).await;
        let has_locked_commit = match locked {
            Some(commit) => fetch_shallow(commit).await.is_ok(),
            None => false,
        };
        if !has_locked_commit && let Err(why) = fetch_shallow(reference).await {
            // A server that only serves static files cannot do a shallow fetch. Fetch all then.
            if !why.contains("shallow") {
                return Err(why);
            }
            git(&["fetch", "--quiet", "--", "origin", reference]).await?;
        }

        git(&["checkout", "--quiet", "--detach", "FETCH_HEAD"]).await?;
        if folder.path().join(".gitmodules").exists()
            && let Err(why) =
                git(&["submodule", "--quiet", "update", "--init", "--recursive"]).await
        {
            host.report_skipped(&format!("the submodules of {}: {why}", self.redact_url()));
        }

        let mut files = Files::new();
        let mut bytes_left = MAX_COMPRESSED;
        let root = folder.path().canonicalize().map_err(|e| e.to_string())?;
        collect_files(
            &root,
            &root,
            self.directory_name(),
            &mut files,
            &mut bytes_left,
        )
        .map_err(|e| e.to_string())?;
        files.sort();
        Ok((git(&["rev-parse", "HEAD"]).await?, files))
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
        command.env(
            "GIT_ALLOW_PROTOCOL",
            if self.is_local() {
                "https:file"
            } else {
                "https:http:git:ssh"
            },
        );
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
