//! A simulated user, who installs, upgrades, configures and removes one plugin again and again.
//!
//! During the faults an operation may fail. Once they have stopped, the next one must succeed, and
//! the user checks that every node has what the control plane reported.
//!
//! The user keeps an *expectation* in the shared [`World`]: what it has requested, and what should
//! be installed. The invariants compare the nodes with that. An *entity* is a plugin configuration
//! in Kong. Labels such as `I9` name the invariants in invariants.md.

mod calls;
mod verify;

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use kctl_net::network::{Dialer, dialer};
use kctl_package::Package;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1::node_service_client::NodeServiceClient;
use kctl_protocol::proto::v1::operation_service_client::OperationServiceClient;
use kctl_protocol::proto::v1::{
    GetOperationRequest, ListNodesRequest, OperationView, RolloutPolicy,
};
use kctl_protocol::spec::Entity;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use crate::chaos::{MEMBERS, NODES};
use crate::network::SimulatedNetwork;
use crate::run::url;
use crate::world::{PluginRequest, SharedWorld, World, lock, now_ms};

/// After the faults every request must be done within this time.
const LIVENESS_TIMEOUT_MS: u64 = 150_000;

/// The probability that the next operation on an installed plugin is a removal, not an upgrade.
const REMOVE_PROBABILITY: f64 = 0.5;
/// The probability that the user configures the plugin after an install.
const CONFIGURE_PROBABILITY: f64 = 0.7;
/// The probability that a release does not load on one node.
const POISON_PROBABILITY: f64 = 0.12;
/// The probability that the user means to abort a removal, and then that of doing so at each poll.
const ABORT_PROBABILITY: f64 = 0.2;
const ABORT_NOW_PROBABILITY: f64 = 0.3;

/// A violated invariant, which ends the run.
type Violation = String;

/// A user with one plugin, which no other user touches.
pub struct Person {
    plugin: PluginName,
    world: SharedWorld,
    rng: SmallRng,
    dialer: Dialer,
    /// The URL of the member that probably leads.
    leader: String,
    /// Selects the next member to try.
    failed_calls: usize,
    /// Minor version of the newest release.
    minor: u32,
}

impl std::fmt::Debug for Person {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the user of {}", self.plugin)
    }
}

impl Person {
    pub fn new(plugin: &str, world: SharedWorld, rng: SmallRng) -> Self {
        let allow_insecure = true;
        Self {
            plugin: plugin.parse().expect("a valid name"),
            world,
            rng,
            dialer: dialer(Arc::new(SimulatedNetwork), allow_insecure),
            leader: url(MEMBERS[0]),
            failed_calls: 0,
            minor: 0,
        }
    }

    /// Runs until an operation that began after the faults has succeeded and every node has its
    /// result.
    ///
    /// # Errors
    /// The invariant that was violated.
    pub async fn run(mut self) -> Result<(), Violation> {
        self.wait_for_nodes().await?;
        loop {
            let faults_stopped = self.world().faults_stopped;
            let ended = self.run_operation(faults_stopped).await?;
            match ended {
                Some(view) if faults_stopped && view.phase != "Succeeded" => {
                    return Err(format!(
                        "liveness: without faults {} ended {}: {:?}",
                        view.kind, view.phase, view.error
                    ));
                }
                Some(_) if faults_stopped => return self.wait_for_convergence().await,
                _ => self.sleep_random(50..2_000).await,
            }
        }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        lock(&self.world)
    }

    async fn sleep_random(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(ms))).await;
    }

    /// Whether a request takes too long, although the faults have ended.
    fn is_overdue(&self, since: u64) -> bool {
        self.world().faults_stopped && now_ms() > since + LIVENESS_TIMEOUT_MS
    }

    /// Waits until all nodes have registered.
    async fn wait_for_nodes(&mut self) -> Result<(), Violation> {
        let since = now_ms();
        loop {
            let listed = self.call(|channel| async {
                NodeServiceClient::new(channel)
                    .list(ListNodesRequest::default())
                    .await
            });
            if listed
                .await
                .is_ok_and(|list| list.nodes.len() == NODES.len())
            {
                return Ok(());
            }
            if self.is_overdue(since) {
                return Err("liveness: not all nodes are known".into());
            }
            self.sleep_random(100..500).await;
        }
    }

    /// Runs one operation to its end; `None` if it was rejected.
    async fn run_operation(
        &mut self,
        faults_stopped: bool,
    ) -> Result<Option<OperationView>, Violation> {
        let installed = self.world().expectation(&self.plugin).installed;
        let request_id = uuid(self.rng.random());
        let (request, operation_id) = match installed {
            Some(digest) if self.rng.random_bool(REMOVE_PROBABILITY) => {
                self.record_request(PluginRequest::Remove(digest));
                (
                    PluginRequest::Remove(digest),
                    self.remove(request_id).await?,
                )
            }
            _ => {
                let package = self.new_package(faults_stopped);
                let request = PluginRequest::Install(package.digest());
                self.record_request(request);
                (
                    request,
                    self.install(&package, request_id, faults_stopped).await?,
                )
            }
        };
        let Some(id) = operation_id else {
            self.world().expectation(&self.plugin).request = None;
            return Ok(None);
        };

        let view = self.wait_for_end(&id, request, faults_stopped).await?;
        self.record_result(request, &view);
        if view.phase == "Succeeded"
            && matches!(request, PluginRequest::Install(_))
            && self.rng.random_bool(CONFIGURE_PROBABILITY)
        {
            self.configure();
        }
        Ok(Some(view))
    }

    /// Tells the checks of invariants what the user has asked for.
    fn record_request(&self, request: PluginRequest) {
        let mut world = self.world();
        world.log(format!("{}: {request:?}", self.plugin));
        let expected = world.expectation(&self.plugin);
        expected.request = Some(request);
        if let PluginRequest::Install(digest) = request {
            expected.attempted_releases.insert(digest);
        }
    }

    /// Updates the expectations with an ended operation, and checks the plugin's entities.
    fn record_result(&self, request: PluginRequest, view: &OperationView) {
        let mut world = self.world();
        let error_code = view
            .error
            .as_ref()
            .map(|error| error.code.clone())
            .unwrap_or_default();
        world.log(format!(
            "{}: {} {} {error_code}",
            self.plugin, view.kind, view.phase
        ));
        let expected = world.expectation(&self.plugin);
        expected.request = None;
        let entity_ids = expected.entity_ids.clone();
        let outcome = match (view.phase.as_str(), request) {
            ("Succeeded", PluginRequest::Install(digest)) => {
                let upgraded = expected.installed.replace(digest).is_some();
                expected.attempted_releases.clear();
                if upgraded {
                    "upgrades succeeded"
                } else {
                    "installs succeeded"
                }
            }
            ("Succeeded", PluginRequest::Remove(_)) => {
                expected.installed = None;
                expected.entity_ids.clear();
                expected.attempted_releases.clear();
                "removals succeeded"
            }
            (_, PluginRequest::Install(_)) => "installs and upgrades rolled back",
            (_, PluginRequest::Remove(_)) => "removals aborted by a person",
        };
        world.count(outcome);

        // A successful removal deletes the entities. After any other result they must still exist.
        let is_removed = view.phase == "Succeeded" && matches!(request, PluginRequest::Remove(_));
        let should_exist = !is_removed;
        for id in &entity_ids {
            let exists = world.entities.contains_key(id);
            if exists != should_exist {
                let presence = if exists { "is there" } else { "is not there" };
                world.report_violation(
                    "I9",
                    format!("{id} of {} {presence} after {outcome}", self.plugin),
                );
                return;
            }
        }
    }

    /// A new release. Before the faults end, it sometimes does not load on one of the nodes.
    fn new_package(&mut self, faults_stopped: bool) -> Package {
        self.minor += 1;
        let version = format!("0.{}.0", self.minor);
        // The simulated Kong of the named node rejects a handler with this comment.
        let poison = if !faults_stopped && self.rng.random_bool(POISON_PROBABILITY) {
            format!(
                "-- poison for {}\n",
                NODES[self.rng.random_range(0..NODES.len())]
            )
        } else {
            String::new()
        };
        let handler =
            format!("{poison}return {{ PRIORITY = 801, VERSION = \"{version}\" }}\n").into_bytes();
        let schema =
            format!("return {{ name = \"{}\", fields = {{}} }}\n", self.plugin).into_bytes();
        let files = vec![
            ("handler.lua".to_owned(), handler.clone()),
            ("schema.lua".to_owned(), schema),
        ];
        let mut package = Package::new(self.plugin.clone(), files).expect("a good package");
        package.version = version;
        self.world().releases.insert(package.digest(), handler);
        package
    }

    fn random_policy(&mut self, faults_stopped: bool) -> RolloutPolicy {
        let wave_plans: [&[&str]; 3] = [&["100%"], &["1", "100%"], &["1", "25%", "100%"]];
        let waves = wave_plans[self.rng.random_range(0..wave_plans.len())];
        // Without faults the operation must succeed, so it gets the longest deadline.
        let deadline_ms = if faults_stopped {
            300_000
        } else {
            [8_000, 60_000, 300_000][self.rng.random_range(0..3)]
        };
        RolloutPolicy {
            waves: waves.iter().map(|wave| (*wave).to_owned()).collect(),
            max_parallel: self.rng.random_range(1..=2).to_string(),
            node_deadline_ms: deadline_ms,
            ..RolloutPolicy::default()
        }
    }

    /// Polls an operation until it ends. Retries it when it pauses, and sometimes aborts a removal.
    async fn wait_for_end(
        &mut self,
        id: &str,
        request: PluginRequest,
        faults_stopped: bool,
    ) -> Result<OperationView, Violation> {
        let since = now_ms();
        let mut wants_to_abort = !faults_stopped
            && matches!(request, PluginRequest::Remove(_))
            && self.rng.random_bool(ABORT_PROBABILITY);
        loop {
            self.sleep_random(200..600).await;
            let get = GetOperationRequest { id: id.to_owned() };
            let result = self
                .call(|channel| async { OperationServiceClient::new(channel).get(get).await })
                .await;
            let view = match result {
                Ok(view) => view,
                // Durability (I4): an acknowledged operation is never lost.
                Err(fault) if fault.code.as_str().contains("NOT_FOUND") => {
                    return Err(format!(
                        "I4: {id} of {} was acknowledged: {fault}",
                        self.plugin
                    ));
                }
                Err(fault) if self.is_overdue(since) => {
                    return Err(format!("liveness: no member knows {id}: {fault}"));
                }
                Err(_) => continue,
            };

            if has_ended(&view) {
                return Ok(view);
            }
            if view.phase == "Paused" {
                self.retry(id).await;
            } else if self.is_overdue(since) {
                return Err(format!(
                    "liveness: {} {} stands at {}: {:?}",
                    self.plugin, view.kind, view.phase, view.waiting_on
                ));
            } else if wants_to_abort && self.rng.random_bool(ABORT_NOW_PROBABILITY) {
                wants_to_abort = false;
                self.abort(id).await;
            }
        }
    }

    /// Creates an entity of the plugin, on a node whose Admin API answers.
    fn configure(&mut self) {
        let id = uuid(self.rng.random());
        let mut world = self.world();
        let can_configure = world
            .nodes
            .values()
            .any(|node| node.has_admin_api() && node.kong.loaded.contains_key(&self.plugin));
        if !can_configure {
            return;
        }
        let entity = Entity {
            id: id.clone(),
            scope: "global".into(),
            target: String::new(),
            body: serde_json::json!({ "id": id, "name": self.plugin.as_str() }).to_string(),
            workspace: "default".into(),
        };
        world.log(format!("{}: configured as {id}", self.plugin));
        world.count("plugins configured");
        world
            .expectation(&self.plugin)
            .entity_ids
            .insert(id.clone());
        world.entities.insert(id, (self.plugin.clone(), entity));
    }
}

fn has_ended(view: &OperationView) -> bool {
    matches!(
        view.phase.as_str(),
        "Succeeded" | "Failed" | "Aborted" | "Compensated"
    )
}

/// A UUID of version 4.
fn uuid(bits: u128) -> String {
    // Set the version (4) and the variant (binary 10).
    let bits = (bits & !(0xf << 76) & !(0x3 << 62)) | (0x4 << 76) | (0x2 << 62);
    let hex = format!("{bits:032x}");
    format!(
        "{}-{}-{}-{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..]
    )
}
