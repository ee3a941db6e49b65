//! Parses what a comparison with Kong is to assume: schemas of plugins, and objects such as routes
//! and consumers. Kong lacks them now, but will have them by the time of the change.

use kctl_kong_config::depth::check_depth;
use kctl_kong_config::exchange::Assumptions;
use kctl_kong_config::message::non_empty;
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::{DeclaredObject, ScopeKind};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use serde_json::Value;

use crate::request;

pub fn parse_assumptions(
    schemas: Vec<v1::ComingSchema>,
    objects: Vec<v1::ComingObject>,
) -> Result<Assumptions, Fault> {
    Ok(Assumptions {
        schemas: schemas
            .into_iter()
            .map(parse_schema)
            .collect::<Result<_, _>>()?,
        objects: objects
            .into_iter()
            .map(parse_object)
            .collect::<Result<_, _>>()?,
    })
}

/// Returns the plugin's name and its schema.
fn parse_schema(coming: v1::ComingSchema) -> Result<(String, Value), Fault> {
    let plugin = request::parse_plugin(&coming.plugin)?;
    check_depth(&format!("the schema of {plugin}"), &coming.schema)?;
    // Invalid JSON becomes `null`, which the next check rejects.
    let json: Value = serde_json::from_str(&coming.schema).unwrap_or_default();
    if Schema::parse(&json).is_err() {
        let message = format!("the schema of {plugin} is no JSON object with a list `fields`");
        return Err(
            Fault::new(Code::INVALID_REQUEST, message).hint("send it as Kong's Admin API shows it")
        );
    }
    Ok((coming.plugin, json))
}

fn parse_object(coming: v1::ComingObject) -> Result<DeclaredObject, Fault> {
    let kind = ScopeKind::ALL
        .into_iter()
        .find(|kind| kind.as_str() == coming.kind)
        .ok_or_else(|| {
            Fault::new(
                Code::INVALID_REQUEST,
                format!("{:?} is no kind of object", coming.kind),
            )
            .hint("use service, route, consumer or consumer_group")
        })?;
    Ok(DeclaredObject {
        kind,
        name: non_empty(&coming.name),
        id: non_empty(&coming.id),
        custom_id: non_empty(&coming.custom_id),
    })
}
