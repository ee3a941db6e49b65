//! The commands of one log entry. They are encoded once, when they are proposed: every member's log
//! and every stream to a peer carries the same bytes. The decoded commands are kept beside them
//! until they are applied, which happens once.

use std::sync::Arc;
use std::{fmt, io};

use kctl_protocol::level::FeatureLevel;
use kctl_protocol::plural;
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use parking_lot::Mutex;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The commands of several concurrent callers that share an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commands {
    pub proposed_at: Timestamp,
    pub commands: Vec<Command>,
    /// The client that asked for each command, by its own claim. Empty: the control plane itself.
    #[serde(default)]
    pub by: Vec<String>,
}

/// [`Commands`], encoded. Cheap to clone.
#[derive(Clone)]
pub struct CommandBatch(Arc<Batch>);

struct Batch {
    /// MessagePack with field names.
    encoded: Vec<u8>,
    count: usize,
    level: FeatureLevel,
    /// Saves decoding `encoded` again. The first [`CommandBatch::take`] empties it.
    decoded: Mutex<Option<Commands>>,
}

impl CommandBatch {
    /// # Errors
    /// If the commands cannot be encoded.
    pub fn new(commands: Commands) -> io::Result<Self> {
        let encoded = rmp_serde::to_vec_named(&commands).map_err(io::Error::other)?;
        Ok(Self::from_parts(encoded, commands))
    }

    fn from_parts(encoded: Vec<u8>, commands: Commands) -> Self {
        let level = commands
            .commands
            .iter()
            .map(Command::level)
            .max()
            .unwrap_or_default();
        let count = commands.commands.len();
        let decoded = Mutex::new(Some(commands));
        Self(Arc::new(Batch {
            encoded,
            count,
            level,
            decoded,
        }))
    }

    /// The feature level (protocol version) that a member needs to understand all the commands.
    pub fn level(&self) -> FeatureLevel {
        self.0.level
    }

    /// Returns the commands. The first call takes the cached ones; later calls decode the bytes.
    ///
    /// # Errors
    /// If they were taken before and cannot be decoded again.
    pub fn take(&self) -> io::Result<Commands> {
        match self.0.decoded.lock().take() {
            Some(commands) => Ok(commands),
            None => rmp_serde::from_slice(&self.0.encoded).map_err(io::Error::other),
        }
    }
}

impl PartialEq for CommandBatch {
    fn eq(&self, other: &Self) -> bool {
        self.0.encoded == other.0.encoded
    }
}

impl Eq for CommandBatch {}

impl fmt::Display for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&plural::count(self.0.count, "command"))
    }
}

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for CommandBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encoded)
    }
}

impl<'de> Deserialize<'de> for CommandBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(BatchVisitor)
    }
}

/// Accepts encoded bytes, or the commands themselves as older logs contain them.
struct BatchVisitor;

impl<'de> Visitor<'de> for BatchVisitor {
    type Value = CommandBatch;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("commands")
    }

    fn visit_bytes<E: serde::de::Error>(self, encoded: &[u8]) -> Result<CommandBatch, E> {
        self.visit_byte_buf(encoded.to_vec())
    }

    fn visit_byte_buf<E: serde::de::Error>(self, encoded: Vec<u8>) -> Result<CommandBatch, E> {
        let commands = rmp_serde::from_slice(&encoded).map_err(E::custom)?;
        Ok(CommandBatch::from_parts(encoded, commands))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<CommandBatch, A::Error> {
        let commands = Commands::deserialize(MapAccessDeserializer::new(map))?;
        CommandBatch::new(commands).map_err(A::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{decode, encode};

    fn commands() -> Commands {
        let command = Command::DismissMember {
            id: 3,
            reason: "old".into(),
        };
        Commands {
            proposed_at: Timestamp(7),
            commands: vec![command; 2],
            by: vec!["ada@desk".into(); 2],
        }
    }

    #[test]
    fn commands_survive_encoding_and_repeated_use() {
        let batch = CommandBatch::new(commands()).unwrap();
        let sent: CommandBatch = decode(&encode(&batch).unwrap()).unwrap();
        assert_eq!(sent, batch);
        assert_eq!(sent.to_string(), "2 commands");
        // More than once: a member may apply an entry again if it crashed before storing that it
        // had applied it.
        for batch in [&batch, &sent, &sent.clone()] {
            assert_eq!(batch.take().unwrap(), commands());
        }
        assert_eq!(encode(&sent).unwrap(), encode(&batch).unwrap());
    }

    #[test]
    fn older_logs_can_be_read() {
        let former: CommandBatch = decode(&encode(&commands()).unwrap()).unwrap();
        assert_eq!(former.take().unwrap(), commands());
        assert!(decode::<CommandBatch>(&encode(&"text").unwrap()).is_err());
    }
}
