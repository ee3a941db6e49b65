//! The commands of one log entry. They are encoded once, when they are proposed: every member's log
//! and every stream to a peer carries the same bytes. The decoded commands are kept beside them
//! until they are applied, which happens once.

use std::sync::Arc;
use std::{fmt, io};

use kctl_protocol::format::Format;
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::format_migration::replay::FormerEntry;
use parking_lot::Mutex;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The commands of several concurrent callers that share an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commands {
    /// That of the leader which proposed them. It decides by which rules they are applied.
    pub format: Format,
    pub proposed_at: Timestamp,
    pub commands: Vec<Command>,
    /// The client that asked for each command, by its own claim. Empty: the control plane itself.
    pub by: Vec<String>,
}

/// What an entry of the log contains.
pub(super) enum BatchContent {
    Current(Commands),
    Former(FormerEntry),
}

impl BatchContent {
    fn decode(encoded: &[u8]) -> io::Result<Self> {
        match rmp_serde::from_slice::<Commands>(encoded) {
            Ok(commands) => {
                let supported = commands.format.check_supported("the cluster's log");
                supported.map_err(io::Error::other)?;
                Ok(Self::Current(commands))
            }
            Err(error) => FormerEntry::decode(encoded)?
                .map(Self::Former)
                .ok_or_else(|| io::Error::other(error)),
        }
    }
}

/// [`Commands`], encoded. Cheap to clone.
#[derive(Clone)]
pub struct CommandBatch(Arc<Batch>);

struct Batch {
    /// MessagePack with field names.
    encoded: Vec<u8>,
    concerns_migration: bool,
    /// Saves decoding `encoded` again. The first [`CommandBatch::take`] empties it.
    decoded: Mutex<Option<BatchContent>>,
}

impl CommandBatch {
    /// # Errors
    /// If the commands cannot be encoded.
    pub fn new(commands: Commands) -> io::Result<Self> {
        let encoded = rmp_serde::to_vec_named(&commands).map_err(io::Error::other)?;
        Ok(Self::from_parts(encoded, BatchContent::Current(commands)))
    }

    fn from_parts(encoded: Vec<u8>, content: BatchContent) -> Self {
        let concerns_migration = match &content {
            BatchContent::Current(batch) => batch
                .commands
                .iter()
                .any(|command| matches!(command, Command::Migrate { .. })),
            BatchContent::Former(_) => true,
        };
        Self(Arc::new(Batch {
            encoded,
            concerns_migration,
            decoded: Mutex::new(Some(content)),
        }))
    }

    /// Whether the entry has a former format, or migrates the state from one.
    pub(super) fn concerns_migration(&self) -> bool {
        self.0.concerns_migration
    }

    /// Returns the commands. The first call takes the cached ones; later calls decode the bytes.
    ///
    /// # Errors
    /// If they were taken before and cannot be decoded again.
    pub(super) fn take(&self) -> io::Result<BatchContent> {
        match self.0.decoded.lock().take() {
            Some(content) => Ok(content),
            None => BatchContent::decode(&self.0.encoded),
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
        write!(f, "{} bytes of commands", self.0.encoded.len())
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
        deserializer.deserialize_byte_buf(BatchVisitor)
    }
}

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
        let content = BatchContent::decode(&encoded).map_err(E::custom)?;
        Ok(CommandBatch::from_parts(encoded, content))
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
            format: Format::CURRENT,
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
        // More than once: a member may apply an entry again if it crashed before storing that it
        // had applied it.
        for batch in [&batch, &sent, &sent.clone()] {
            let taken = batch.take().unwrap();
            assert!(matches!(taken, BatchContent::Current(taken) if taken == commands()));
        }
        assert_eq!(encode(&sent).unwrap(), encode(&batch).unwrap());
    }
}
