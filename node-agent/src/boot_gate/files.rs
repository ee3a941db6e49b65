//! The step of the boot gate that fetches files. Before Kong starts, it verifies each release that
//! Kong will load, and downloads those that are missing or changed.
//!
//! A release's archive comes from a member of the control plane, or from the *fallback*, a
//! directory of exported plugins.

use std::time::Duration;

use kctl_net::blob::Blob;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ReleaseRef, SignaturePolicy};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use super::BootGateOptions;
use crate::artifact_source::ArtifactSource;
use crate::config::NodeAgentConfig;
use crate::packages::Packages;

/// Time limit for all downloads together, if Kong may start without them. Otherwise a download goes
/// on until it stalls.
const FETCH_TIMEOUT: Duration = Duration::from_mins(1);
const NO_ANSWER: &str = "no member answers";

/// What the boot gate needs to fetch releases.
pub(super) struct Files<'a> {
    pub config: &'a NodeAgentConfig,
    pub options: &'a BootGateOptions,
    /// Asked in this order.
    pub sources: &'a [Box<dyn ArtifactSource>],
    pub packages: &'a Packages,
    /// The signatures from the spec or the fallback. `None` if there is neither, because no member
    /// has answered. Then nothing is fetched.
    pub signed: Option<&'a SignaturePolicy>,
    /// Kong's Lua path, on which to find releases whose files the user has put on the node.
    pub lua_path: Option<&'a str>,
}

impl Files<'_> {
    /// Makes sure that the node has the files of every release in `wanted`.
    ///
    /// In a container with `--best-effort`, an unavailable release is no error. `wanted` then gets
    /// the plugin's release from `former`, the list that Kong ran last, or loses the plugin if
    /// those files are not intact either. Returns the unavailable releases, as `NAME VERSION`.
    pub(super) async fn provide(
        &self,
        wanted: &mut WantedPlugins,
        former: &WantedPlugins,
    ) -> Result<Vec<String>, Fault> {
        let is_best_effort = self.options.may_start_incomplete();
        let shared_deadline = is_best_effort.then(|| Instant::now() + FETCH_TIMEOUT);
        let mut missing_releases = Vec::new();
        for (plugin, release) in wanted.listed.clone() {
            match self
                .ensure_release(&plugin, &release, shared_deadline)
                .await
            {
                Ok(()) => continue,
                // These files are the user's, who may edit them. Kong's test decides if they load.
                Err(fault) if release.method.is_in_place() => {
                    tracing::warn!("{fault}");
                    continue;
                }
                Err(fault) if is_best_effort => tracing::warn!("{fault}"),
                Err(fault) => return Err(fault),
            }

            missing_releases.push(format!("{plugin} {}", release.version));
            let intact_former = former
                .listed
                .get(&plugin)
                .filter(|release| self.packages.verify(&plugin, &release.placement()));
            match intact_former {
                Some(intact_release) => wanted.listed.insert(plugin, intact_release.clone()),
                None => wanted.listed.remove(&plugin),
            };
        }
        // Releases for a shared LuaRocks tree have only been unpacked so far. Install them there.
        self.packages
            .deploy(wanted)
            .await
            .map_err(super::to_fault)?;
        Ok(missing_releases)
    }

    /// Verifies the files of a release by their hash, and fetches them if they are missing or
    /// changed.
    async fn ensure_release(
        &self,
        plugin: &PluginName,
        release: &ReleaseRef,
        shared_deadline: Option<Instant>,
    ) -> Result<(), Fault> {
        if self.packages.verify(plugin, &release.placement()) {
            return Ok(());
        }

        let Some(signed) = self.signed else {
            return Err(self.explain_unavailable(plugin, release, NO_ANSWER));
        };
        signed.check(&self.config.signed_by, plugin, &release.digest)?;
        let artifact = self
            .download(release, shared_deadline)
            .await
            .map_err(|why| self.explain_unavailable(plugin, release, &why))?;
        // Unpack it into the agent's own directory.
        self.packages
            .stage(plugin, release, artifact, self.lua_path)
            .await
            .map_err(super::to_fault)
    }

    /// Asks one source after the other for the artifact. The error is that of the last source.
    async fn download(
        &self,
        release: &ReleaseRef,
        shared_deadline: Option<Instant>,
    ) -> Result<Blob, String> {
        let mut last_error = NO_ANSWER.to_owned();
        for source in self.sources {
            let staging_dir = self.packages.staging_dir();
            let fetch = source.fetch(&release.digest, &staging_dir);
            let fetched = match shared_deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, fetch).await,
                None => Ok(fetch.await),
            };
            match fetched {
                Ok(Ok(artifact)) => return Ok(artifact),
                Ok(Err(fault)) => last_error = fault.to_string(),
                Err(_elapsed) => last_error = format!("no answer within {FETCH_TIMEOUT:?}"),
            }
        }
        Err(last_error)
    }

    /// The error for a release that no source has sent. `why` is the last source's failure.
    fn explain_unavailable(&self, plugin: &PluginName, release: &ReleaseRef, why: &str) -> Fault {
        let placement = release.placement();
        let version = &release.version;
        let is_stored = self
            .packages
            .stored()
            .get(plugin)
            .is_some_and(|stored| stored.contains(&placement));
        let (code, problem) = if is_stored {
            (Code::FILES_CHANGED, "differ from the release")
        } else {
            (Code::FETCH_FAILED, "are not on this node")
        };
        let message =
            format!("the files of {plugin} {version} {problem}, and no member sent them ({why})");
        Fault::new(code, message).hint(format!(
            "start the control plane and run this again; {}",
            self.options.override_hint()
        ))
    }
}
