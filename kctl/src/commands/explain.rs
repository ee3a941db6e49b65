//! `kctl explain [CODE]`.

use kctl_shared::codes::{self, Code, Entry};
use kctl_shared::fault::Fault;

use crate::fail::Outcome;
use crate::output::{Printer, Table, build_wide_table};

pub fn run(printer: &Printer, code: Option<&str>) -> Outcome {
    let Some(code) = code else {
        let all: Vec<&Entry> = codes::all().collect();
        return printer.many(&all, |e| e.code.to_string(), |wide| table(&all, wide));
    };
    let entry = codes::find(code).ok_or_else(|| unknown(code))?;
    printer.one(&entry, entry.code.as_str(), || {
        format!(
            "{}\n\n{}\n\nwhy    {}\nto do  {}\n",
            entry.code, entry.means, entry.why, entry.todo
        )
    })
}

fn unknown(code: &str) -> Fault {
    let near = codes::near(code);
    let hint = if near.is_empty() {
        "kctl explain lists all codes".to_owned()
    } else {
        format!("did you mean {}?", near.join(", "))
    };
    let shown: String = code.chars().take(80).collect();
    Fault::new(Code::CODE_UNKNOWN, format!("there is no code {shown:?}")).hint(hint)
}

fn table(all: &[&Entry], wide: bool) -> Table {
    let row = |e: &&Entry| vec![e.code.to_string(), e.means.to_owned(), e.todo.to_owned()];
    build_wide_table(&["CODE", "MEANS"], &["TO DO"], wide, all.iter().map(row))
}
