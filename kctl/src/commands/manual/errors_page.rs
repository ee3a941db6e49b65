//! Generates `docs/reference/errors.md`: every stable code, with the texts of `kctl explain`.

use kctl_protocol::codes::{self, CodeEntry};
use kctl_protocol::plural;

use super::{anchor, escape_cell};

const HEAD: &str = "\
# Codes

<!-- Generated; regenerate it: cargo run --bin kctl -- manual --markdown docs/reference -->

Every error, warning and reason to wait has a stable code. `kctl explain CODE` prints its entry, `kctl explain` lists
all, and `-o json` gives both to scripts. [Exit codes](cli.md#exit-codes) are listed with the command line.

";

/// The section of the page for one family of codes.
struct Section {
    family: &'static str,
    heading: &'static str,
    about: &'static str,
}

const SECTIONS: [Section; 7] = [
    Section {
        family: "cli",
        heading: "kctl",
        about: "Reported by the command line itself and by `kctl dev`.",
    },
    Section {
        family: "cluster",
        heading: "Control plane and operations",
        about: "Reported by members, about requests, operations, nodes and backups.",
    },
    Section {
        family: "config",
        heading: "Plugin configurations",
        about: "Reported by `kctl config`, `kctl diff` and `kctl apply`.",
    },
    Section {
        family: "agent",
        heading: "Agent",
        about: "Reported by node agents and the boot gate, about files, memory and hooks.",
    },
    Section {
        family: "kong",
        heading: "Kong",
        about: "Reported by agents and `kctl doctor`, about a node's Kong, \
            its configuration and its plugins.",
    },
    Section {
        family: "package",
        heading: "Packages",
        about: "Reported when kctl reads a plugin's directory, rock, rockspec or archive.",
    },
    Section {
        family: "lint",
        heading: "Linter",
        about: "Rules of `kctl plugin lint`. `--policy RULE=LEVEL` changes a level, \
            except that of errors.",
    },
];

pub fn render() -> String {
    let mut text = HEAD.to_owned();
    for Section {
        family, heading, ..
    } in SECTIONS
    {
        let count = list_codes(family).count();
        text += &format!(
            "- [{heading}](#{}): {}\n",
            anchor(heading),
            plural::count(count, "code")
        );
    }

    for Section {
        family,
        heading,
        about,
    } in SECTIONS
    {
        text += &format!("\n## {heading}\n\n{about}\n\n");
        text += if family == "lint" {
            "| Code | Level | Meaning | Cause | What to do |\n|---|---|---|---|---|\n"
        } else {
            "| Code | Meaning | Cause | What to do |\n|---|---|---|---|\n"
        };
        for entry in list_codes(family) {
            text += &render_row(entry);
        }
    }
    text
}

/// The codes of a family in alphabetical order.
fn list_codes(family: &str) -> impl Iterator<Item = &'static CodeEntry> {
    let mut entries: Vec<_> = codes::all()
        .filter(|entry| entry.family == family)
        .collect();
    entries.sort_by_key(|entry| entry.code.clone());
    entries.into_iter()
}

fn render_row(entry: &CodeEntry) -> String {
    // Only the linter's codes have a level, and only their table has that column.
    let level = kctl_lint::default_level(&entry.code)
        .map(|level| format!(" {level} |"))
        .unwrap_or_default();
    format!(
        "| `{}` |{level} {} | {} | {} |\n",
        entry.code,
        escape_cell(entry.means),
        escape_cell(entry.why),
        escape_cell(entry.todo)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_on_the_page() {
        let page = render();
        for entry in codes::all() {
            assert!(
                page.contains(&format!("\n| `{}` |", entry.code)),
                "{} is in no family",
                entry.code
            );
        }
    }
}
