//! From text to values: reads YAML, and with it JSON, within limits.

mod anchors;
mod map;
pub(crate) mod reason;

use granit_parser::{Event, Parser, ScalarStyle, StrInput, Tag, options};

pub(crate) use self::anchors::Anchors;
use self::map::Map;
use super::budget::Budget;
use super::node::{Kind, Node};
use super::problem::{DeckProblems, FILE_INVALID, FatalError, FileLine, stop};
use super::template::ExpandedText;

/// Deeper values are rejected, because servers that receive them as JSON stop at 128 levels.
const MAX_DEPTH: usize = 100;

pub(crate) fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let options = options! {
        emit_comments: false,
        flow_nesting_limit: MAX_DEPTH,
        block_nesting_limit: MAX_DEPTH,
        // decK and Kong read with libyaml, which does the same.
        block_scalar_indent_at_least_one: true,
        block_scalar_eof_without_line_feed: true,
    };
    Parser::new_from_str_with_options(text, options)
}

/// Reads the first document of a file; further ones are an error. `None` after a problem that leaves nothing to read.
pub(super) fn parse(
    file: u32,
    text: &ExpandedText,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> Option<Node> {
    let mut loader = Loader {
        open: Vec::new(),
        anchors: Anchors::new(Node::size),
        root: None,
        budget,
    };
    for event in parser(&text.text) {
        let (at, result) = match event {
            Ok((event, span)) => {
                let at = FileLine {
                    file,
                    line: text.line(span.start.line()),
                };
                (at, loader.event(event, at, problems))
            }
            Err(error) => {
                let invisible = reason::no_break_space(&text.text);
                let at = FileLine {
                    file,
                    line: text.line(invisible.unwrap_or(error.marker().line())),
                };
                let reason = match invisible {
                    Some(_) => stop(
                        "a no-break space is used instead of a space",
                        "delete it and type a space",
                    ),
                    None => Err(reason::of(error.kind())),
                };
                (at, reason)
            }
        };
        if let Err((message, hint)) = result {
            let value = text.has_value(at.line);
            let hint = if value {
                "put the expression ${{ … }} in single quotes"
            } else {
                hint
            };
            problems.add(FILE_INVALID, at, "", message, hint);
            return None;
        }
    }
    loader.root
}

/// A list or map whose end has not been read.
enum Open {
    List(Vec<Node>),
    Map(Map),
}

struct Loader<'a> {
    open: Vec<(FileLine, usize, Open)>,
    anchors: Anchors<Node>,
    root: Option<Node>,
    budget: &'a mut Budget,
}

impl Loader<'_> {
    fn event(
        &mut self,
        event: Event,
        at: FileLine,
        problems: &mut DeckProblems,
    ) -> Result<(), FatalError> {
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                self.budget.read_one()?;
                let kind = match (tag.as_deref().map(Tag::core_suffix), style) {
                    (None, ScalarStyle::Plain { implicit: true, .. }) => Kind::Plain(String::new()),
                    (None, ScalarStyle::Plain { .. }) => Kind::Plain(value.into_owned()),
                    (None | Some(Some("str")), _) => Kind::Text(value.into_owned()),
                    (Some(Some("int" | "float" | "bool" | "null")), _) => {
                        Kind::Plain(value.into_owned())
                    }
                    (Some(_), _) => return unknown_tag(),
                };
                self.add(Node { at, kind }, anchor_id, problems)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                self.start(at, anchor_id, tag.as_deref(), "seq", Open::List(Vec::new()))
            }
            Event::MappingStart { anchor_id, tag, .. } => self.start(
                at,
                anchor_id,
                tag.as_deref(),
                "map",
                Open::Map(Map::default()),
            ),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some((at, anchor, open)) = self.open.pop() else {
                    return Ok(());
                };
                let kind = match open {
                    Open::List(elements) => Kind::List(elements),
                    Open::Map(map) => Kind::Map(map.close(self.budget, problems)?),
                };
                self.add(Node { at, kind }, anchor, problems)
            }
            Event::Alias { anchor_id, .. } => {
                let node = self.anchors.copy(anchor_id, self.open.len(), self.budget)?;
                self.add(Node { at, ..node }, 0, problems)
            }
            _ => Ok(()),
        }
    }

    fn start(
        &mut self,
        at: FileLine,
        anchor: usize,
        tag: Option<&Tag>,
        expected: &str,
        open: Open,
    ) -> Result<(), FatalError> {
        if tag.is_some_and(|tag| tag.core_suffix() != Some(expected)) {
            return unknown_tag();
        }
        self.budget.read_one()?;
        self.open.push((at, anchor, open));
        Ok(())
    }

    /// Adds a complete value to the list or map around it.
    fn add(
        &mut self,
        node: Node,
        anchor: usize,
        problems: &mut DeckProblems,
    ) -> Result<(), FatalError> {
        self.anchors.define(anchor, &node, self.budget)?;
        match self.open.last_mut() {
            Some((_, _, Open::List(elements))) => elements.push(node),
            Some((_, _, Open::Map(map))) => map.add(node, problems)?,
            // An empty document at the end does no harm: people close files with `---`.
            None if self.root.is_some() && node.is_missing() => {}
            None if self.root.is_some() => {
                return stop(
                    "the file has a second document, which decK ignores",
                    "put it in a file of its own",
                );
            }
            None => self.root = Some(node),
        }
        Ok(())
    }
}

fn unknown_tag<T>() -> Result<T, FatalError> {
    stop(
        "a value has a tag (`!…`) that neither decK nor Kong knows",
        "remove the tag, or put the value in quotes",
    )
}
