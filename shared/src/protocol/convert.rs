//! The agent protocol: domain to protobuf and back.
//!
//! Reading is strict: a message that gives no valid domain value is an error of the sender (`BAD_MESSAGE`).

mod traffic;
mod wire;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::wire::{Entry, Wire, entry, message};
use crate::codes::Code;
use crate::configs::{ConfigReport, ConfigTask, DroppedValues, HealReport};
use crate::digest::Digest;
use crate::fault::Fault;
use crate::method::Method;
use crate::name::PluginName;
use crate::nginx::NginxSetting;
use crate::proto::agent as pb;
use crate::spec::{
    Entity, EntityReport, EntityTask, Failure, FoundPlugin, Grant, HoldSpec, KongFacts, LatePlane,
    LostPlane, NodeSpec, NodeStatus, PluginSpec, PluginStatus, PostedConfig, Purpose, ReleaseRef,
    Runtime, SignaturePolicy,
};
use crate::time::Timestamp;

fn bad(what: &str, why: impl std::fmt::Display) -> Fault {
    Fault::new(Code::BAD_MESSAGE, format!("{what}: {why}"))
        .hint("check that agent and control plane are of versions that fit")
}

fn method(name: &str, place: &str, make: bool) -> Result<Method, Fault> {
    Method::parse(name, place, make).map_err(|e| bad("method", e.message))
}

fn runtime(name: &str) -> Result<Runtime, Fault> {
    if name.is_empty() {
        Ok(Runtime::Lua)
    } else {
        Runtime::parse(name).ok_or_else(|| bad("runtime", name))
    }
}

impl From<Grant> for pb::Grant {
    fn from(grant: Grant) -> Self {
        grant.write()
    }
}

impl TryFrom<pb::NodeSpec> for NodeSpec {
    type Error = Fault;

    fn try_from(mut message: pb::NodeSpec) -> Result<Self, Fault> {
        let hash = std::mem::take(&mut message.hash);
        let spec = Self::read(message)?;

        if spec.hash() != hash {
            return Err(bad("spec", "the hash does not fit the content"));
        }
        Ok(spec)
    }
}

impl TryFrom<pb::NodeStatus> for NodeStatus {
    type Error = Fault;

    fn try_from(message: pb::NodeStatus) -> Result<Self, Fault> {
        Self::read(message)
    }
}

// Parts of both specs and statuses.

message!(Grant { index, offset });
message!(Failure { code, message });
entry!(RefusedEntity {
    id: String,
    why: Failure
});

message! {
    ReleaseRef { version, digest, nginx, set_nginx }
    write(r) {
        method: if r.method.is_store() { String::new() } else { r.method.name().into() },
        place: r.method.place().into(),
        make: r.method.makes(),
        runtime: if r.runtime.is_lua() { String::new() } else { r.runtime.into() },
    }
    read(m) { method: method(&m.method, &m.place, m.make)?, runtime: runtime(&m.runtime)? }
}

impl Wire<pb::NginxSetting> for NginxSetting {
    fn write(&self) -> pb::NginxSetting {
        pb::NginxSetting {
            key: self.key.clone(),
            value: self.value.clone(),
        }
    }

    fn read(m: pb::NginxSetting) -> Result<Self, Fault> {
        Self::new(&m.key, &m.value).map_err(|e| bad("nginx setting", e.message))
    }
}

// Specs.

message! {
    NodeSpec { plugins, task, node, epoch, supersedes, generation, configs, secrets, watch, released, purposes, finishing }
    write(s) {
        hash: s.hash(),
        hold: s.hold.map(|h| pb::Hold { drain: h.drain }),
        signers: s.signed.keys.write(),
        signed: s.signed.signatures.write(),
    }
    read(m) {
        hold: m.hold.map(|h| HoldSpec { drain: h.drain }),
        signed: SignaturePolicy { keys: Wire::read(m.signers)?, signatures: Wire::read(m.signed)? },
    }
}

message! {
    PluginSpec { grant, operation, enabled, staged, preflight, boot, force_config, adopt }
    write(p) { plugin: String::new() }
    read(m) {}
}

impl Entry<PluginName, PluginSpec> for pb::PluginSpec {
    fn join(plugin: &PluginName, spec: &PluginSpec) -> Self {
        Self {
            plugin: plugin.write(),
            ..spec.write()
        }
    }

    fn split(mut self) -> Result<(PluginName, PluginSpec), Fault> {
        let name = std::mem::take(&mut self.plugin);
        let spec = PluginSpec::read(self)?;
        if spec
            .enabled
            .as_ref()
            .is_some_and(|enabled| !spec.staged.contains(enabled))
        {
            return Err(bad(
                "spec",
                format!("{name} is to be enabled but not staged"),
            ));
        }
        Ok((PluginName::read(name)?, spec))
    }
}

entry!(PluginPurpose {
    plugin: PluginName,
    purpose: Purpose
});
entry!(FinishingPlugin {
    plugin: String,
    former: Digest
});
entry!(SecretFields { plugin: String, paths: BTreeSet<String> });
entry!(SignedRelease { digest: Digest, signatures: BTreeSet<String> });
message!(EntityTask {
    grant,
    operation,
    plugin,
    delete,
    attach,
    scan_only
});
message!(ConfigTask {
    grant,
    revision,
    set,
    write,
    heal,
    except,
    held,
    refused
});

// Statuses.

message! {
    NodeStatus { observed_generation, spec_hash, kong, task, found, drained, configures, configs, traffic }
    write(s) {
        plugins: s.plugins.write(),
        conditions: s.conditions.iter().map(|c| pb::Condition { code: c.code.write(), message: c.message.clone() }).collect(),
        served: None,
    }
    read(m) {
        plugins: Arc::new(Wire::read(m.plugins)?),
        conditions: m.conditions.into_iter().map(|c| Failure::new(Code::parse(&c.code), c.message)).collect(),
        shipped: Arc::default(),
    }
}

message! {
    KongFacts {
        version, state, ready, has_admin_api, database, datastore, old_workers, propagation_ms, master_pid,
        role, cluster, in_use, plane, lost_planes, posted, plugins, plugins_origin, reloads, architecture, poll_ms, rebuild_ms, dropped,
    }
}

message! {
    PostedConfig { awaited }
    write(p) { advice: p.advice.clone().into_iter().collect() }
    read(m) { advice: m.advice.into_iter().collect() }
}

message!(DroppedValues {
    plugin,
    operation,
    version,
    first,
    count
});
entry!(LackingConfig {
    id: String,
    plugin: String
});
message!(LostPlane {
    id,
    name,
    recent,
    incompatible
});
message!(LatePlane {
    id,
    name,
    connected
});

message! {
    PluginStatus { grant, stage, loaded, staged, preflighted, word, failure, waiting, old_workers }
    write(p) { plugin: String::new() }
    read(m) {}
}

entry!(PluginStatus {
    plugin: PluginName,
    ..
});

message! {
    FoundPlugin { plugin, version, digest, dir, loaded, external, set_nginx }
    write(f) {
        method: f.placed.as_ref().map(|m| m.name().to_owned()).unwrap_or_default(),
        place: f.placed.as_ref().map(|m| m.place().to_owned()).unwrap_or_default(),
        make: f.placed.as_ref().is_some_and(Method::makes),
    }
    read(m) { placed: (!m.method.is_empty()).then(|| method(&m.method, &m.place, m.make)).transpose()? }
}

message! {
    EntityReport {
        grant, operation, plugin, scans, empty_in_a_row, entities, waiting, saved, attached_in_a_row, refused, late,
    }
}

message! {
    Entity { id, scope, target, workspace }
    write(e) {}
    read(m) { body: String::new() }
}

message! {
    ConfigReport { grant, revision, scans, differing, pending, first, refused, waiting, except, late, lacking }
    write(r) { healed: r.healed.as_ref().map(|h| pb::Healed { at_ms: h.at.0, what: h.what.clone() }) }
    read(m) { healed: m.healed.map(|h| HealReport { at: Timestamp(h.at_ms), what: h.what }) }
}
