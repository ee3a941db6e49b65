//! `kctl explain [CODE]`: says what a code means and what to do, or lists all codes.

use kctl_client::CommandOutcome;
use kctl_client::output::{Printer, Table, build_wide_table};
use kctl_protocol::codes::{self, Code, CodeEntry};
use kctl_protocol::fault::Fault;

/// How much of an unknown code the error repeats.
const MAX_ECHOED_CHARS: usize = 80;

pub fn run(printer: &Printer, code: Option<&str>) -> CommandOutcome {
    let Some(code) = code else {
        let entries: Vec<&CodeEntry> = codes::all().collect();
        return printer.print_list(
            &entries,
            |entry| entry.code.to_string(),
            |wide| table(&entries, wide),
        );
    };
    let entry = codes::find(code).ok_or_else(|| unknown_code_error(code))?;
    printer.print_value(&entry, entry.code.as_str(), || {
        format!(
            "{}\n\n{}\n\nwhy    {}\nto do  {}\n",
            entry.code, entry.means, entry.why, entry.todo
        )
    })
}

fn unknown_code_error(code: &str) -> Fault {
    let similar_codes = codes::suggest(code);
    let hint = if similar_codes.is_empty() {
        "kctl explain lists all codes".to_owned()
    } else {
        format!("did you mean {}?", similar_codes.join(", "))
    };
    let shown: String = code.chars().take(MAX_ECHOED_CHARS).collect();
    Fault::new(Code::CODE_UNKNOWN, format!("there is no code {shown:?}")).hint(hint)
}

fn table(entries: &[&CodeEntry], wide: bool) -> Table {
    let row = |entry: &&CodeEntry| {
        vec![
            entry.code.to_string(),
            entry.means.to_owned(),
            entry.todo.to_owned(),
        ]
    };
    build_wide_table(
        &["CODE", "MEANS"],
        &["TO DO"],
        wide,
        entries.iter().map(row),
    )
}
