//! Reads YAML and JSON like Kong, and remembers where each value stands in the text.
//!
//! Kong uses the first document and the last of two equal keys. A merge key (`<<`) never overrides a value.

use std::ops::Range;

use granit_parser::{Event, Marker, ScalarStyle, StructureStyle, Tag};
use serde_json::{Map, Value};

use super::DeclarativeError;
use crate::deck::budget::{Budget, weight};
use crate::deck::problem::FatalError;
use crate::deck::scalar::{Meaning, meaning};
use crate::deck::yaml::{Anchors, parser, reason};

/// The way from the top of a file to an entity: the key of each list and the position in it.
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
    /// The elements of a list, or the keys and values of a map in turns.
    pub children: Vec<Layout>,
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
        let body = text.strip_prefix('\u{feff}').unwrap_or(text);
        let offset =
            |marker: Marker| text.len() - body.len() + marker.byte_offset().unwrap_or_default();
        let refusal = |line, (message, hint): FatalError| DeclarativeError {
            line,
            message,
            hint,
        };
        let mut loader = Loader {
            text,
            open: Vec::new(),
            anchors: Anchors::new(size),
            budget: Budget::new(),
        };

        for event in parser(body) {
            let (event, span) =
                event.map_err(|e| refusal(e.marker().line(), reason::of(e.kind())))?;
            let root = loader.event(event, offset(span.start)..offset(span.end));
            if let Some((value, layout)) = root.map_err(|stop| refusal(span.start.line(), stop))? {
                return Ok(Self {
                    text,
                    value,
                    layout,
                });
            }
        }
        Ok(Self {
            text,
            value: Value::Null,
            layout: Layout::default(),
        })
    }

    /// A key of a map and its value, if the map itself has it.
    pub fn field<'b>(&self, map: &'b Layout, name: &str) -> Option<&'b [Layout; 2]> {
        let (fields, _) = map.children.as_chunks::<2>();
        fields
            .iter()
            .rfind(|[key, _]| self.text[key.range.clone()].trim_matches(['"', '\'']) == name)
    }

    /// The entity at `path`. The error is the place that takes it from an anchor.
    pub fn entity(&self, path: &[(String, usize)]) -> Result<&Layout, &Layout> {
        path.iter().try_fold(&self.layout, |map, (kind, position)| {
            let [_, list] = self.field(map, kind).ok_or(map)?;
            list.children.get(*position).ok_or(list)
        })
    }

    pub fn refusal(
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
struct Open {
    anchor: usize,
    layout: Layout,
    values: Vec<Value>,
}

struct Loader<'a> {
    text: &'a str,
    open: Vec<Open>,
    anchors: Anchors<Value>,
    budget: Budget,
}

impl Loader<'_> {
    /// Returns the document once it is complete.
    fn event(
        &mut self,
        event: Event,
        range: Range<usize>,
    ) -> Result<Option<(Value, Layout)>, FatalError> {
        let (value, layout, anchor) = match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let (value, range) = self.scalar(&value, style, tag.as_deref(), range);
                (
                    value,
                    Layout {
                        range,
                        ..Layout::default()
                    },
                    anchor_id,
                )
            }
            Event::Alias { anchor_id, .. } => {
                let value = self
                    .anchors
                    .copy(anchor_id, self.open.len(), &mut self.budget)?;
                (
                    value,
                    Layout {
                        range,
                        form: Form::Alias,
                        children: Vec::new(),
                    },
                    0,
                )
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
                let layout = Layout {
                    range,
                    form,
                    children: Vec::new(),
                };
                self.open.push(Open {
                    anchor: anchor_id,
                    layout,
                    values: Vec::new(),
                });
                return Ok(None);
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(Open {
                    anchor,
                    mut layout,
                    values,
                }) = self.open.pop()
                else {
                    return Ok(None);
                };
                let is_list = matches!(event, Event::SequenceEnd { .. });
                // A single pair in a list needs no brackets: `[name: cors]`.
                let has_bracket = layout.form == Form::Flow
                    && self.text[layout.range.start..].starts_with(['[', '{']);
                let last = layout.children.last().filter(|_| !has_bracket);
                layout.range.end = last.map_or(range.start + 1, |last| last.range.end);
                (
                    if is_list {
                        values.into()
                    } else {
                        map(values).into()
                    },
                    layout,
                    anchor,
                )
            }
            _ => return Ok(None),
        };

        self.anchors.define(anchor, &value, &mut self.budget)?;
        let Some(around) = self.open.last_mut() else {
            return Ok(Some((value, layout)));
        };
        around.values.push(value);
        around.layout.children.push(layout);
        Ok(None)
    }

    fn scalar(
        &self,
        text: &str,
        style: ScalarStyle,
        tag: Option<&Tag>,
        range: Range<usize>,
    ) -> (Value, Range<usize>) {
        let before = self
            .open
            .last()
            .and_then(|open| open.layout.children.last());
        let before = before.map_or(range.start, |before| before.range.end);
        let end = self.text[..range.end]
            .trim_end_matches([' ', '\t', '\r', '\n'])
            .len();
        let range = range.start.min(end)..end;

        match style {
            ScalarStyle::Plain { implicit: true, .. } => (Value::Null, before..before),
            ScalarStyle::Plain { .. } if tag.and_then(Tag::core_suffix) != Some("str") => {
                (plain(text), range)
            }
            _ => (text.into(), range),
        }
    }
}

/// The value of text without quotes.
pub(super) fn plain(text: &str) -> Value {
    match meaning(text) {
        Meaning::Plain(value) => value,
        Meaning::Ambiguous(_) => text.into(),
    }
}

fn map(keys_and_values: Vec<Value>) -> Map<String, Value> {
    let mut map = Map::new();
    let mut rest = keys_and_values.into_iter();
    while let (Some(key), Some(value)) = (rest.next(), rest.next()) {
        if key != "<<" {
            map.insert(
                key.as_str().map_or_else(|| key.to_string(), str::to_owned),
                value,
            );
            continue;
        }
        let sources = value
            .as_array()
            .map_or(std::slice::from_ref(&value), Vec::as_slice);
        for (key, value) in sources.iter().filter_map(Value::as_object).flatten() {
            map.entry(key).or_insert_with(|| value.clone());
        }
    }
    map
}

/// What a copy costs, and how deep it is nested.
fn size(value: &Value) -> (usize, usize) {
    let add = |(values, depth): (usize, usize), (key, inner): (&str, &Value)| {
        let (more, below) = size(inner);
        (values + weight(key.len()) + more, depth.max(below + 1))
    };
    match value {
        Value::Array(list) => list.iter().map(|inner| ("", inner)).fold((1, 1), add),
        Value::Object(map) => map
            .iter()
            .map(|(key, inner)| (key.as_str(), inner))
            .fold((1, 1), add),
        other => (1 + weight(other.as_str().map_or(0, str::len)), 1),
    }
}
