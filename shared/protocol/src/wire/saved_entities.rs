//! Encodes the plugin entities that a removal saves, so that they can be re-created later.
//!
//! Agent and control plane exchange them as a JSON list of limited size.

use bytes::Bytes;

use crate::codes::Code;
use crate::fault::Fault;
use crate::spec::Entity;

/// Longest list in bytes. Kong's own configurations are a few hundred bytes each.
pub const MAX_ENCODED_BYTES: usize = 32 << 20;

/// # Errors
/// `ENTITIES_TOO_LARGE`.
pub fn encode(entities: &[Entity]) -> Result<Bytes, Fault> {
    let bytes =
        serde_json::to_vec(entities).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    check_size(bytes.len())?;
    Ok(bytes.into())
}

/// # Errors
/// `ENTITIES_TOO_LARGE`; `BAD_MESSAGE` for incomplete or repeated entities.
pub fn decode(bytes: &[u8]) -> Result<Vec<Entity>, Fault> {
    check_size(bytes.len())?;
    let bad = |why: String| Fault::new(Code::BAD_MESSAGE, format!("saved entities: {why}"));
    let entities: Vec<Entity> = serde_json::from_slice(bytes).map_err(|e| bad(e.to_string()))?;
    let mut ids = std::collections::BTreeSet::new();
    for entity in &entities {
        let body: serde_json::Value =
            serde_json::from_str(&entity.body).map_err(|e| bad(e.to_string()))?;
        if body.get("id").and_then(serde_json::Value::as_str) != Some(entity.id.as_str()) {
            return Err(bad(format!("the body of {:?} has another id", entity.id)));
        }
        if !ids.insert(&entity.id) {
            return Err(bad(format!("{:?} occurs twice", entity.id)));
        }
    }
    Ok(entities)
}

/// # Errors
/// `ENTITIES_TOO_LARGE`.
pub fn check_size(size: usize) -> Result<(), Fault> {
    if size <= MAX_ENCODED_BYTES {
        return Ok(());
    }
    let message = format!(
        "the plugin configurations have {size} bytes, but at most {MAX_ENCODED_BYTES} can be saved"
    );
    Err(Fault::new(Code::ENTITIES_TOO_LARGE, message)
        .hint("delete some of the plugin's configurations in Kong first"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entity(id: &str, body: &str) -> Entity {
        Entity {
            id: id.into(),
            scope: "global".into(),
            body: body.into(),
            ..Entity::default()
        }
    }

    #[test]
    fn entities_survive_encoding() {
        let entities = [
            entity("a", r#"{"id":"a","name":"x"}"#),
            entity("b", r#"{"id":"b"}"#),
        ];
        assert_eq!(decode(&encode(&entities).unwrap()).unwrap(), entities);
    }

    #[test]
    fn malformed_mismatched_and_repeated_entities_are_rejected() {
        for bad in [
            vec![entity("a", r#"{"id":"b"}"#)],
            vec![entity("a", "{")],
            vec![entity("a", r#"{"id":"a"}"#), entity("a", r#"{"id":"a"}"#)],
        ] {
            assert_eq!(
                decode(&encode(&bad).unwrap()).unwrap_err().code,
                Code::BAD_MESSAGE,
                "{bad:?}"
            );
        }
        assert_eq!(decode(b"[{}]").unwrap_err().code, Code::BAD_MESSAGE);
    }

    #[test]
    fn an_oversized_list_is_rejected() {
        let large = [entity("a", &"x".repeat(MAX_ENCODED_BYTES))];
        assert_eq!(encode(&large).unwrap_err().code, Code::ENTITIES_TOO_LARGE);
    }
}
