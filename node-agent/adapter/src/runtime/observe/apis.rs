//! Adds the answers of Kong's HTTP APIs to an observation.
//!
//! The Admin API tells the version, the loaded plugins and those in use (`GET /`). The Status API
//! tells whether Kong is ready. A node may lack either API, and neither is asked while Kong's
//! database is down. If Kong cannot tell the loaded plugins for these reasons, they are inferred.
//!
//! `prepared` is the settings that `kong prepare` last wrote. An observation's `trouble` is its
//! first failure.

use std::collections::BTreeMap;

use futures_util::future::join;
use kctl_kong::admin_api::listen::{KongListener, Server};
use kctl_kong::admin_api::{AdminRoot, KongReadiness};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::KongObservation;

use crate::changes::prove::check_workers_loaded;
use crate::entities::{Listings, PostedConfigWatch};
use crate::health::database::recheck_known_outage;
use crate::health::{recent_readiness, unless_unresponsive};
use crate::node::KongNode;

/// Asks both APIs, and records what Kong has loaded and whether it is ready.
pub(super) async fn observe_apis(
    node: &KongNode,
    listings: &Listings,
    posted_watch: &PostedConfigWatch,
    prepared: &KongEnv,
    observation: &mut KongObservation,
) {
    let answers = unless_unresponsive(node, prepared, ask_apis(node, listings, prepared)).await;
    let gave_up = answers.is_none();
    let (root, readiness) = match answers {
        Some(answers) => answers,
        None if observation.facts.has_admin_api => {
            let message = "Kong's workers crash or hang, and do not answer";
            let failure = Failure::new(Code::ADMIN_API_UNREACHABLE, message);
            (Err(failure), None)
        }
        None => (Ok(None), None),
    };

    let is_unreachable =
        matches!(&root, Err(failure) if failure.code == Code::ADMIN_API_UNREACHABLE);
    // Crashing workers may break the connection before the agent gives up waiting.
    observation.is_unresponsive =
        gave_up || (is_unreachable && node.health.lock().has_crash_or_stall());
    observe_loaded_plugins(node, prepared, root, observation);

    // A certificate may be why the Status API did not answer.
    let has_known_cause = observation.trouble.is_some() || gave_up;
    if readiness.is_none()
        && !has_known_cause
        && let Some(api) = node.status_api(prepared)
    {
        observation.trouble = api.check_certificates().await.err();
    }

    // `facts.posted` is `Some` only on a node that is configured through `POST /config`.
    if let Some(posted) = &mut observation.facts.posted {
        *posted = posted_watch
            .observe(
                node,
                prepared,
                readiness.as_ref(),
                &observation.facts.in_use,
            )
            .await;
    }

    observation.facts.ready = match readiness {
        Some(KongReadiness::Ready) => true,
        Some(KongReadiness::NotReady(_)) => false,
        // The Status API cannot tell. Kong counts as ready if its plugins are known and its
        // database is up.
        Some(KongReadiness::Unknown) | None => {
            observation.loaded.is_some() && node.database_outage.ongoing().is_none()
        }
    };
}

/// The answer to `GET /`, and Kong's readiness. Each is `None` if its API is missing or was not
/// asked.
async fn ask_apis(
    node: &KongNode,
    listings: &Listings,
    prepared: &KongEnv,
) -> (Result<Option<AdminRoot>, Failure>, Option<KongReadiness>) {
    if recheck_known_outage(node).await.is_some() {
        return (Ok(None), None);
    }
    let root = async {
        match node.admin_api(prepared) {
            Some(api) => listings.read_root(node, &api).await.map(Some),
            None => Ok(None),
        }
    };
    join(root, recent_readiness(node, prepared)).await
}

/// Takes the loaded plugins from `root`, the answer to `GET /`, or infers them if Kong cannot
/// tell.
fn observe_loaded_plugins(
    node: &KongNode,
    prepared: &KongEnv,
    root: Result<Option<AdminRoot>, Failure>,
    observation: &mut KongObservation,
) {
    // An outage of the database overrides any answer.
    match node.database_outage.ongoing().map_or(root, Err) {
        Ok(Some(root)) => {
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
        Err(failure) => {
            if failure.code == Code::DATABASE_UNREACHABLE {
                observation.loaded = infer_loaded_plugins(node, prepared);
            }
            observation.trouble.get_or_insert(failure);
        }
        // This node has no Admin API that the agent can use.
        Ok(None) => {
            if prepared.listener(Server::Admin) == KongListener::Unusable {
                let message = "the agent cannot use any listener of admin_listen; \
                    add one on 127.0.0.1 without proxy_protocol";
                observation
                    .trouble
                    .get_or_insert_with(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
            }
            observation.loaded = infer_loaded_plugins(node, prepared);
        }
    }
}

/// Infers the loaded plugins without the Admin API: from what the agent has verified these workers
/// to run, or from files that were prepared before they started. `None` when neither is known.
fn infer_loaded_plugins(
    node: &KongNode,
    prepared: &KongEnv,
) -> Option<BTreeMap<String, Option<String>>> {
    let tree = ProcessTree::of(node.prefix())?;
    let mut names = prepared.dialect.expand_bundled(&prepared.plugins().ok()?);
    match node.state_file.snapshot().proof_of(&tree) {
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
