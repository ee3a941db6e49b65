//! The inside of `${{ … }}`: the functions that decK offers, in the syntax of Go's templates.

use super::Env;

/// Variables without this prefix are off limits, so that a file cannot read the whole environment.
const PREFIX: &str = "DECK_";

/// Real expressions have a function, two arguments and a pipe or two.
const MAX_WORDS: usize = 64;

/// Wider indentation than any YAML file has.
const MAX_INDENT: i64 = 1000;

const FUNCTIONS: &str =
    "use env, toBool, toInt, toFloat or indent, for example ${{ env \"DECK_PORT\" | toInt }}";

/// Why an expression has no value. Neither text contains a value from the environment.
#[derive(Debug, PartialEq)]
pub(super) struct ExpressionError {
    pub message: String,
    pub hint: String,
}

fn failed(message: impl Into<String>, hint: impl Into<String>) -> ExpressionError {
    ExpressionError {
        message: message.into(),
        hint: hint.into(),
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Word {
    Name(String),
    Text(String),
    Number(i64),
    Pipe,
    Open,
    Close,
    End,
}

/// Evaluates the expression at the beginning of `text`. The length includes the closing `}}`.
pub(super) fn evaluate(text: &str, env: &Env) -> Result<(String, usize), ExpressionError> {
    let (words, length) = words(text)?;
    let mut expression = Expression {
        words: words.into_iter(),
        env,
    };
    let value = match expression.pipeline(&Word::End)? {
        Word::Text(text) => text,
        Word::Number(number) => number.to_string(),
        _ => String::new(),
    };
    Ok((value, length))
}

/// Splits an expression into words, up to and including its `}}`.
fn words(text: &str) -> Result<(Vec<Word>, usize), ExpressionError> {
    let unclosed = || {
        failed(
            "an expression has no closing }}",
            "close the expression in the same line",
        )
    };
    let mut words = Vec::new();
    let mut rest = text.strip_prefix("- ").unwrap_or(text);

    while words.len() < MAX_WORDS {
        rest = rest.trim_start_matches([' ', '\t']);
        if let Some(after) = rest.strip_prefix("}}").or_else(|| rest.strip_prefix("-}}")) {
            words.push(Word::End);
            return Ok((words, text.len() - after.len()));
        }

        let first = rest
            .chars()
            .next()
            .filter(|c| *c != '\n')
            .ok_or_else(unclosed)?;
        let (word, length) = match first {
            '|' => (Word::Pipe, 1),
            '(' => (Word::Open, 1),
            ')' => (Word::Close, 1),
            '`' => {
                let length = rest[1..]
                    .find(['`', '\n'])
                    .filter(|end| rest[1 + end..].starts_with('`'));
                let length = length.ok_or_else(unclosed)?;
                (Word::Text(rest[1..=length].to_owned()), length + 2)
            }
            '"' => quoted(rest).ok_or_else(unclosed)?,
            _ => {
                let end = rest.find(|c: char| !c.is_alphanumeric() && !"_.+-$".contains(c));
                let word = &rest[..end.unwrap_or(rest.len())];
                if word.is_empty() {
                    return Err(failed(
                        format!("an expression cannot contain {first:?}"),
                        FUNCTIONS,
                    ));
                }
                (
                    word.parse()
                        .map_or_else(|_| Word::Name(word.to_owned()), Word::Number),
                    word.len(),
                )
            }
        };

        words.push(word);
        rest = &rest[length..];
    }
    Err(failed("an expression is too long", FUNCTIONS))
}

/// Reads a string in double quotes.
fn quoted(text: &str) -> Option<(Word, usize)> {
    let mut value = String::new();
    let mut characters = text.char_indices().skip(1);
    loop {
        match characters.next()? {
            (at, '"') => return Some((Word::Text(value), at + 1)),
            (_, '\n') => return None,
            (_, '\\') => value.push(match characters.next()?.1 {
                'n' => '\n',
                't' => '\t',
                same @ ('"' | '\\') => same,
                _ => return None,
            }),
            (_, character) => value.push(character),
        }
    }
}

struct Expression<'a> {
    words: std::vec::IntoIter<Word>,
    env: &'a Env<'a>,
}

impl Expression<'_> {
    /// Evaluates commands that are joined by `|`; each passes its value on as the last argument of the next.
    /// The recursion is at most [`MAX_WORDS`] deep.
    fn pipeline(&mut self, end: &Word) -> Result<Word, ExpressionError> {
        let mut piped = None;
        loop {
            let mut command = Vec::new();
            let ended = loop {
                match self.words.next() {
                    Some(Word::Open) => command.push(self.pipeline(&Word::Close)?),
                    Some(Word::Pipe) => break false,
                    Some(word) if word == *end => break true,
                    None | Some(Word::Close | Word::End) => {
                        return Err(failed(
                            "the brackets of an expression do not match",
                            FUNCTIONS,
                        ));
                    }
                    Some(word) => command.push(word),
                }
            };
            command.extend(piped);
            let value = self.call(command)?;
            if ended {
                return Ok(value);
            }
            piped = Some(value);
        }
    }

    fn call(&self, mut words: Vec<Word>) -> Result<Word, ExpressionError> {
        if words.is_empty() {
            return Err(failed("an expression is empty", FUNCTIONS));
        }
        let arguments = words.split_off(1);
        match (words.remove(0), arguments.as_slice()) {
            (Word::Name(function), arguments) => self.function(&function, arguments),
            (value, []) => Ok(value),
            _ => Err(failed(
                "an expression has a value where a function belongs",
                FUNCTIONS,
            )),
        }
    }

    fn function(&self, name: &str, arguments: &[Word]) -> Result<Word, ExpressionError> {
        let not = |what: &str| {
            Err(failed(
                format!("the value that {name} gets is not {what}"),
                "correct the environment variable",
            ))
        };

        match (name, arguments) {
            ("env", [Word::Text(variable)]) => self.variable(variable).map(Word::Text),
            ("toBool", [Word::Text(text)]) => match text.as_str() {
                "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Word::Text("true".to_owned())),
                "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Word::Text("false".to_owned())),
                _ => not("true or false"),
            },
            ("toInt", [Word::Text(text)]) => text
                .parse()
                .map(Word::Number)
                .or_else(|_| not("an integer")),
            ("toFloat", [Word::Text(text)]) => match text.parse::<f64>() {
                Ok(number) if number.fract() == 0.0 && number.abs() < 1e6 => {
                    Ok(Word::Text(format!("{number}")))
                }
                // `{:?}` writes large numbers with an exponent, as Go does.
                Ok(number) if number.is_finite() => Ok(Word::Text(format!("{number:?}"))),
                _ => not("a number"),
            },
            ("indent", [Word::Number(width @ 0..=MAX_INDENT), Word::Text(text)]) => {
                let width = usize::try_from(*width).unwrap_or_default();
                let lines = text.matches('\n').count();
                if lines.saturating_mul(width) > super::MAX_INSERTED {
                    return not("short enough");
                }
                Ok(Word::Text(
                    text.replace('\n', &format!("\n{}", " ".repeat(width))),
                ))
            }
            ("env" | "toBool" | "toInt" | "toFloat" | "indent", _) => {
                Err(failed(format!("{name} has the wrong arguments"), FUNCTIONS))
            }
            _ => Err(failed(format!("there is no function {name}"), FUNCTIONS)),
        }
    }

    fn variable(&self, name: &str) -> Result<String, ExpressionError> {
        if !name.starts_with(PREFIX) {
            let message = format!("the environment variable {name} does not begin with {PREFIX}");
            return Err(failed(message, format!("rename it to {PREFIX}{name}")));
        }
        let message = || {
            failed(
                format!("the environment variable {name} is not set"),
                format!("export {name}=VALUE"),
            )
        };
        (self.env)(name).ok_or_else(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluated(text: &str) -> Result<String, String> {
        let env = |name: &str| {
            let values = [
                ("DECK_N", "42"),
                ("DECK_B", "T"),
                ("DECK_F", "1e3"),
                ("DECK_L", "a\nb"),
                ("HOME", "/"),
            ];
            values
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned())
        };
        evaluate(text, &env)
            .map(|(value, _)| value)
            .map_err(|failed| failed.message)
    }

    #[test]
    fn decks_functions_work_alone_in_pipes_and_in_brackets() {
        for (text, expected) in [
            (r#" env "DECK_N" }}"#, "42"),
            (r#" env "DECK_N" | toInt }}"#, "42"),
            (r#" toInt (env "DECK_N") }}"#, "42"),
            (r#"env "DECK_B"|toBool}}"#, "true"),
            (r#" env "DECK_F" | toFloat }}"#, "1000"),
            (r#" env "DECK_L" | indent 2 }}"#, "a\n  b"),
            (r#" indent 2 (env "DECK_L") }}"#, "a\n  b"),
            (r#" "${{ \"}}" }}"#, r#"${{ "}}"#),
        ] {
            assert_eq!(evaluated(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn bad_expressions_name_the_reason_and_never_a_value() {
        for (text, expected) in [
            (
                r#" env "HOME" }}"#,
                "the environment variable HOME does not begin with DECK_",
            ),
            (
                r#" env "DECK_NO" }}"#,
                "the environment variable DECK_NO is not set",
            ),
            (
                r#" env "DECK_L" | toInt }}"#,
                "the value that toInt gets is not an integer",
            ),
            (
                r#" env "DECK_L" | toBool }}"#,
                "the value that toBool gets is not true or false",
            ),
            (r#" env DECK_N }}"#, "env has the wrong arguments"),
            (
                r#" env "DECK_L" | indent -1 }}"#,
                "indent has the wrong arguments",
            ),
            (r#" if true }}"#, "there is no function if"),
            (r#" .DECK_N }}"#, "there is no function .DECK_N"),
            (r#" env "DECK_N" "#, "an expression has no closing }}"),
            (r#" env "DECK_N }}"#, "an expression has no closing }}"),
            (
                r#" (env "DECK_N" }}"#,
                "the brackets of an expression do not match",
            ),
            (r#" env 'DECK_N' }}"#, "an expression cannot contain '\\''"),
            (" }}", "an expression is empty"),
        ] {
            assert_eq!(evaluated(text), Err(expected.to_owned()), "{text}");
        }
    }
}
