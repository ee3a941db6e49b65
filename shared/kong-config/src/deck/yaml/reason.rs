//! The parser's errors in words that help a person who does not know YAML's grammar.

use granit_parser::ErrorKind;

use crate::deck::problem::FatalError;

pub(crate) fn explain(kind: &ErrorKind) -> FatalError {
    use ErrorKind as E;
    let (message, hint) = match kind {
        E::TabNotAllowed
        | E::TabInBlockIndentation
        | E::TabAtBlockScalarStart
        | E::TabInIndentation
        | E::TabInPlainScalar => (
            "a tab is used for indentation",
            "replace the tabs in this line and the next one with spaces",
        ),
        E::InvalidIndentation | E::ExpectedBlockMappingKey | E::ExpectedBlockSequenceEntry => (
            "the indentation does not fit the lines above",
            "align the line with its neighbours",
        ),
        E::ExpectedDocumentStart => (
            "the indentation does not fit the first line",
            "align all keys at the top with the first one",
        ),
        E::MappingValueNotAllowed => (
            "a second `: ` follows in the same value",
            "put the value in quotes, or check the indentation",
        ),
        E::SimpleKeyExpected => (
            "a key has no `: `",
            "put a colon and a space between key and value",
        ),
        E::UnclosedQuotedScalar => (
            "a quote is not closed",
            "close it, and double a quote inside quotes",
        ),
        E::UnclosedFlowCollection { .. } => ("a bracket is not closed", "close it"),
        E::MismatchedFlowCollectionEnd { .. } | E::MisplacedFlowCollectionEnd => (
            "a closing bracket does not fit",
            "compare it with the opening one",
        ),
        E::UnknownAnchor => (
            "a value that begins with * names an unknown anchor",
            "put the value in quotes",
        ),
        E::UnknownQuotedScalarEscape => (
            "a backslash in double quotes is followed by an unknown letter",
            "use single quotes",
        ),
        E::BomInsideDocument => (
            "an invisible character (byte order mark) stands inside the file",
            "delete it and type the line again",
        ),
        E::RecursionLimitExceeded => (
            "values are nested more than 100 levels deep",
            "use fewer levels",
        ),
        E::UnexpectedCharacter { character: '`' } => (
            "a value cannot begin with `",
            "delete lines with ``` around the file, or put the value in quotes",
        ),
        E::UnexpectedCharacter { character } => {
            let message = format!("a value cannot begin with {character:?}");
            return FatalError::new(message, "put the value in quotes");
        }
        other => {
            let message = format!("the file is not valid YAML: {other}");
            return FatalError::new(message, "compare the line with its neighbours");
        }
    };
    FatalError::new(message, hint)
}

/// Finds a no-break space after a colon or in the indentation. Text from web pages has them, and
/// they are invisible. Returns the number of the line, from 1.
pub(super) fn find_no_break_space(text: &str) -> Option<usize> {
    text.lines()
        .position(|line| {
            line.contains(":\u{a0}") || line.trim_start_matches([' ', '-']).starts_with('\u{a0}')
        })
        .map(|index| index + 1)
}
