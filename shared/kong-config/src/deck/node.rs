//! A parsed YAML file as a tree, with the line of every value.

use super::budget::Size;
use super::problem::FileLine;
use super::scalar::{Meaning, interpret_scalar};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Node {
    /// In a map, the line of the key.
    pub at: FileLine,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    /// Written without quotes, so [`interpret_scalar`] decides what it is.
    Plain(String),
    /// Certainly text, for example because it is in quotes.
    Text(String),
    List(Vec<Node>),
    Map(Vec<(Key, Node)>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Key {
    pub text: String,
    /// Written without quotes.
    pub plain: bool,
}

impl Node {
    /// The value of a key; `None` also if this is no map.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.entries()
            .iter()
            .find(|(known, _)| known.text == key)
            .map(|(_, value)| value)
    }

    /// The entries of a map; none if this is something else.
    pub fn entries(&self) -> &[(Key, Node)] {
        if let Kind::Map(entries) = &self.kind {
            entries
        } else {
            &[]
        }
    }

    /// The elements of a list; none if this is something else.
    pub fn elements(&self) -> &[Node] {
        if let Kind::List(elements) = &self.kind {
            elements
        } else {
            &[]
        }
    }

    /// Text, numbers and booleans as they are written. An account number such as `0042` keeps its
    /// zeros.
    pub fn scalar_text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) => Some(text),
            Kind::Plain(text) if !self.is_null() => Some(text),
            _ => None,
        }
    }

    pub fn is_null(&self) -> bool {
        match &self.kind {
            Kind::Plain(text) => interpret_scalar(text) == Meaning::Plain(serde_json::Value::Null),
            _ => false,
        }
    }

    /// A key without a value, which is often a mistake. `null` and `~` are intended.
    pub fn is_missing(&self) -> bool {
        matches!(&self.kind, Kind::Plain(text) if text.is_empty())
    }

    /// An empty list counts too, because Lua has one type for both.
    pub fn is_map(&self) -> bool {
        matches!(self.kind, Kind::Map(_)) || self.kind == Kind::List(Vec::new())
    }

    /// An empty map counts too.
    pub fn is_list(&self) -> bool {
        matches!(self.kind, Kind::List(_)) || self.kind == Kind::Map(Vec::new())
    }

    /// What this is, for messages.
    pub fn description(&self) -> &'static str {
        match &self.kind {
            Kind::Plain(_) if self.is_missing() => "empty",
            Kind::Plain(_) if self.is_null() => "null",
            Kind::Plain(text) => match interpret_scalar(text) {
                Meaning::Plain(serde_json::Value::Bool(_)) => "true or false",
                Meaning::Plain(serde_json::Value::Number(_)) => "a number",
                _ => "text",
            },
            Kind::Text(_) => "text",
            Kind::List(_) => "a list",
            Kind::Map(_) => "a map",
        }
    }

    pub fn size(&self) -> Size {
        match &self.kind {
            Kind::Plain(text) | Kind::Text(text) => Size::of_text(text),
            Kind::List(elements) => elements.iter().fold(Size::EMPTY, |size, element| {
                let no_key = "";
                size.with_child(no_key, element.size())
            }),
            Kind::Map(entries) => entries.iter().fold(Size::EMPTY, |size, (key, value)| {
                size.with_child(&key.text, value.size())
            }),
        }
    }
}
