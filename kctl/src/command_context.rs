//! The client and the printer that a command works with.

use crate::client::Client;
use crate::output::Printer;

/// What every command gets.
pub struct CommandContext {
    pub client: Client,
    pub printer: Printer,
}
