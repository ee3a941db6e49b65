//! Reads the entities of a node without an Admin API, from a data plane's cache or from the
//! declarative configuration.

use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::{config_cache, declarative_plugins};
use kctl_kong_config::declarative;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_rehearsal::entities::{Kind, Store};

use crate::Kong;

impl Kong {
    /// Returns at least the entities of these kinds, by workspace.
    ///
    /// # Errors
    /// `NO_ADMIN_API`, `DECLARATIVE_CONFIG_INVALID`.
    pub(crate) async fn read_stored_entities(
        &self,
        prepared: &KongEnv,
        kinds: Vec<Kind>,
    ) -> Result<Vec<Store>, Failure> {
        if prepared.home() == ConfigHome::DataPlane {
            return self.read_cached_entities(prepared, kinds).await;
        }
        let (text, place) = self.read_declared_text(prepared)?.ok_or_else(|| {
            let message = "this node has no Admin API that the agent can use (admin_listen)";
            Failure::new(Code::NO_ADMIN_API, message)
        })?;
        run_blocking(move || {
            let root = declarative::read(&text)
                .map_err(|why| declarative_plugins::invalid(&place, why))?;
            Ok(vec![Store::from_declarative(&root)])
        })
        .await
    }

    async fn read_cached_entities(
        &self,
        prepared: &KongEnv,
        kinds: Vec<Kind>,
    ) -> Result<Vec<Store>, Failure> {
        let prefix = self.node.prefix().to_owned();
        let prepared = prepared.clone();
        run_blocking(move || {
            config_cache::read_workspaces(&prefix, &prepared, &kinds).ok_or_else(|| {
                let message = "this data plane's cache is empty, encrypted or in an unknown format";
                Failure::new(Code::NO_ADMIN_API, message)
            })
        })
        .await
    }
}
