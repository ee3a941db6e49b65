//! The agent protocol: domain to protobuf and back.
//!
//! Reading is strict: a message that gives no valid domain value is an error of the sender (`BAD_MESSAGE`).

mod traffic;

use crate::codes::Code;
use crate::configs::{ConfigReport, ConfigTask, HealReport};
use crate::fault::Fault;
use crate::method::Method;
use crate::name::{NodeId, PluginName};
use crate::nginx::NginxSetting;
use crate::operation_id::OperationId;
use crate::proto::agent as pb;
use crate::spec::{
    Entity, EntityReport, EntityTask, Failure, FoundPlugin, Grant, HoldSpec, KongFacts, KongRole, KongState,
    LatePlane, LostPlane, NodeSpec, NodeStatus, PluginSpec, PluginStatus, PostedConfig, ReleaseRef,
    SignaturePolicy, Stage, StepWord,
};
use crate::time::Timestamp;

fn bad(what: &str, why: impl std::fmt::Display) -> Fault {
    Fault::new(Code::BAD_MESSAGE, format!("{what}: {why}"))
        .hint("check that agent and control plane are of versions that fit")
}

fn name(s: &str) -> Result<PluginName, Fault> {
    PluginName::parse(s).map_err(|e| bad("plugin name", e.message))
}

impl From<Grant> for pb::Grant {
    fn from(g: Grant) -> Self {
        Self { index: g.index, offset: g.offset }
    }
}

fn grant(g: Option<pb::Grant>) -> Grant {
    g.map_or_else(Grant::default, |g| Grant { index: g.index, offset: g.offset })
}

impl From<&ReleaseRef> for pb::ReleaseRef {
    fn from(r: &ReleaseRef) -> Self {
        Self {
            version: r.version.clone(),
            digest: r.digest.to_string(),
            method: if r.method.is_store() { String::new() } else { r.method.name().into() },
            place: r.method.place().into(),
            make: r.method.makes(),
            nginx: r
                .nginx
                .iter()
                .map(|s| pb::NginxSetting { key: s.key.clone(), value: s.value.clone() })
                .collect(),
            set_nginx: r.set_nginx,
        }
    }
}

fn release(r: pb::ReleaseRef) -> Result<ReleaseRef, Fault> {
    let method = Method::parse(&r.method, &r.place, r.make).map_err(|e| bad("method", e.message))?;
    let setting = |s: &pb::NginxSetting| NginxSetting::new(&s.key, &s.value);
    let nginx = r.nginx.iter().map(setting).collect::<Result<_, _>>();
    Ok(ReleaseRef {
        digest: r.digest.parse().map_err(|e| bad("digest", e))?,
        version: r.version,
        method,
        nginx: nginx.map_err(|e| bad("nginx setting", e.message))?,
        set_nginx: r.set_nginx,
    })
}

fn releases<C: FromIterator<ReleaseRef>>(r: Vec<pb::ReleaseRef>) -> Result<C, Fault> {
    r.into_iter().map(release).collect()
}

impl From<&Failure> for pb::Failure {
    fn from(f: &Failure) -> Self {
        Self { code: f.code.to_string(), message: f.message.clone() }
    }
}

fn failure(f: pb::Failure) -> Failure {
    Failure { code: Code::parse(&f.code), message: f.message }
}

impl From<&NodeSpec> for pb::NodeSpec {
    fn from(s: &NodeSpec) -> Self {
        Self {
            node: s.node.to_string(),
            epoch: s.epoch,
            supersedes: s.supersedes,
            generation: s.generation,
            hash: s.hash(),
            plugins: s
                .plugins
                .iter()
                .map(|(plugin, p)| pb::PluginSpec {
                    plugin: plugin.to_string(),
                    grant: Some(p.grant.into()),
                    operation: p.operation.to_string(),
                    enabled: p.enabled.as_ref().map(Into::into),
                    staged: p.staged.iter().map(Into::into).collect(),
                    preflight: p.preflight.as_ref().map(Into::into),
                    boot: p.boot,
                    force_config: p.force_config,
                    adopt: p.adopt,
                })
                .collect(),
            task: s.task.as_ref().map(|t| pb::EntityTask {
                grant: Some(t.grant.into()),
                operation: t.operation.to_string(),
                plugin: t.plugin.to_string(),
                delete: t.delete.iter().cloned().collect(),
                attach: t.attach.iter().cloned().collect(),
                scan_only: t.scan_only,
            }),
            hold: s.hold.map(|h| pb::Hold { drain: h.drain }),
            configs: s.configs.as_ref().map(|t| pb::ConfigTask {
                grant: Some(t.grant.into()),
                revision: t.revision,
                set: t.set.to_string(),
                write: t.write,
                heal: t.heal,
                except: t.except.iter().cloned().collect(),
                held: t.held,
                refused: t.refused.iter().map(refused).collect(),
            }),
            secrets: s
                .secrets
                .iter()
                .map(|(plugin, paths)| pb::SecretFields {
                    plugin: plugin.clone(),
                    paths: paths.iter().cloned().collect(),
                })
                .collect(),
            watch: s.watch.iter().map(traffic::write_task).collect(),
            released: s.released,
            signers: s.signed.keys.iter().cloned().collect(),
            signed: s
                .signed
                .signatures
                .iter()
                .map(|(digest, signatures)| pb::SignedRelease {
                    digest: digest.to_string(),
                    signatures: signatures.iter().cloned().collect(),
                })
                .collect(),
        }
    }
}

impl TryFrom<pb::NodeSpec> for NodeSpec {
    type Error = Fault;

    fn try_from(s: pb::NodeSpec) -> Result<Self, Fault> {
        let mut plugins = std::collections::BTreeMap::new();
        for p in s.plugins {
            let spec = PluginSpec {
                grant: grant(p.grant),
                operation: OperationId::new(p.operation),
                enabled: p.enabled.map(release).transpose()?,
                staged: releases(p.staged)?,
                preflight: p.preflight.map(release).transpose()?,
                boot: p.boot,
                force_config: p.force_config,
                adopt: p.adopt,
            };
            if spec.enabled.as_ref().is_some_and(|e| !spec.staged.contains(e)) {
                return Err(bad("spec", format!("{} is to be enabled but not staged", p.plugin)));
            }
            plugins.insert(name(&p.plugin)?, spec);
        }
        let task = match s.task {
            None => None,
            Some(t) => Some(EntityTask {
                grant: grant(t.grant),
                operation: OperationId::new(t.operation),
                plugin: name(&t.plugin)?,
                delete: t.delete.into_iter().collect(),
                attach: t.attach.into_iter().collect(),
                scan_only: t.scan_only,
            }),
        };
        let node = NodeId::parse(&s.node).map_err(|e| bad("node id", e.message))?;
        let (epoch, supersedes) = (s.epoch, s.supersedes);
        let hold = s.hold.map(|h| HoldSpec { drain: h.drain });
        let configs = s.configs.map(config_task).transpose()?;
        let secrets = s.secrets.into_iter().map(|f| (f.plugin, f.paths.into_iter().collect())).collect();
        let signatures = s.signed.into_iter().map(|r| {
            let digest = r.digest.parse().map_err(|e| bad("digest", e))?;
            Ok((digest, r.signatures.into_iter().collect()))
        });
        let signatures = signatures.collect::<Result<_, Fault>>()?;
        let signed = SignaturePolicy { keys: s.signers.into_iter().collect(), signatures };
        let watch = s.watch.into_iter().map(traffic::read_task).collect::<Result<_, _>>()?;
        let generation = s.generation;
        let spec = Self {
            node,
            epoch,
            supersedes,
            generation,
            plugins,
            task,
            hold,
            configs,
            secrets,
            signed,
            watch,
            released: s.released,
        };
        if spec.hash() != s.hash {
            return Err(bad("spec", "the hash does not fit the content"));
        }
        Ok(spec)
    }
}

impl From<&NodeStatus> for pb::NodeStatus {
    fn from(s: &NodeStatus) -> Self {
        let k = &s.kong;
        Self {
            observed_generation: s.observed_generation,
            spec_hash: s.spec_hash.clone(),
            kong: Some(pb::KongFacts {
                version: k.version.clone(),
                state: k.state.into(),
                ready: k.ready,
                has_admin_api: k.has_admin_api,
                database: k.database.clone(),
                datastore: k.datastore.clone(),
                old_workers: k.old_workers,
                propagation_ms: k.propagation_ms,
                master_pid: k.master_pid,
                role: k.role.to_string(),
                cluster: k.cluster.clone(),
                in_use: k.in_use.iter().cloned().collect(),
                plane: k.plane.clone(),
                lost_planes: k.lost_planes.iter().cloned().map(lost).collect(),
                posted: k
                    .posted
                    .clone()
                    .map(|p| pb::PostedConfig { awaited: p.awaited, advice: p.advice.into_iter().collect() }),
                plugins: k.plugins.clone(),
                plugins_origin: k.plugins_origin.clone(),
                reloads: k.reloads,
            }),
            plugins: s.plugins.iter().map(|(plugin, p)| plugin_status(plugin, p)).collect(),
            task: s.task.as_ref().map(|t| pb::EntityReport {
                grant: Some(t.grant.into()),
                operation: t.operation.to_string(),
                plugin: t.plugin.as_ref().map(ToString::to_string).unwrap_or_default(),
                scans: t.scans,
                empty_in_a_row: t.empty_in_a_row,
                entities: t.entities.iter().map(Into::into).collect(),
                waiting: t.waiting.as_ref().map(Into::into),
                saved: t.saved.map(|d| d.to_string()).unwrap_or_default(),
                attached_in_a_row: t.attached_in_a_row,
                refused: t.refused.iter().map(refused).collect(),
                late: t.late.iter().map(late).collect(),
            }),
            conditions: s
                .conditions
                .iter()
                .map(|c| pb::Condition { code: c.code.to_string(), message: c.message.clone() })
                .collect(),
            found: s.found.iter().map(found).collect(),
            drained: s.drained,
            traffic: s.traffic.as_ref().map(Into::into),
            served: None,
            configures: s.configures,
            configs: s.configs.as_ref().map(|r| pb::ConfigReport {
                grant: Some(r.grant.into()),
                revision: r.revision,
                scans: r.scans,
                differing: r.differing,
                pending: r.pending,
                first: r.first.clone(),
                refused: r.refused.iter().map(refused).collect(),
                waiting: r.waiting.as_ref().map(Into::into),
                except: r.except.iter().cloned().collect(),
                healed: r.healed.as_ref().map(|h| pb::Healed { at_ms: h.at.0, what: h.what.clone() }),
                late: r.late.iter().map(late).collect(),
            }),
        }
    }
}

impl From<&Entity> for pb::Entity {
    fn from(e: &Entity) -> Self {
        Self {
            id: e.id.clone(),
            scope: e.scope.clone(),
            target: e.target.clone(),
            workspace: e.workspace.clone(),
        }
    }
}

fn late(plane: &LatePlane) -> pb::LatePlane {
    pb::LatePlane { id: plane.id.clone(), name: plane.name.clone(), connected: plane.connected }
}

fn lost(LostPlane { id, name, recent, incompatible }: LostPlane) -> pb::LostPlane {
    pb::LostPlane { id, name, recent, incompatible }
}

fn lost_plane(pb::LostPlane { id, name, recent, incompatible }: pb::LostPlane) -> LostPlane {
    LostPlane { id, name, recent, incompatible }
}

fn late_plane(plane: pb::LatePlane) -> LatePlane {
    LatePlane { id: plane.id, name: plane.name, connected: plane.connected }
}

fn refused((id, why): (&String, &Failure)) -> pb::RefusedEntity {
    pb::RefusedEntity { id: id.clone(), why: Some(why.into()) }
}

fn found(f: &FoundPlugin) -> pb::FoundPlugin {
    pb::FoundPlugin {
        plugin: f.plugin.to_string(),
        version: f.version.clone(),
        digest: f.digest.map(|d| d.to_string()).unwrap_or_default(),
        dir: f.dir.clone(),
        loaded: f.loaded,
        method: f.placed.as_ref().map(|m| m.name().to_owned()).unwrap_or_default(),
        place: f.placed.as_ref().map(|m| m.place().to_owned()).unwrap_or_default(),
        make: f.placed.as_ref().is_some_and(Method::makes),
        external: f.external,
    }
}

fn found_plugin(f: pb::FoundPlugin) -> Result<FoundPlugin, Fault> {
    let placed = (!f.method.is_empty()).then(|| Method::parse(&f.method, &f.place, f.make));
    let digest = (!f.digest.is_empty()).then(|| f.digest.parse().map_err(|e| bad("digest", e)));
    Ok(FoundPlugin {
        plugin: name(&f.plugin)?,
        version: f.version,
        digest: digest.transpose()?,
        dir: f.dir,
        loaded: f.loaded,
        external: f.external,
        placed: placed.transpose().map_err(|e| bad("method", e.message))?,
    })
}

fn plugin_status(plugin: &PluginName, p: &PluginStatus) -> pb::PluginStatus {
    pb::PluginStatus {
        plugin: plugin.to_string(),
        grant: Some(p.grant.into()),
        stage: p.stage.into(),
        loaded: p.loaded.as_ref().map(Into::into),
        staged: p.staged.iter().map(Into::into).collect(),
        preflighted: p.preflighted.as_ref().map(Into::into),
        word: p.word.into(),
        failure: p.failure.as_ref().map(Into::into),
        waiting: p.waiting.as_ref().map(Into::into),
        old_workers: p.old_workers,
    }
}

impl TryFrom<pb::NodeStatus> for NodeStatus {
    type Error = Fault;

    fn try_from(s: pb::NodeStatus) -> Result<Self, Fault> {
        let k = s.kong.unwrap_or_default();
        let mut plugins = std::collections::BTreeMap::new();
        for p in s.plugins {
            let status = PluginStatus {
                grant: grant(p.grant),
                stage: Stage::parse(&p.stage).ok_or_else(|| bad("stage", &p.stage))?,
                loaded: p.loaded.map(release).transpose()?,
                staged: releases(p.staged)?,
                preflighted: p.preflighted.map(release).transpose()?,
                word: StepWord::parse(&p.word).unwrap_or_default(),
                failure: p.failure.map(failure),
                waiting: p.waiting.map(failure),
                old_workers: p.old_workers,
            };
            plugins.insert(name(&p.plugin)?, status);
        }
        Ok(Self {
            observed_generation: s.observed_generation,
            spec_hash: s.spec_hash,
            kong: KongFacts {
                version: k.version,
                state: KongState::parse(&k.state).unwrap_or_default(),
                ready: k.ready,
                has_admin_api: k.has_admin_api,
                database: k.database,
                datastore: k.datastore,
                old_workers: k.old_workers,
                propagation_ms: k.propagation_ms,
                master_pid: k.master_pid,
                role: KongRole::parse(&k.role),
                cluster: k.cluster,
                in_use: k.in_use.into_iter().collect(),
                plane: k.plane,
                lost_planes: k.lost_planes.into_iter().map(lost_plane).collect(),
                posted: k
                    .posted
                    .map(|p| PostedConfig { awaited: p.awaited, advice: p.advice.into_iter().collect() }),
                plugins: k.plugins,
                plugins_origin: k.plugins_origin,
                reloads: k.reloads,
            },
            shipped: Default::default(),
            plugins: plugins.into(),
            task: s.task.map(report).transpose()?,
            conditions: s
                .conditions
                .into_iter()
                .map(|c| Failure::new(Code::parse(&c.code), c.message))
                .collect(),
            found: s.found.into_iter().map(found_plugin).collect::<Result<_, _>>()?,
            drained: s.drained,
            configures: s.configures,
            configs: s.configs.map(config_report),
            traffic: s.traffic.map(TryInto::try_into).transpose()?,
        })
    }
}

fn refused_entity(r: pb::RefusedEntity) -> (String, Failure) {
    (r.id, failure(r.why.unwrap_or_default()))
}

fn config_task(t: pb::ConfigTask) -> Result<ConfigTask, Fault> {
    Ok(ConfigTask {
        grant: grant(t.grant),
        revision: t.revision,
        set: t.set.parse().map_err(|e| bad("digest", e))?,
        write: t.write,
        heal: t.heal,
        except: t.except.into_iter().collect(),
        held: t.held,
        refused: t.refused.into_iter().map(refused_entity).collect(),
    })
}

fn config_report(r: pb::ConfigReport) -> ConfigReport {
    ConfigReport {
        grant: grant(r.grant),
        revision: r.revision,
        scans: r.scans,
        differing: r.differing,
        pending: r.pending,
        first: r.first,
        refused: r.refused.into_iter().map(refused_entity).collect(),
        waiting: r.waiting.map(failure),
        except: r.except.into_iter().collect(),
        healed: r.healed.map(|h| HealReport { at: Timestamp(h.at_ms), what: h.what }),
        late: r.late.into_iter().map(late_plane).collect(),
    }
}

fn report(t: pb::EntityReport) -> Result<EntityReport, Fault> {
    let saved = (!t.saved.is_empty()).then(|| t.saved.parse().map_err(|e| bad("digest", e)));
    Ok(EntityReport {
        grant: grant(t.grant),
        operation: OperationId::new(t.operation),
        plugin: if t.plugin.is_empty() { None } else { Some(name(&t.plugin)?) },
        scans: t.scans,
        empty_in_a_row: t.empty_in_a_row,
        entities: t
            .entities
            .into_iter()
            .map(|e| Entity {
                id: e.id,
                scope: e.scope,
                target: e.target,
                body: String::new(),
                workspace: e.workspace,
            })
            .collect(),
        waiting: t.waiting.map(failure),
        saved: saved.transpose()?,
        attached_in_a_row: t.attached_in_a_row,
        refused: t.refused.into_iter().map(refused_entity).collect(),
        late: t.late.into_iter().map(late_plane).collect(),
    })
}
