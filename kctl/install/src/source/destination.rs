//! Tells the dependency solver what the group that will run the plugins already has.

use kctl_client::query::{group_kongs, group_plugins};
use kctl_client::{CommandContext, confirmation, plain_note, release};
use kctl_lint::KongTarget;
use kctl_package::{KnownKong, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::PluginView;
use kctl_source::PUBLIC_SERVER;

use crate::catalogue;

#[derive(Debug)]
pub struct InstallDestination<'a> {
    /// The cluster and the name of the group; `None` for a command that needs no cluster.
    pub cluster: Option<(&'a CommandContext, &'a str)>,
    /// `--kong`, which overrides the versions that the nodes report.
    pub kong: Option<KongTarget>,
    /// Whether kctl may ask the user for permission to use the public rocks server.
    pub may_ask: bool,
}

impl kctl_source::DependencyTarget for InstallDestination<'_> {
    async fn kongs(&self) -> Result<Vec<KnownKong>, Fault> {
        match (self.kong, self.cluster) {
            (None, Some((ctx, group))) => group_kongs(ctx, group).await,
            (kong, _) => Ok(kong.map(KnownKong::from).into_iter().collect()),
        }
    }

    async fn plugins(&self) -> Result<Vec<PluginView>, Fault> {
        let Some((ctx, group)) = self.cluster else {
            return Ok(Vec::new());
        };
        group_plugins(ctx, group).await
    }

    async fn release(&self, plugin: &str, version: &str) -> Result<Option<Package>, Fault> {
        let Some((ctx, _)) = self.cluster else {
            return Ok(None);
        };
        let Some(entry) = catalogue::find_version(ctx, plugin, version).await else {
            return Ok(None);
        };
        release::download(&ctx.client, &entry.digest, version)
            .await
            .map(Some)
    }

    fn may_fetch(&self, missing: &[String]) -> Result<bool, Fault> {
        let missing = missing.join(", ");
        let question = format!("The plugin depends on {missing}. Fetch from {PUBLIC_SERVER}?");
        if self.may_ask
            && confirmation::ask_yes_or_no(&question)
                .map_err(|e| Fault::new(Code::IO, e.to_string()))?
        {
            return Ok(true);
        }
        plain_note!(
            "▲ not packed {missing}: the nodes must have it, or add --rocks-server {PUBLIC_SERVER}"
        );
        Ok(false)
    }
}
