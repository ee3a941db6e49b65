//! Makes one write to a Kong with a database. [`kctl_kong_config::sending`] decides what it sends.

use kctl_kong::phrases::FIELDS_NEEDED_TOGETHER;
use kctl_kong_config::sending::{EntityWrite, Request, SideEffects, WriteResult};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Entity, Failure};
use kctl_reconcile::gateway::Entities;
use serde_json::{Map, Value};

pub(super) enum Written {
    /// With a result if Kong's entity differs from the wanted one.
    Stored(Option<WriteResult>),
    /// Kong has not stored a former value unchanged.
    Damaged(Failure),
}

/// # Errors
/// As [`Entities::write_entity`].
pub(super) async fn write(
    gateway: &dyn Entities,
    write: &EntityWrite<'_>,
    workspace: &str,
) -> Result<Written, Failure> {
    let mut request = write.build_request();
    let mut answer = send_completely(gateway, write, &mut request, workspace).await?;
    let mut side_effects = SideEffects::new(write, &request);
    while let Some(mut repetition) = side_effects.build_repetition(&answer) {
        answer = send_completely(gateway, write, &mut repetition, workspace).await?;
    }
    let mut verdict = write.judge(&request, &answer);
    // Kong rejects a field that a transformation only needs, such as a salt.
    if let Some(probe) = side_effects.build_probe(&answer)
        && let Ok(probed) = send(gateway, write, &probe, workspace).await
    {
        side_effects.judge_probe(&answer, &probed, &mut verdict);
        answer = probed;
    }
    if let Some(correction) = &mut verdict.correction {
        answer = send_completely(gateway, write, correction, workspace).await?;
    }
    Ok(match verdict.explain_damage() {
        Some(message) => Written::Damaged(Failure::new(Code::ENTITY_REFUSED, message)),
        None => Written::Stored(write.find_result(&request, &answer)),
    })
}

/// Sends the request, and again with more fields if Kong demands those.
async fn send_completely(
    gateway: &dyn Entities,
    write: &EntityWrite<'_>,
    request: &mut Request,
    workspace: &str,
) -> Result<Map<String, Value>, Failure> {
    let outcome = send(gateway, write, request, workspace).await;
    if let Err(refusal) = &outcome
        && let Some(completed) = write.add_needed(request, &parse_needed_fields(&refusal.message))
    {
        *request = completed;
        return send(gateway, write, request, workspace).await;
    }
    outcome
}

/// Reads the paths from Kong's `… must be set: 'config.pin', 'config.salt')`.
fn parse_needed_fields(message: &str) -> Vec<Vec<String>> {
    let (_, list) = message
        .split_once(FIELDS_NEEDED_TOGETHER)
        .unwrap_or_default();
    let list = list.split([')', ';']).next().unwrap_or_default();
    let names = list.split('\'').skip(1).step_by(2);
    names
        .map(|name| name.split('.').map(str::to_owned).collect())
        .collect()
}

async fn send(
    gateway: &dyn Entities,
    write: &EntityWrite<'_>,
    request: &Request,
    workspace: &str,
) -> Result<Map<String, Value>, Failure> {
    let (whole, patch) = match request {
        Request::Put(whole) => (whole, None),
        Request::Patch(fields) => (&write.wanted, Some(Value::Object(fields.clone()))),
    };
    let whole = Value::Object(whole.clone());
    let entity = Entity {
        id: whole["id"].as_str().unwrap_or_default().to_owned(),
        body: whole.to_string(),
        workspace: workspace.to_owned(),
        ..Entity::default()
    };
    let answer = gateway.write_entity(&entity, patch.as_ref()).await?;
    Ok(serde_json::from_value(answer).unwrap_or_default())
}
