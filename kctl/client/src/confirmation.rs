//! Asks for confirmation before a change that is hard to undo.

use std::io::{self, BufRead as _, IsTerminal as _};
use std::sync::atomic::{AtomicBool, Ordering};

use kctl_protocol::codes::Code;

use crate::output::print_to_stderr;
use crate::{CliError, CommandOutcome, progress};

static HAS_ASKED: AtomicBool = AtomicBool::new(false);

/// Whether the user has confirmed a plan of this command.
pub fn has_asked() -> bool {
    HAS_ASKED.load(Ordering::Relaxed)
}

pub fn has_terminal() -> bool {
    io::stdin().is_terminal()
}

/// # Errors
/// `CONSENT_REQUIRED` if standard input is no terminal.
pub fn ensure_terminal(what: &str) -> CommandOutcome {
    if has_terminal() {
        return Ok(());
    }
    let message = format!("{what} needs confirmation, but there is no terminal");
    Err(CliError::usage(
        Code::CONSENT_REQUIRED,
        message,
        "add --yes",
    ))
}

/// Asks the user to type `word`.
///
/// # Errors
/// `CONSENT_REFUSED`.
pub fn require_typed_word(word: &str) -> CommandOutcome {
    if ask(&format!("Type {word} to continue: "))? == word {
        HAS_ASKED.store(true, Ordering::Relaxed);
        return Ok(());
    }
    Err(CliError::usage(
        Code::CONSENT_REFUSED,
        format!("that is not {word}; nothing was changed"),
        "run it again",
    ))
}

/// Asks a question whose default answer is no. Without a terminal the answer is no.
pub fn ask_yes_or_no(question: &str) -> io::Result<bool> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(false);
    }
    Ok(matches!(
        ask(&format!("{question} [y/N] "))?.to_lowercase().as_str(),
        "y" | "yes"
    ))
}

pub fn ask(prompt: &str) -> io::Result<String> {
    print_to_stderr(prompt);
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    // The duration in the command's result must not include the user's time to answer.
    progress::restart_clock();
    Ok(line.trim().to_owned())
}
