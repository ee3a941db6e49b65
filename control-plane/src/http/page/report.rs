//! Renders a [`Report`], the lines in which kctl sums up a plan or a result, as a card of the
//! dashboard. The command line prints the same lines.

use askama::Template;
use kctl_protocol::rehearsal_text::PROMPT;
use kctl_protocol::report::Report;

use super::advice::Advice;
use super::code::CodeLink;
use super::frame::clip;

/// Most lines that the template shows. A plan can have thousands.
const MAX_LINES: usize = 50;

#[derive(Debug, Default, Template)]
#[template(path = "report.html")]
pub(super) struct ReportCard(pub Report);
