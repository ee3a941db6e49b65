//! Generates `docs/errors.md`: every stable code, with the texts of `kctl explain`.

use kctl_shared::codes::{self, Entry};
use kctl_shared::plural;

use super::{anchor, cell};
use crate::lint;

const HEAD: &str = "\
# Codes

<!-- Generated; regenerate it: cargo run --bin kctl -- manual --markdown docs -->

Every error, warning and reason to wait has a stable code. `kctl explain CODE` prints its entry, `kctl explain` lists
all, and `-o json` gives both to scripts. [Exit codes](cli.md#exit-codes) are listed with the command line.

";

/// Families in the order of the page: name, heading, what its codes are about.
const FAMILIES: [(&str, &str, &str); 7] = [
    (
        "cli",
        "kctl",
        "Reported by the command line itself and by `kctl dev`.",
    ),
    (
        "cluster",
        "Control plane and operations",
        "Reported by members, about requests, operations, nodes and backups.",
    ),
    (
        "config",
        "Plugin configurations",
        "Reported by `kctl config`, `kctl diff` and `kctl apply`.",
    ),
    (
        "agent",
        "Agent",
        "Reported by node agents and the boot gate, about files, memory and hooks.",
    ),
    (
        "kong",
        "Kong",
        "Reported by agents and `kctl doctor`, about a node's Kong, its configuration and its plugins.",
    ),
    (
        "package",
        "Packages",
        "Reported when kctl reads a plugin's directory, rock, rockspec or archive.",
    ),
    (
        "lint",
        "Linter",
        "Rules of `kctl plugin lint`. `--policy RULE=LEVEL` changes a level, except that of errors.",
    ),
];

pub fn page() -> String {
    let mut text = HEAD.to_owned();
    for (family, heading, _) in FAMILIES {
        let count = of(family).count();
        text += &format!(
            "- [{heading}](#{}): {}\n",
            anchor(heading),
            plural::count(count, "code")
        );
    }
    for (family, heading, about) in FAMILIES {
        text += &format!("\n## {heading}\n\n{about}\n\n");
        let rules = family == "lint";
        text += if rules { "| Code | Level " } else { "| Code " };
        text += "| Meaning | Cause | What to do |\n|---|---|---|---|";
        text += if rules { "---|\n" } else { "\n" };
        for entry in of(family) {
            text += &row(entry);
        }
    }
    text
}

/// The codes of a family by name.
fn of(family: &str) -> impl Iterator<Item = &'static Entry> {
    let mut entries: Vec<_> = codes::all()
        .filter(|entry| entry.family == family)
        .collect();
    entries.sort_by_key(|entry| entry.code.clone());
    entries.into_iter()
}

fn row(entry: &Entry) -> String {
    let level = lint::level(&entry.code)
        .map(|level| format!(" {level} |"))
        .unwrap_or_default();
    format!(
        "| `{}` |{level} {} | {} | {} |\n",
        entry.code,
        cell(entry.means),
        cell(entry.why),
        cell(entry.todo)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_on_the_page() {
        let page = page();
        for entry in codes::all() {
            assert!(
                page.contains(&format!("\n| `{}` |", entry.code)),
                "{} is in no family",
                entry.code
            );
        }
    }
}
