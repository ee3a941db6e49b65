//! Adds the answers of Kong's HTTP APIs to an observation.
//!
//! The Admin API tells the version, the loaded plugins and those in use (`GET /`). The Status API
//! tells whether Kong is ready. A node may lack either API, and neither is asked while Kong's
//! database is down. If Kong cannot tell the loaded plugins for these reasons, they are inferred.
//!
//! `prepared` is the settings that `kong prepare` last wrote. The *proof* is the agent's record of
//! the plugins that it verified after its last reload. An observation's `trouble` is its first
//! failure.

use std::collections::BTreeMap;

use futures_util::future::join;
use kctl_kong::admin_api::listen::{Listener, Server};
use kctl_kong::admin_api::{Readiness, Root};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::KongObservation;

use crate::Kong;
use crate::changes::prove::check_workers_loaded;
use crate::health::database::recheck_known_outage;
use crate::health::{recent_readiness, unless_unresponsive};

/// The answers of Kong's APIs. A field is `None` if its API is missing or was not asked.
#[derive(Default)]
struct ApiAnswers {
    root: Option<Result<Root, Failure>>,
    readiness: Option<Readiness>,
    /// The agent stopped waiting, because the workers crash or hang.
    gave_up: bool,
}

impl ApiAnswers {
    /// Stands in for the answers of workers that crash or hang.
    fn given_up(has_admin_api: bool) -> Self {
        let message = "Kong's workers crash or hang, and do not answer";
        let failure = Failure::new(Code::ADMIN_API_UNREACHABLE, message);
        Self {
            root: has_admin_api.then_some(Err(failure)),
            readiness: None,
            gave_up: true,
        }
    }
}

impl Kong {
    /// Asks both APIs, and records what Kong has loaded and whether it is ready.
    pub(super) async fn observe_apis(&self, prepared: &KongEnv, observation: &mut KongObservation) {
        let ApiAnswers {
            root,
            readiness,
            gave_up,
        } = unless_unresponsive(&self.node, prepared, self.ask_apis(prepared))
            .await
            .unwrap_or_else(|| ApiAnswers::given_up(observation.facts.has_admin_api));

        let is_unreachable =
            matches!(&root, Some(Err(failure)) if failure.code == Code::ADMIN_API_UNREACHABLE);
        // Crashing workers may break the connection before the agent gives up waiting.
        observation.is_unresponsive =
            gave_up || (is_unreachable && self.node.health.lock().has_broken_workers());
        self.observe_loaded_plugins(prepared, root, observation);

        // A certificate may be why the Status API did not answer.
        let has_known_cause = observation.trouble.is_some() || gave_up;
        if readiness.is_none()
            && !has_known_cause
            && let Some(api) = self.node.status_api(prepared)
        {
            observation.trouble = api.check_certificates().await.err();
        }

        // `facts.posted` is `Some` only on a node that is configured through `POST /config`.
        if let Some(posted) = &mut observation.facts.posted {
            *posted = self
                .posted
                .observe(
                    &self.node,
                    prepared,
                    readiness.as_ref(),
                    &observation.facts.in_use,
                )
                .await;
        }

        observation.facts.ready = match readiness {
            Some(Readiness::Ready) => true,
            Some(Readiness::NotReady(_)) => false,
            // The Status API cannot tell. Kong counts as ready if its plugins are known and its
            // database is up.
            Some(Readiness::Unknown) | None => {
                observation.loaded.is_some() && self.node.database_outage.ongoing().is_none()
            }
        };
    }

    async fn ask_apis(&self, prepared: &KongEnv) -> ApiAnswers {
        let is_database_down = recheck_known_outage(&self.node).await.is_some();
        if is_database_down {
            return ApiAnswers::default();
        }
        let root_request = async {
            let admin_api = self.node.admin_api(prepared)?;
            Some(self.listings.read_root(&self.node, &admin_api).await)
        };
        let (root, readiness) = join(root_request, recent_readiness(&self.node, prepared)).await;
        ApiAnswers {
            root,
            readiness,
            gave_up: false,
        }
    }

    /// Takes the loaded plugins from `root`, the answer to `GET /`, or infers them if Kong cannot
    /// tell.
    fn observe_loaded_plugins(
        &self,
        prepared: &KongEnv,
        root: Option<Result<Root, Failure>>,
        observation: &mut KongObservation,
    ) {
        // An outage of the database overrides any answer.
        let root = match self.node.database_outage.ongoing() {
            Some(outage) => Some(Err(outage)),
            None => root,
        };
        match root {
            Some(Ok(root)) => {
                // Kong calls a plugin "available" if it is loaded, and "enabled" if it has a
                // configuration.
                observation.facts.version = root.version;
                observation.facts.in_use = root
                    .enabled
                    .difference(&prepared.dialect.bundled)
                    .cloned()
                    .collect();
                observation.loaded = Some(root.available);
                observation.enabled_in_cluster = Some(root.enabled);
            }
            Some(Err(failure)) => {
                if failure.code == Code::DATABASE_UNREACHABLE {
                    observation.loaded = self.infer_loaded_plugins(prepared);
                }
                observation.trouble.get_or_insert(failure);
            }
            // This node has no Admin API that the agent can use.
            None => {
                if prepared.listener(Server::Admin) == Listener::Unusable {
                    let message = "the agent cannot use any listener of admin_listen; \
                        add one on 127.0.0.1 without proxy_protocol";
                    observation
                        .trouble
                        .get_or_insert_with(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
                }
                observation.loaded = self.infer_loaded_plugins(prepared);
            }
        }
    }

    /// Infers the loaded plugins without the Admin API, from the proof or from files that were
    /// prepared before the workers started. `None` when neither is known.
    fn infer_loaded_plugins(&self, prepared: &KongEnv) -> Option<BTreeMap<String, Option<String>>> {
        let tree = ProcessTree::of(self.node.prefix())?;
        let mut names = prepared.dialect.expand_bundled(&prepared.plugins().ok()?);
        match self.node.state_file.snapshot().proof_of(&tree) {
            // The prepared list may be newer than the workers, so the proof overrides it.
            Some(proof) => {
                for plugin in &proof.wanted.unlisted {
                    names.remove(plugin.as_str());
                }
                names.extend(proof.wanted.listed.keys().map(ToString::to_string));
            }
            // Without a proof, trust the prepared list only if the workers started with it.
            None if check_workers_loaded(prepared, &tree).is_ok() => {}
            None => return None,
        }
        // The plugins' versions stay unknown.
        Some(names.into_iter().map(|name| (name, None)).collect())
    }
}
