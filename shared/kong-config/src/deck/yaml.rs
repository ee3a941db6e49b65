//! Parses YAML, and with it JSON, into a tree of [`Node`]s.
//!
//! The parser emits events. The [`Loader`] keeps a stack of the lists and maps that have begun, and
//! adds each complete value to the innermost one. A [`Budget`] limits the size of the result.

mod anchors;
mod map;
pub(crate) mod reason;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, StrInput, Tag, options};

pub(crate) use self::anchors::{Anchors, NO_ANCHOR};
use self::map::Map;
use super::budget::Budget;
use super::node::{Kind, Node};
use super::problem::{DeckProblems, FatalError, FileLine, fail};
use super::template::ExpandedText;

/// Deeper values are rejected, because servers that receive them as JSON stop at 128 levels.
const MAX_DEPTH: usize = 100;

pub(crate) fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let options = options! {
        emit_comments: false,
        flow_nesting_limit: MAX_DEPTH,
        block_nesting_limit: MAX_DEPTH,
        // These two make block scalars (`|`, `>`) read as in libyaml, which decK and Kong use.
        block_scalar_indent_at_least_one: true,
        block_scalar_eof_without_line_feed: true,
    };
    Parser::new_from_str_with_options(text, options)
}

/// Reads the first document of a file; further ones are an error. `None` after a problem that
/// leaves nothing to read.
pub(super) fn parse(
    file: u32,
    text: &ExpandedText,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> Option<Node> {
    let mut loader = Loader {
        stack: Vec::new(),
        anchors: Anchors::new(Node::size),
        root: None,
        budget,
    };
    // The parser counts the lines of the text after its `${{ … }}` expressions were expanded.
    let locate = |parser_line| FileLine {
        file,
        line: text.line(parser_line),
    };
    for event in parser(&text.text) {
        let (event, span) = match event {
            Ok(event_with_span) => event_with_span,
            Err(error) => {
                let (line, error) = explain_syntax_error(text, error.marker().line(), error.kind());
                report(error, locate(line), text, problems);
                return None;
            }
        };
        let at = locate(span.start.line());
        if let Err(error) = loader.handle_event(event, at, problems) {
            report(error, at, text, problems);
            return None;
        }
    }
    loader.root
}

/// Returns the line and the cause of a syntax error. If the text has an invisible no-break space,
/// that is a likelier cause than what the parser reports.
fn explain_syntax_error(text: &ExpandedText, line: usize, kind: &ErrorKind) -> (usize, FatalError) {
    let Some(no_break_line) = reason::find_no_break_space(&text.text) else {
        return (line, reason::explain(kind));
    };
    let message = "a no-break space is used instead of a space";
    let error = FatalError::new(message, "delete it and type a space");
    (no_break_line, error)
}

fn report(error: FatalError, at: FileLine, text: &ExpandedText, problems: &mut DeckProblems) {
    // If an expression has inserted a value into this line, that value may be the cause.
    let hint = if text.has_expression(at.line) {
        "put the expression ${{ … }} in single quotes"
    } else {
        error.hint
    };
    problems.add_to_line(at, &error.message, hint);
}

/// A list or map whose end has not been read.
struct OpenCollection {
    at: FileLine,
    anchor: usize,
    contents: Contents,
}

enum Contents {
    List(Vec<Node>),
    Map(Map),
}

struct Loader<'a> {
    stack: Vec<OpenCollection>,
    anchors: Anchors<Node>,
    root: Option<Node>,
    budget: &'a mut Budget,
}

impl Loader<'_> {
    fn handle_event(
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
                self.budget.charge_value()?;
                let kind = scalar_kind(value.into_owned(), style, tag.as_deref())?;
                self.add(Node { at, kind }, anchor_id, problems)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                self.open_collection(at, anchor_id, tag.as_deref(), Contents::List(Vec::new()))
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                self.open_collection(at, anchor_id, tag.as_deref(), Contents::Map(Map::default()))
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.close_collection(problems),
            Event::Alias { anchor_id, .. } => {
                let node = self
                    .anchors
                    .expand(anchor_id, self.stack.len(), self.budget)?;
                self.add(Node { at, ..node }, NO_ANCHOR, problems)
            }
            _ => Ok(()),
        }
    }

    fn open_collection(
        &mut self,
        at: FileLine,
        anchor: usize,
        tag: Option<&Tag>,
        contents: Contents,
    ) -> Result<(), FatalError> {
        let expected_tag = match contents {
            Contents::List(_) => "seq",
            Contents::Map(_) => "map",
        };
        if tag.is_some_and(|tag| tag.core_suffix() != Some(expected_tag)) {
            return unknown_tag();
        }
        self.budget.charge_value()?;
        self.stack.push(OpenCollection {
            at,
            anchor,
            contents,
        });
        Ok(())
    }

    fn close_collection(&mut self, problems: &mut DeckProblems) -> Result<(), FatalError> {
        let Some(open) = self.stack.pop() else {
            return Ok(());
        };
        let kind = match open.contents {
            Contents::List(elements) => Kind::List(elements),
            Contents::Map(map) => Kind::Map(map.close(self.budget, problems)?),
        };
        self.add(Node { at: open.at, kind }, open.anchor, problems)
    }

    /// Adds a complete value to the list or map around it.
    fn add(
        &mut self,
        node: Node,
        anchor: usize,
        problems: &mut DeckProblems,
    ) -> Result<(), FatalError> {
        self.anchors.define(anchor, &node, self.budget)?;
        match self.stack.last_mut().map(|parent| &mut parent.contents) {
            Some(Contents::List(elements)) => elements.push(node),
            Some(Contents::Map(map)) => map.add(node, problems)?,
            // An empty document at the end does no harm: people close files with `---`.
            None if self.root.is_some() && node.is_missing() => {}
            None if self.root.is_some() => {
                return fail(
                    "the file has a second document, which decK ignores",
                    "put it in a file of its own",
                );
            }
            None => self.root = Some(node),
        }
        Ok(())
    }
}

/// A tag such as `!!str` decides whether a scalar is text; without one, its quotes do.
fn scalar_kind(text: String, style: ScalarStyle, tag: Option<&Tag>) -> Result<Kind, FatalError> {
    if let Some(tag) = tag {
        return match tag.core_suffix() {
            Some("str") => Ok(Kind::Text(text)),
            Some("int" | "float" | "bool" | "null") => Ok(Kind::Plain(text)),
            _ => unknown_tag(),
        };
    }
    Ok(match style {
        // The value was left out.
        ScalarStyle::Plain { implicit: true, .. } => Kind::Plain(String::new()),
        ScalarStyle::Plain { .. } => Kind::Plain(text),
        _ => Kind::Text(text),
    })
}

fn unknown_tag<T>() -> Result<T, FatalError> {
    fail(
        "a value has a tag (`!…`) that neither decK nor Kong knows",
        "remove the tag, or put the value in quotes",
    )
}
