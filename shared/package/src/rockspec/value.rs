//! The globals that a rockspec sets, as plain values.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RockspecValue {
    Text(String),
    Number(f64),
    Bool(bool),
    /// In Lua's order: the list part first.
    Table(Vec<(Key, RockspecValue)>),
    /// Anything else; Lua's name of its type.
    Other(String),
}

/// Indexes sort before names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Key {
    /// From 1, as Lua counts.
    Index(i64),
    Name(String),
}

/// The globals of a rockspec that was run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RockspecGlobals {
    pub globals: Vec<(String, RockspecValue)>,
    /// Names that it read although nothing had assigned them.
    pub undefined: Vec<String>,
}

impl RockspecGlobals {
    pub fn get(&self, name: &str) -> Option<&RockspecValue> {
        self.globals.iter().find(|(n, _)| n == name).map(|(_, v)| v)
    }
}

impl RockspecValue {
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    pub fn table(&self) -> Option<&[(Key, Self)]> {
        match self {
            Self::Table(entries) => Some(entries),
            _ => None,
        }
    }

    /// The field of a table.
    pub fn get(&self, name: &str) -> Option<&Self> {
        self.table()?
            .iter()
            .find(|(key, _)| matches!(key, Key::Name(n) if n == name))
            .map(|(_, value)| value)
    }

    /// Lua's name of its type.
    pub fn kind(&self) -> &str {
        match self {
            Self::Text(_) => "string",
            Self::Number(_) => "number",
            Self::Bool(_) => "boolean",
            Self::Table(_) => "table",
            Self::Other(kind) => kind,
        }
    }
}
