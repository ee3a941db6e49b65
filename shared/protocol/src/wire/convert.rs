//! Converts a node's spec and status to the protobuf messages of the agent protocol, and back.
//!
//! Reading is strict: a message that gives no valid domain value is an error of the sender
//! (`BAD_MESSAGE`).
//!
//! The macros of [`wire`] generate both directions. `message!` converts a struct and the protobuf
//! message of the same name:
//!
//! ```text
//! message! {
//!     Name { a, b }                 fields that both have, converted by their own `Wire`
//!     to_wire(value) { c: … }       the other fields of the message
//!     from_wire(proto) { d: … }     the other fields of the struct
//! }
//! ```
//!
//! A map travels as a repeated message, and `entry!` says how one message holds key and value:
//!
//! ```text
//! entry!(Name { k: K, v: V })       the field `k` is the key, and `v` is the value
//! entry!(Name { k: K, .. })         the other fields are the value, a struct `Name`
//! ```

mod rehearsal;
mod routes;
mod traffic;
mod wire;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::wire::{Entry, Wire, entry, message};
use crate::codes::Code;
use crate::configs::{
    ConfigReport, ConfigTask, Drift, DroppedValues, HealReport, TakenBackRevision,
};
use crate::digest::Digest;
use crate::fault::Fault;
use crate::method::Method;
use crate::name::PluginName;
use crate::nginx::NginxSetting;
use crate::proto::agent as pb;
use crate::spec::{
    DiskSpace, Entity, EntityReport, EntityTask, Failure, FailureFacts, FoundPlugin, FoundServer,
    Grant, HoldSpec, KongFacts, LatePlane, LostPlane, NodeSpec, NodeStatus, PluginSpec,
    PluginStatus, PostedConfig, Purpose, ReleaseRef, Runtime, SignaturePolicy,
};
use crate::time::Timestamp;

fn bad_message(what: &str, why: impl std::fmt::Display) -> Fault {
    Fault::new(Code::BAD_MESSAGE, format!("{what}: {why}"))
        .hint("check that agent and control plane are of versions that fit")
}

/// Reads an install method, which a message has in the fields `method`, `place` and `make`.
fn parse_method(name: &str, directory: &str, uses_make: bool) -> Result<Method, Fault> {
    Method::parse(name, directory, uses_make).map_err(|e| bad_message("method", e.message))
}

fn parse_runtime(name: &str) -> Result<Runtime, Fault> {
    // Lua is sent as an empty name, which is also what older peers send.
    if name.is_empty() {
        Ok(Runtime::Lua)
    } else {
        Runtime::parse(name).ok_or_else(|| bad_message("runtime", name))
    }
}

impl From<Grant> for pb::Grant {
    fn from(grant: Grant) -> Self {
        grant.to_wire()
    }
}

impl TryFrom<pb::NodeSpec> for NodeSpec {
    type Error = Fault;

    fn try_from(mut message: pb::NodeSpec) -> Result<Self, Fault> {
        let hash = std::mem::take(&mut message.hash);
        let spec = Self::from_wire(message)?;

        if spec.hash() != hash {
            return Err(bad_message("spec", "the hash does not fit the content"));
        }
        Ok(spec)
    }
}

impl TryFrom<pb::NodeStatus> for NodeStatus {
    type Error = Fault;

    fn try_from(message: pb::NodeStatus) -> Result<Self, Fault> {
        Self::from_wire(message)
    }
}

// Parts of both specs and statuses.

message!(Grant { index, offset });
message! {
    Failure { code, message }
    to_wire(failure) { facts: failure.facts.as_deref().map(facts_to_wire) }
    from_wire(proto) { facts: proto.facts.map(facts_from_wire) }
}

fn facts_to_wire(facts: &FailureFacts) -> pb::FailureFacts {
    pb::FailureFacts {
        plugins: facts.plugins.clone(),
        kong_on_disk: facts.kong_on_disk.clone(),
        restore: facts.restore.clone(),
        opens_routes: facts.opens_routes,
    }
}

fn facts_from_wire(facts: pb::FailureFacts) -> Box<FailureFacts> {
    Box::new(FailureFacts {
        plugins: facts.plugins,
        kong_on_disk: facts.kong_on_disk,
        restore: facts.restore,
        opens_routes: facts.opens_routes,
    })
}

entry!(RefusedEntity {
    id: String,
    why: Failure
});

message! {
    ReleaseRef { version, digest, nginx, set_nginx }
    to_wire(release) {
        // The default method and runtime are sent as empty names.
        method: if release.method.is_store() {
            String::new()
        } else {
            release.method.name().into()
        },
        place: release.method.directory().into(),
        make: release.method.uses_make(),
        runtime: if release.runtime.is_lua() { String::new() } else { release.runtime.into() },
    }
    from_wire(proto) {
        method: parse_method(&proto.method, &proto.place, proto.make)?,
        runtime: parse_runtime(&proto.runtime)?,
    }
}

impl Wire<pb::NginxSetting> for NginxSetting {
    fn to_wire(&self) -> pb::NginxSetting {
        pb::NginxSetting {
            key: self.key.clone(),
            value: self.value.clone(),
        }
    }

    fn from_wire(proto: pb::NginxSetting) -> Result<Self, Fault> {
        Self::new(&proto.key, &proto.value).map_err(|e| bad_message("nginx setting", e.message))
    }
}

// Specs.

message! {
    NodeSpec {
        plugins, task, node, epoch, supersedes, generation, configs, secrets, watch, released,
        purposes, finishing, rehearsals, may_drop_values, more_tasks, may_roll_back, enabling,
        may_take_back,
    }
    to_wire(spec) {
        hash: spec.hash(),
        hold: spec.hold.map(|hold| pb::Hold { drain: hold.drain }),
        signers: spec.signed.keys.to_wire(),
        signed: spec.signed.signatures.to_wire(),
    }
    from_wire(proto) {
        hold: proto.hold.map(|hold| HoldSpec { drain: hold.drain }),
        signed: SignaturePolicy {
            keys: Wire::from_wire(proto.signers)?,
            signatures: Wire::from_wire(proto.signed)?,
        },
    }
}

message! {
    PluginSpec { grant, operation, enabled, staged, preflight, boot, force_config, adopt }
    // The name is the map's key; `Entry::join` fills it in.
    to_wire(spec) { plugin: String::new() }
    from_wire(proto) {}
}

// Like `entry!`, but reading also validates the spec.
impl Entry<PluginName, PluginSpec> for pb::PluginSpec {
    fn join(plugin: &PluginName, spec: &PluginSpec) -> Self {
        Self {
            plugin: plugin.to_wire(),
            ..spec.to_wire()
        }
    }

    fn split(mut self) -> Result<(PluginName, PluginSpec), Fault> {
        let name = std::mem::take(&mut self.plugin);
        let spec = PluginSpec::from_wire(self)?;
        // Kong can only load a release whose files are on the node, which `staged` lists.
        if let Some(release) = &spec.enabled
            && !spec.staged.contains(release)
        {
            return Err(bad_message(
                "spec",
                format!("{name} is to be enabled but not staged"),
            ));
        }
        Ok((PluginName::from_wire(name)?, spec))
    }
}

entry!(PluginPurpose {
    plugin: PluginName,
    purpose: Purpose
});
entry!(WatchedRevision {
    revision: u32,
    routes_key: String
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
    refused,
    keeps_edits
});

// Statuses.

message! {
    NodeStatus {
        observed_generation, spec_hash, kong, task, found, drained, configures, configs, traffic,
        disks, more_tasks,
    }
    to_wire(status) {
        plugins: status.plugins.to_wire(),
        conditions: status.conditions.iter().map(condition_to_wire).collect(),
    }
    from_wire(proto) {
        plugins: Arc::new(Wire::from_wire(proto.plugins)?),
        conditions: proto.conditions.into_iter().map(condition_from_wire).collect(),
        // Kong's libraries are sent once with a heartbeat, not with every status.
        shipped: Arc::default(),
    }
}

message!(DiskSpace {
    directory,
    free_bytes,
    total_bytes
});

fn condition_to_wire(condition: &Failure) -> pb::Condition {
    pb::Condition {
        code: condition.code.to_wire(),
        message: condition.message.clone(),
        facts: condition.facts.as_deref().map(facts_to_wire),
    }
}

fn condition_from_wire(condition: pb::Condition) -> Failure {
    Failure {
        code: Code::parse(&condition.code),
        message: condition.message,
        facts: condition.facts.map(facts_from_wire),
    }
}

message! {
    KongFacts {
        version, state, ready, has_admin_api, database, datastore, old_workers, propagation_ms,
        master_pid, role, cluster, in_use, plane, lost_planes, posted, plugins, plugins_origin,
        reloads, architecture, poll_ms, rebuild_ms, dropped,
    }
}

message! {
    PostedConfig { awaited }
    to_wire(posted) { advice: posted.advice.clone().into_iter().collect() }
    from_wire(proto) { advice: proto.advice.into_iter().collect() }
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
    PluginStatus {
        grant, stage, loaded, staged, preflighted, preflight_check, word, failure, waiting,
        old_workers,
    }
    // The name is the map's key; the `entry!` below fills it in.
    to_wire(status) {
        plugin: String::new(),
        rehearsal: status.rehearsal.as_deref().map(Into::into),
    }
    from_wire(proto) {
        rehearsal: proto.rehearsal.map(Wire::from_wire).transpose()?.map(Box::new),
    }
}

entry!(PluginStatus {
    plugin: PluginName,
    ..
});

message! {
    FoundServer { priority, args, has_all_args, warnings }
}

message! {
    FoundPlugin { plugin, version, digest, dir, loaded, external, set_nginx, server }
    to_wire(plugin) {
        method: plugin.placed.as_ref().map(|method| method.name().to_owned()).unwrap_or_default(),
        place: plugin.placed.as_ref().map_or("", Method::directory).to_owned(),
        make: plugin.placed.as_ref().is_some_and(Method::uses_make),
    }
    from_wire(proto) {
        placed: match proto.method.as_str() {
            // Here an empty name is not the default method: kctl did not place these files.
            "" => None,
            name => Some(parse_method(name, &proto.place, proto.make)?),
        },
    }
}

message! {
    EntityReport {
        grant, operation, plugin, scans, empty_in_a_row, entities, waiting, saved,
        attached_in_a_row, refused, late,
    }
}

message! {
    Entity { id, scope, target, workspace }
    to_wire(entity) {}
    // A status names the entities, but does not carry their content.
    from_wire(proto) { body: String::new() }
}

message! {
    ConfigReport {
        grant, revision, scans, differing, pending, first, refused, waiting, except, late, lacking,
        drift, untagged, other_edits, taken_back,
    }
    to_wire(report) {
        healed: report.healed.as_ref().map(|heal| pb::Healed {
            at_ms: heal.at.0,
            what: heal.what.clone(),
            plugins: heal.plugins.iter().cloned().collect(),
        }),
    }
    from_wire(proto) {
        healed: proto.healed.map(|heal| HealReport {
            at: Timestamp(heal.at_ms),
            what: heal.what,
            plugins: heal.plugins.into_iter().collect(),
        }),
    }
}

message!(TakenBackRevision { revision, errors });
message!(Drift {
    plugin,
    scope,
    fields,
    text,
    restore,
    opens_routes
});
