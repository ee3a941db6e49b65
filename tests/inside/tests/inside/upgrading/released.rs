//! Today's code opens the data that every release has stored, and loses none of it.
//!
//! tests/released has an archive from each release: the stores of three members, the state of
//! their agents, a backup, and what that release's commands printed.
//!
//! The certificates and tokens in the data are never compared with the clock, so the tests outlive
//! them.

mod killed;
mod local;
mod paused;
mod protocol;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kctl_kong_adapter::adapter_state::AdapterState;
use kctl_net::connection::Io;
use kctl_net::network::{IoFuture, Listener, Network, dialer};
use kctl_net::tls::{Alpn, Authority, CERTIFICATE_LIFETIME, Keys, Material, Token, new_key};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::format::Format;
use kctl_protocol::proto::v1::{AuditRequest, ChangeView, ConfigComparison};
use kctl_raft::{Consensus, ConsensusConfig, Sled};
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use kctl_storage::artifacts::{Artifacts, MemberKeys};
use kctl_storage::backup::read::inspect;
use kctl_storage::vault::Vault;
use kctl_tests::wait::until_async;
use kctl_views::ViewSources;
use prost::Message as _;
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Server, Uri};

/// The commits that wrote the archives.
const RELEASES: [&str; 7] = [
    "e9eeed9", "e15a81a", "4fc29cf", "32f999f", "4438af0", "ca7d861", "e9a690f",
];

/// Each backup, as its commit and its path in the archive.
fn list_backups() -> impl Iterator<Item = (&'static str, &'static str)> {
    let of_clusters = RELEASES.into_iter().map(|commit| (commit, "backup.tar"));
    // Only these have changes of several steps, and reports of rehearsals.
    of_clusters.chain([
        (local::V0_5, "local/backup.tar"),
        (local::V0_6, "paused/backup.tar"),
    ])
}

/// The unpacked archive of a release.
struct ReleaseArchive(TempDir);

impl ReleaseArchive {
    fn unpack(commit: &str) -> Self {
        let archive =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../released/{commit}.tar.gz"));
        let dir = tempfile::tempdir().unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(File::open(archive).unwrap()))
            .unpack(&dir)
            .unwrap();
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(name)).unwrap()).unwrap()
    }

    /// Starts the members on their stores, and waits until each has replayed its log up to the
    /// entry of the backup.
    async fn start_members(&self) -> Vec<(Consensus, Vault)> {
        let network = Arc::new(InMemoryNetwork::new());
        let mut members = Vec::new();
        for id in 1..=3 {
            let dir = self.path(&format!("members/{id}"));
            let dialer = dialer(network.clone(), false).with_keys(network.keys.clone());
            let config = ConsensusConfig::new(id, dir.clone(), BTreeMap::new());
            let (consensus, service) = Consensus::open(config, &Sled, dialer.clone())
                .await
                .unwrap();
            let incoming = network.accept(&consensus.members()[&id].address.raft);
            tokio::spawn(
                Server::builder()
                    .add_service(service)
                    .serve_with_incoming(incoming),
            );

            let keys = Keys::new(
                Material::load(&dir.join("certificates"))
                    .unwrap()
                    .unwrap_or_default(),
            )
            .unwrap();
            let member_keys = MemberKeys {
                keys,
                sealing_keys: Vec::new(),
            };
            let artifacts = Artifacts::open(&dir, consensus.clone(), dialer, member_keys).unwrap();
            members.push((
                consensus.clone(),
                Vault::new(Vec::new(), artifacts, consensus),
            ));
        }

        let index = inspect(&self.path("backup.tar")).unwrap().manifest.index;
        let have_replayed = || {
            members
                .iter()
                .all(|(consensus, _)| consensus.applied_index() >= index)
        };
        until_async("the logs to be applied", || async {
            have_replayed().then_some(())
        })
        .await;
        members
    }
}

/// Connects the members without sockets, because the ports in their stores may be in use.
#[derive(Debug)]
struct InMemoryNetwork {
    /// By port.
    listeners: Mutex<BTreeMap<Option<u16>, UnboundedSender<io::Result<Io>>>>,
    /// In place of the stored certificates, which expire.
    keys: Keys,
}

impl InMemoryNetwork {
    fn new() -> Self {
        let authority = Authority::new(None).unwrap();
        let (key, request) = new_key().unwrap();
        let chain = authority
            .issue(
                &CertificateSubject::Member(1).into(),
                &request,
                &[],
                CERTIFICATE_LIFETIME,
            )
            .unwrap();
        let material = Material {
            chain,
            key,
            trusted: authority.certificate,
            ..Material::default()
        };
        Self {
            listeners: Mutex::default(),
            keys: Keys::new(material).unwrap(),
        }
    }

    fn accept(&self, url: &str) -> UnboundedReceiverStream<io::Result<Io>> {
        let (listener, incoming) = unbounded_channel();
        self.listeners
            .lock()
            .unwrap()
            .insert(url.parse::<Uri>().unwrap().port_u16(), listener);
        incoming.into()
    }
}

impl Network for InMemoryNetwork {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        let listener = self.listeners.lock().unwrap().get(&uri.port_u16()).cloned();
        let keys = self.keys.clone();
        Box::pin(async move {
            let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (client_end, server_end) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                let accepted = match uri.scheme_str() {
                    Some("https") => keys
                        .accept(Box::new(server_end), Alpn::Grpc)
                        .await
                        .map(|(io, _)| io),
                    _ => Ok(Box::new(server_end) as Io),
                };
                listener.send(accepted).is_ok()
            });
            Ok(Box::new(client_end) as Io)
        })
    }

    fn listen(&self, _: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        Box::pin(async { Err(io::ErrorKind::NetworkUnreachable.into()) })
    }
}

/// Checks that `current` has every field of `recorded`, with the same name and value. It may have
/// more.
fn assert_no_field_lost(recorded: &Value, current: &impl Serialize, location: &str) {
    match (recorded, serde_json::to_value(current).unwrap()) {
        (Value::Object(recorded), Value::Object(current)) => {
            for (name, value) in recorded {
                let location = format!("{location}.{name}");
                assert_no_field_lost(
                    value,
                    current
                        .get(name)
                        .unwrap_or_else(|| panic!("{location} is lost")),
                    &location,
                );
            }
        }
        (Value::Array(recorded), Value::Array(current)) if recorded.len() == current.len() => {
            for (recorded, current) in recorded.iter().zip(&current) {
                assert_no_field_lost(recorded, current, location);
            }
        }
        (recorded, current) => assert_eq!(*recorded, current, "{location}"),
    }
}

/// Decodes a state without kctl's types, which would silently drop the fields that they lack.
fn decode_untyped(state: &[u8]) -> Value {
    fn json(value: rmpv::Value) -> Value {
        match value {
            rmpv::Value::Map(map) => map
                .into_iter()
                .map(|(key, value)| (key.to_string(), json(value)))
                .collect(),
            rmpv::Value::Array(list) => list.into_iter().map(json).collect(),
            other => other.to_string().into(),
        }
    }

    // The MessagePack value follows a header of one byte.
    let mut fields = json(rmpv::decode::read_value(&mut &state[1..]).unwrap());
    // The header says the same.
    fields.as_object_mut().unwrap().remove("\"feature_level\"");
    fields
}

#[test]
fn a_backup_opens_and_loses_no_field() {
    for (commit, file) in list_backups() {
        let backup = ReleaseArchive::unpack(commit);
        let mut archive = tar::Archive::new(File::open(backup.path(file)).unwrap());
        let mut parts = archive.entries().unwrap().map(Result::unwrap);
        let mut stored = Vec::new();
        parts
            .find(|part| *part.path_bytes() == *b"state")
            .unwrap()
            .read_to_end(&mut stored)
            .unwrap();

        let state = inspect(&backup.path(file)).unwrap().state;
        assert_eq!(state.encoded().unwrap()[0], stored[0], "{commit}");
        assert_no_field_lost(
            &decode_untyped(&stored),
            &decode_untyped(&state.encoded().unwrap()),
            commit,
        );
    }
}

#[tokio::test]
async fn every_log_replays_to_the_state_that_the_release_had() {
    for commit in RELEASES {
        let released = ReleaseArchive::unpack(commit);
        let backup = inspect(&released.path("backup.tar")).unwrap().state;
        for (consensus, _) in released.start_members().await {
            assert_eq!(
                consensus.capture().state,
                backup,
                "{commit}, member {}",
                consensus.id()
            );
        }
    }
}

#[test]
fn operations_history_and_audit_show_what_the_release_showed() {
    for commit in RELEASES {
        let released = ReleaseArchive::unpack(commit);
        let state = &migrate(inspect(&released.path("backup.tar")).unwrap().state);
        let sources = ViewSources {
            state,
            fleet: &Default::default(),
            report: &Default::default(),
            now: state.clock,
        };

        for recorded in released.json("operations.json").as_array().unwrap() {
            assert_no_field_lost(
                recorded,
                &sources.operation(&state.operations[recorded["id"].as_str().unwrap()]),
                commit,
            );
        }
        for plugin in ["alpha", "gamma"] {
            let history = &state.groups[&"default".parse().unwrap()].history;
            let current = history[&plugin.parse().unwrap()].iter();
            let current = current.map(|entry| (entry.operation.as_str(), entry.version.as_str()));
            let recorded = released.json(&format!("history-{plugin}.json"));
            let recorded = recorded.as_array().unwrap().iter().map(|entry| {
                (
                    entry["operation"].as_str().unwrap(),
                    entry["version"].as_str().unwrap(),
                )
            });
            assert_eq!(
                Vec::from_iter(current),
                Vec::from_iter(recorded),
                "{commit}"
            );
        }
        let archive = fs::read_to_string(released.path("audit.jsonl")).unwrap();
        let recorded = archive
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap())
            .collect();
        let mut records = kctl_views::audit(state, state.clock, &AuditRequest::default()).records;
        assert_eq!(records.pop().unwrap().verb, "cluster.migrate");
        assert_no_field_lost(&recorded, &records, commit);

        let file = released.path("audit.jsonl");
        kctl_tests::daemon::Workstation::default()
            .kctl(&["audit", "verify", "--file", file.to_str().unwrap()])
            .ok();
    }
}

fn list_changes(state: &ClusterState) -> Vec<ChangeView> {
    let sources = ViewSources {
        state,
        fleet: &Default::default(),
        report: &Default::default(),
        now: state.clock,
    };
    sources.changes(&"default".parse().unwrap(), |_| true)
}

/// Migrates the state as its first leader does, except for the encrypted files.
fn migrate(mut state: ClusterState) -> ClusterState {
    let at = LogStamp {
        index: state.generation + 1,
        offset: 0,
        proposed_at: state.clock,
    };
    let migration = Default::default();
    apply(&mut state, at, Command::Migrate { migration }).unwrap();
    state
}

#[test]
fn after_the_migration_all_that_a_release_did_belongs_to_a_change() {
    for (commit, file) in list_backups() {
        let released = ReleaseArchive::unpack(commit);
        let state = migrate(inspect(&released.path(file)).unwrap().state);
        let changes = list_changes(&state);
        let removal = changes
            .iter()
            .find(|change| change.kind == "remove" && change.touches("gamma"))
            .expect(commit);
        assert_ne!(removal.author, "", "{commit}");
        assert!(removal.undoable, "{commit}");

        for group in state.groups.values() {
            for revision in group.history.values().flatten() {
                let change = group.change_of_operation(&revision.operation);
                assert!(change.is_some(), "{commit}: {revision:?}");
            }
            for revision in &group.configs.revisions {
                let change = group.change_of_revision(revision.number);
                assert!(change.is_some(), "{commit}: {revision:?}");
            }
        }
    }
}

#[tokio::test]
async fn sealed_data_opens_and_tokens_keep_their_validity() {
    for commit in RELEASES {
        let released = ReleaseArchive::unpack(commit);
        let (consensus, vault) = released.start_members().await.remove(0);
        let state: ClusterState = consensus.capture().state;
        vault.check().await.unwrap();

        // The removal of `gamma` saved one entity, encrypted.
        let saved = vault
            .load_and_unseal("default/gamma", state.saved_entities().first().unwrap())
            .await
            .unwrap();
        assert_eq!(
            kctl_protocol::saved_entities::decode(&saved).unwrap().len(),
            1
        );
        // The rest exists only in the archives of encrypted clusters.
        if !state.access.is_secured() {
            continue;
        }

        for revision in &state.groups.values().next().unwrap().configs.revisions {
            let set = vault
                .load_and_unseal("default/configurations", &revision.set)
                .await
                .unwrap();
            let config_set: kctl_kong_config::exchange::ConfigSet =
                serde_json::from_slice(&set).unwrap();
            assert_no_field_lost(
                &serde_json::from_slice(&set).unwrap(),
                &config_set,
                "configurations",
            );

            let records_edits = state.format() >= Format(6);
            assert_eq!(revision.edits.is_some(), records_edits, "{commit}");
            if let Some(edits) = &revision.edits {
                let values = vault
                    .load_and_unseal("default/edits", &edits.values)
                    .await
                    .unwrap();
                let comparison = ConfigComparison::decode(&values[..]).unwrap();
                // Decoding drops unknown fields, so equal bytes show that none is lost.
                assert_eq!(comparison.encode_to_vec(), values, "{commit}");
            }
        }
        assert!(
            vault
                .unseal("certificate authority", &state.access.authorities[0].key)
                .unwrap()
                .starts_with(b"-----")
        );

        let check_token = |file| {
            let token: Token = released.json(file)["token"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap();
            state
                .access
                .find(&token.id(), &token.hash(), state.clock)
                .map(drop)
                .map_err(|fault| fault.code)
        };
        assert_eq!(check_token("viewer.json"), Ok(()));
        assert_eq!(check_token("revoked.json"), Err(Code::TOKEN_REVOKED));
    }
}

#[test]
fn the_state_of_agents_opens_and_loses_no_field() {
    for commit in RELEASES {
        let released = ReleaseArchive::unpack(commit);
        let state = inspect(&released.path("backup.tar")).unwrap().state;
        for node in state.nodes.keys() {
            let dir = released.path(&format!("agents/{node}"));
            let stored = fs::read_to_string(dir.join("ledger")).unwrap();
            let record = Ledger::peek(&dir).unwrap();
            // The ledger's first line is its checksum.
            assert_no_field_lost(
                &serde_json::from_str(stored.split_once('\n').unwrap().1).unwrap(),
                &record,
                commit,
            );
            // Another hash would make the agent reject the spec that it has.
            let spec = kctl_state::desired::node_spec(&state, node);
            assert_eq!(spec.hash(), record.spec.unwrap().hash(), "{commit}, {node}");

            let adapter_state = released.json(&format!("agents/{node}/kong.json"));
            assert_no_field_lost(
                &adapter_state,
                &serde_json::from_value::<AdapterState>(adapter_state.clone()).unwrap(),
                commit,
            );
            let material = Material::load(&dir.join("certificates"))
                .unwrap()
                .unwrap_or_default();
            assert_eq!(
                Keys::new(material).unwrap().can_serve(),
                state.access.is_secured()
            );
        }
    }
}
