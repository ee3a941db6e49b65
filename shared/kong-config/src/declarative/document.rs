//! Parses a declarative file (YAML or JSON) like Kong, into two parallel trees: its values, and a
//! [`Layout`] with the position of each value in the text. Edits use it to patch one entry.
//!
//! Kong uses the first document and the last of two equal keys. A merge key (`<<`) never overrides
//! a value.

use std::ops::Range;

use granit_parser::{Event, Marker, ScalarStyle, StructureStyle, Tag};
use serde_json::{Map, Value};

use super::DeclarativeError;
use crate::deck::budget::{Budget, Size};
use crate::deck::problem::FatalError;
use crate::deck::scalar::{Meaning, interpret_scalar};
use crate::deck::yaml::{Anchors, NO_ANCHOR, parser, reason};

/// Characters of a key that is a list or a map. Each key within a key doubles the escapes.
const MAX_CONVERTED_KEY: usize = 100;

/// The way from the top of a file to an entity: the key of each list and the position in it, as in
/// `[("services", 0), ("routes", 2)]`.
pub(super) type Path = Vec<(String, usize)>;

pub(super) struct Document<'a> {
    pub text: &'a str,
    pub value: Value,
    pub layout: Layout,
}

/// Where a value is written.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// Bytes, without anchor, tag, and comments at the end. Empty for a value that is left out.
    pub range: Range<usize>,
    pub form: Form,
    /// The elements of a list, or the keys and values of a map: key, value, key, value, …
    pub children: Vec<Layout>,
}

impl Layout {
    fn new(range: Range<usize>, form: Form) -> Self {
        Self {
            range,
            form,
            children: Vec::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Form {
    #[default]
    Scalar,
    Alias,
    /// A list or map with one entry per line.
    Block,
    /// A list or map in brackets.
    Flow,
}

impl<'a> Document<'a> {
    pub fn parse(text: &'a str) -> Result<Self, DeclarativeError> {
        let offset = |marker: Marker| marker.byte_offset().unwrap_or_default();
        let to_error = |line, FatalError { message, hint }| DeclarativeError {
            line,
            message,
            hint,
        };
        let mut loader = Loader {
            text,
            stack: Vec::new(),
            anchors: Anchors::new(Size::of_json),
            budget: Budget::new(),
            root: None,
        };

        for event in parser(text) {
            let (event, span) = event
                .map_err(|error| to_error(error.marker().line(), reason::explain(error.kind())))?;
            loader
                .handle_event(event, offset(span.start)..offset(span.end))
                .map_err(|error| to_error(span.start.line(), error))?;
            if let Some((value, layout)) = loader.root.take() {
                return Ok(Self {
                    text,
                    value,
                    layout,
                });
            }
        }
        // The text has no document: it is empty, or has only comments.
        Ok(Self {
            text,
            value: Value::Null,
            layout: Layout::default(),
        })
    }

    /// The layouts of the key `name` and of its value, unless the map has it only through `<<`.
    pub fn field<'b>(&self, map: &'b Layout, name: &str) -> Option<&'b [Layout; 2]> {
        let (fields, _) = map.children.as_chunks::<2>();
        fields
            .iter()
            .rfind(|[key, _]| self.text[key.range.clone()].trim_matches(['"', '\'']) == name)
    }

    /// The layout of the entity at `path`. `None` if the entity comes from an alias or merge key,
    /// and so has no text of its own.
    pub fn entity(&self, path: &[(String, usize)]) -> Option<&Layout> {
        let mut entity = &self.layout;
        for (kind, position) in path {
            let [_key, list] = self.field(entity, kind)?;
            entity = list.children.get(*position)?;
        }
        Some(entity)
    }

    /// Follows `path` as far as the text has it, to find the line for an error. The result is the
    /// entity, or the place with the alias or merge key that stands for it.
    pub fn nearest_layout(&self, path: &[(String, usize)]) -> &Layout {
        let mut entity = &self.layout;
        for (kind, position) in path {
            let Some([_key, list]) = self.field(entity, kind) else {
                return entity;
            };
            let Some(child) = list.children.get(*position) else {
                return list;
            };
            entity = child;
        }
        entity
    }

    pub fn error_at(
        &self,
        at: &Layout,
        message: impl Into<String>,
        hint: &'static str,
    ) -> DeclarativeError {
        DeclarativeError {
            line: self.text[..at.range.start].matches('\n').count() + 1,
            message: message.into(),
            hint,
        }
    }
}

/// A list or map whose end has not been read.
struct OpenCollection {
    anchor: usize,
    layout: Layout,
    values: Vec<Value>,
}

/// Builds both trees from the parser's events. `stack` has the open collections, innermost last.
struct Loader<'a> {
    text: &'a str,
    stack: Vec<OpenCollection>,
    anchors: Anchors<Value>,
    budget: Budget,
    /// The whole document, once it is complete.
    root: Option<(Value, Layout)>,
}

impl Loader<'_> {
    /// `range` has the bytes of the event in the text.
    fn handle_event(&mut self, event: Event, range: Range<usize>) -> Result<(), FatalError> {
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let (value, range) = self.read_scalar(&value, style, tag.as_deref(), range);
                self.add_value(value, Layout::new(range, Form::Scalar), anchor_id)
            }
            Event::Alias { anchor_id, .. } => {
                let value = self
                    .anchors
                    .expand(anchor_id, self.stack.len(), &mut self.budget)?;
                self.add_value(value, Layout::new(range, Form::Alias), NO_ANCHOR)
            }
            Event::SequenceStart {
                style, anchor_id, ..
            }
            | Event::MappingStart {
                style, anchor_id, ..
            } => {
                let form = if matches!(style, StructureStyle::Flow) {
                    Form::Flow
                } else {
                    Form::Block
                };
                self.stack.push(OpenCollection {
                    anchor: anchor_id,
                    layout: Layout::new(range, form),
                    values: Vec::new(),
                });
                Ok(())
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(mut collection) = self.stack.pop() else {
                    return Ok(());
                };
                collection.layout.range.end = self.find_end(&collection.layout, range.start);
                let value = match event {
                    Event::SequenceEnd { .. } => Value::Array(collection.values),
                    _ => Value::Object(build_map(collection.values)),
                };
                self.add_value(value, collection.layout, collection.anchor)
            }
            _ => Ok(()),
        }
    }

    /// A list or map ends after its closing bracket, or else with its last child.
    fn find_end(&self, layout: &Layout, end_event_offset: usize) -> usize {
        // A single pair in a list needs no brackets: `[name: cors]`.
        let has_bracket =
            layout.form == Form::Flow && self.text[layout.range.start..].starts_with(['[', '{']);
        match layout.children.last() {
            Some(last) if !has_bracket => last.range.end,
            // The end event is at the closing bracket.
            _ => end_event_offset + 1,
        }
    }

    /// Adds a complete value to its parent. A value without a parent is the root.
    fn add_value(&mut self, value: Value, layout: Layout, anchor: usize) -> Result<(), FatalError> {
        self.anchors.define(anchor, &value, &mut self.budget)?;
        let Some(parent) = self.stack.last_mut() else {
            self.root = Some((value, layout));
            return Ok(());
        };
        parent.values.push(value);
        parent.layout.children.push(layout);
        Ok(())
    }

    /// Returns a scalar's value, and its range without trailing white space.
    fn read_scalar(
        &self,
        text: &str,
        style: ScalarStyle,
        tag: Option<&Tag>,
        range: Range<usize>,
    ) -> (Value, Range<usize>) {
        if let ScalarStyle::Plain { implicit: true, .. } = style {
            // A value that is left out, as in `plugins:`, gets an empty range right after its key.
            let at = self.end_of_previous_sibling().unwrap_or(range.start);
            return (Value::Null, at..at);
        }

        let is_unquoted = matches!(style, ScalarStyle::Plain { .. });
        let is_tagged_as_text = tag.and_then(Tag::core_suffix) == Some("str");
        let value = if is_unquoted && !is_tagged_as_text {
            parse_unquoted(text)
        } else {
            text.into()
        };
        (value, self.trim_end(range))
    }

    fn end_of_previous_sibling(&self) -> Option<usize> {
        let parent = self.stack.last()?;
        Some(parent.layout.children.last()?.range.end)
    }

    /// Removes the white space at the end of a range. A range of only white space becomes empty.
    fn trim_end(&self, range: Range<usize>) -> Range<usize> {
        let end = self.text[..range.end]
            .trim_end_matches([' ', '\t', '\r', '\n'])
            .len();
        range.start.min(end)..end
    }
}

/// The value of text without quotes.
pub(super) fn parse_unquoted(text: &str) -> Value {
    match interpret_scalar(text) {
        Meaning::Plain(value) => value,
        Meaning::Ambiguous(_) => text.into(),
    }
}

/// Builds a map from alternating keys and values, and applies merge keys.
fn build_map(keys_and_values: Vec<Value>) -> Map<String, Value> {
    let mut map = Map::new();
    let mut rest = keys_and_values.into_iter();
    while let Some(key) = rest.next()
        && let Some(value) = rest.next()
    {
        if key != "<<" {
            map.insert(key_to_text(key), value);
            continue;
        }

        // The value of `<<` is a map or a list of maps.
        let sources = value
            .as_array()
            .map_or(std::slice::from_ref(&value), Vec::as_slice);
        for (key, value) in sources.iter().filter_map(Value::as_object).flatten() {
            map.entry(key).or_insert_with(|| value.clone());
        }
    }
    map
}

/// JSON has only text as keys.
fn key_to_text(key: Value) -> String {
    match key {
        Value::String(text) => text,
        other => other.to_string().chars().take(MAX_CONVERTED_KEY).collect(),
    }
}
