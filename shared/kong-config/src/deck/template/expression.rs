//! Evaluates one expression, such as `${{ env "DECK_PORT" | toInt }}`.
//!
//! It supports decK's functions in the syntax of Go's templates. The text is split into tokens,
//! which are evaluated directly; the result of a call is again a `Text` or `Number` token.

use super::Env;

/// Variables without this prefix are off limits, so that a file cannot read the whole environment.
const PREFIX: &str = "DECK_";

/// Real expressions have a function, two arguments and a pipe or two.
const MAX_TOKENS: usize = 64;

/// Wider indentation than any YAML file has.
const MAX_INDENT: i64 = 1000;

const USAGE_HINT: &str =
    "use env, toBool, toInt, toFloat or indent, for example ${{ env \"DECK_PORT\" | toInt }}";

/// Why an expression has no value. Neither text contains a value from the environment.
#[derive(Debug, PartialEq)]
pub(super) struct ExpressionError {
    pub message: String,
    pub hint: String,
}

fn error(message: impl Into<String>, hint: impl Into<String>) -> ExpressionError {
    ExpressionError {
        message: message.into(),
        hint: hint.into(),
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Name(String),
    Text(String),
    Number(i64),
    Pipe,
    OpenParen,
    CloseParen,
    End,
}

/// Evaluates the expression at the beginning of `text`, which follows a `${{`. Returns its value,
/// and its length including the closing `}}`. `indent` charges its results to
/// `indented_bytes_left`, which limits their memory.
pub(super) fn evaluate(
    text: &str,
    env: &Env,
    indented_bytes_left: &mut usize,
) -> Result<(String, usize), ExpressionError> {
    let (tokens, length) = tokenize(text)?;
    let mut expression = Expression {
        tokens: tokens.into_iter(),
        env,
        indented_bytes_left,
    };
    let value = match expression.evaluate_pipeline(&Token::End)? {
        Token::Text(text) => text,
        Token::Number(number) => number.to_string(),
        // A pipeline yields only a text or a number.
        _ => String::new(),
    };
    Ok((value, length))
}

/// Splits an expression into tokens, up to and including its `}}`. Also returns its length.
fn tokenize(text: &str) -> Result<(Vec<Token>, usize), ExpressionError> {
    let unclosed = || {
        error(
            "an expression has no closing }}",
            "close the expression in the same line",
        )
    };
    let mut tokens = Vec::new();
    // The caller handles the dashes of `${{- ` and ` -}}`, which trim white space.
    let mut rest = text.trim_prefix("- ");

    while tokens.len() < MAX_TOKENS {
        rest = rest.trim_start_matches([' ', '\t']);
        if let Some(after) = rest.strip_prefix("}}").or_else(|| rest.strip_prefix("-}}")) {
            tokens.push(Token::End);
            return Ok((tokens, text.len() - after.len()));
        }

        let first = rest
            .chars()
            .next()
            .filter(|c| *c != '\n')
            .ok_or_else(unclosed)?;
        let (token, length) = match first {
            '|' => (Token::Pipe, 1),
            '(' => (Token::OpenParen, 1),
            ')' => (Token::CloseParen, 1),
            '`' => read_raw_string(rest).ok_or_else(unclosed)?,
            '"' => read_quoted(rest).ok_or_else(unclosed)?,
            _ => read_word(rest).ok_or_else(|| {
                error(
                    format!("an expression cannot contain {first:?}"),
                    USAGE_HINT,
                )
            })?,
        };

        tokens.push(token);
        rest = &rest[length..];
    }
    Err(error(
        format!("an expression has more than {MAX_TOKENS} parts"),
        USAGE_HINT,
    ))
}

/// Reads a name or a number, and returns it with its length.
fn read_word(text: &str) -> Option<(Token, usize)> {
    let end = text.find(|c: char| !c.is_alphanumeric() && !"_.+-$".contains(c));
    let word = &text[..end.unwrap_or(text.len())];
    if word.is_empty() {
        return None;
    }

    let token = match word.parse::<i64>() {
        Ok(number) => Token::Number(number),
        Err(_) => Token::Name(word.to_owned()),
    };
    Some((token, word.len()))
}

/// Reads a string in backticks, which has no escapes and must end in the same line.
fn read_raw_string(text: &str) -> Option<(Token, usize)> {
    let content = &text[1..];
    let end = content.find(['`', '\n'])?;
    if !content[end..].starts_with('`') {
        return None;
    }
    let length_with_backticks = end + 2;
    Some((
        Token::Text(content[..end].to_owned()),
        length_with_backticks,
    ))
}

/// Reads a string in double quotes, and returns it with its length.
fn read_quoted(text: &str) -> Option<(Token, usize)> {
    let mut value = String::new();
    let mut characters = text.char_indices().skip(1);
    loop {
        match characters.next()? {
            (at, '"') => return Some((Token::Text(value), at + 1)),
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
    tokens: std::vec::IntoIter<Token>,
    env: &'a Env<'a>,
    indented_bytes_left: &'a mut usize,
}

impl Expression<'_> {
    /// Evaluates commands that are joined by `|`; each passes its value on as the last argument of
    /// the next. The recursion is at most [`MAX_TOKENS`] deep.
    fn evaluate_pipeline(&mut self, end: &Token) -> Result<Token, ExpressionError> {
        let mut piped_value = None;
        loop {
            let mut command = Vec::new();
            let stop = self.read_command(end, &mut command)?;
            command.extend(piped_value);
            let value = self.evaluate_command(command)?;
            if stop == *end {
                return Ok(value);
            }
            piped_value = Some(value);
        }
    }

    /// Reads one step of a pipeline, such as `indent 4`, into `tokens`. Returns the `|` or `end`
    /// after it. A part in brackets is replaced by its value.
    fn read_command(
        &mut self,
        end: &Token,
        tokens: &mut Vec<Token>,
    ) -> Result<Token, ExpressionError> {
        loop {
            match self.tokens.next() {
                Some(token) if token == Token::Pipe || token == *end => return Ok(token),
                Some(Token::OpenParen) => tokens.push(self.evaluate_pipeline(&Token::CloseParen)?),
                None | Some(Token::CloseParen | Token::End) => {
                    let message = "the brackets of an expression do not match";
                    return Err(error(message, USAGE_HINT));
                }
                Some(token) => tokens.push(token),
            }
        }
    }

    fn evaluate_command(&mut self, mut tokens: Vec<Token>) -> Result<Token, ExpressionError> {
        if tokens.is_empty() {
            return Err(error("an expression is empty", USAGE_HINT));
        }
        let arguments = tokens.split_off(1);
        match (tokens.remove(0), arguments.as_slice()) {
            (Token::Name(function), arguments) => self.call_function(&function, arguments),
            (value, []) => Ok(value),
            _ => Err(error(
                "an expression has a value where a function belongs",
                USAGE_HINT,
            )),
        }
    }

    fn call_function(&mut self, name: &str, arguments: &[Token]) -> Result<Token, ExpressionError> {
        let wrong_argument = |what: &str| {
            Err(error(
                format!("the value that {name} gets is not {what}"),
                "correct the environment variable",
            ))
        };

        match (name, arguments) {
            ("env", [Token::Text(variable)]) => self.read_variable(variable).map(Token::Text),
            ("toBool", [Token::Text(text)]) => match text.as_str() {
                "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Token::Text("true".to_owned())),
                "0" | "f" | "F" | "false" | "FALSE" | "False" => {
                    Ok(Token::Text("false".to_owned()))
                }
                _ => wrong_argument("true or false"),
            },
            ("toInt", [Token::Text(text)]) => text
                .parse()
                .map(Token::Number)
                .or_else(|_| wrong_argument("an integer")),
            ("toFloat", [Token::Text(text)]) => match text.parse::<f64>() {
                // Go writes a small whole number without `.0`.
                Ok(number) if number.fract() == 0.0 && number.abs() < 1e6 => {
                    Ok(Token::Text(format!("{number}")))
                }
                // `{:?}` writes large numbers with an exponent, as Go does.
                Ok(number) if number.is_finite() => Ok(Token::Text(format!("{number:?}"))),
                _ => wrong_argument("a number"),
            },
            ("indent", [Token::Number(width @ 0..=MAX_INDENT), Token::Text(text)]) => {
                let width = usize::try_from(*width).unwrap_or_default();
                let lines = text.matches('\n').count();
                let length = lines.saturating_mul(width).saturating_add(text.len());
                if length > *self.indented_bytes_left {
                    return wrong_argument("short enough");
                }
                *self.indented_bytes_left -= length;
                Ok(Token::Text(
                    text.replace('\n', &format!("\n{}", " ".repeat(width))),
                ))
            }
            ("env" | "toBool" | "toInt" | "toFloat" | "indent", _) => {
                Err(error(format!("{name} has the wrong arguments"), USAGE_HINT))
            }
            _ => Err(error(format!("there is no function {name}"), USAGE_HINT)),
        }
    }

    fn read_variable(&self, name: &str) -> Result<String, ExpressionError> {
        if !name.starts_with(PREFIX) {
            let message = format!("the environment variable {name} does not begin with {PREFIX}");
            return Err(error(message, format!("rename it to {PREFIX}{name}")));
        }
        (self.env)(name).ok_or_else(|| {
            error(
                format!("the environment variable {name} is not set"),
                format!("export {name}=VALUE"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate_with_test_env(text: &str) -> Result<String, String> {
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
        let mut indented_bytes_left = super::super::MAX_INSERTED;
        evaluate(text, &env, &mut indented_bytes_left)
            .map(|(value, _)| value)
            .map_err(|error| error.message)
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
            assert_eq!(
                evaluate_with_test_env(text).as_deref(),
                Ok(expected),
                "{text}"
            );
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
            assert_eq!(
                evaluate_with_test_env(text),
                Err(expected.to_owned()),
                "{text}"
            );
        }
    }
}
