//! Formats the figures of a run: all tables for the page on benchmarks, and one for the README.

use std::collections::BTreeMap;

use crate::harness::machine::Machine;
use crate::harness::report::Report;
use crate::parts::{Part, everyday, throws};

/// The headings of the page, each with its parts and their captions.
const GROUPS: [(&str, &[(Part, &str)]); 8] = [
    (
        "Everyday changes",
        &[
            (Part::Everyday, "Two nodes with 30 routes and light traffic"),
            (
                Part::Throws,
                "An upgrade that passes its rehearsal and then throws",
            ),
        ],
    ),
    (
        "Changes on idle nodes",
        &[
            (Part::Rollout, "Three nodes"),
            (Part::Local, "One Kong without a cluster"),
        ],
    ),
    ("Rehearsals", &[(Part::Rehearsal, "Three idle nodes")]),
    (
        "The cost on a node",
        &[
            (Part::Memory, "Memory at rest, with the stand-in Kong"),
            (Part::Agent, "The agent beside Kong's own commands"),
            (Part::Traffic, "Following the access log"),
            (Part::Start, "The start of a container's Kong"),
        ],
    ),
    (
        "Thousands of routes",
        &[
            (Part::Configs, "With Postgres"),
            (
                Part::Declarative,
                "Without a database; a row with two figures compares 5,000 routes with 500",
            ),
        ],
    ),
    (
        "Rocks",
        &[
            (Part::Resolve, "Resolving a plugin"),
            (Part::Unpack, "Placing its files"),
        ],
    ),
    (
        "Thousands of nodes",
        &[
            (Part::Plan, "The leader's decisions"),
            (Part::Fanout, "Agents on one leader"),
            (Part::Dashboard, "The dashboard"),
        ],
    ),
    ("Consensus", &[(Part::Writes, "Three members beside etcd")]),
];

/// Without the real arguments: they are local paths and a password.
const COMMAND: &str = "bench --write --kctl PATH --kong PATH --pg URL";
const NOT_MEASURED: &str = "missing";

#[derive(Debug, Default)]
pub struct Run {
    pub machine: Machine,
    /// The value of `--rounds`.
    pub rounds: Option<usize>,
    pub reports: BTreeMap<Part, Report>,
}

impl Run {
    pub fn format_tables(&self) -> String {
        let option = self
            .rounds
            .map(|rounds| format!(" --rounds {rounds}"))
            .unwrap_or_default();
        let seconds: u64 = self.reports.values().map(|report| report.seconds).sum();
        let mut text = format!(
            "{}- Command: `{COMMAND}{option}`, {} min\n",
            self.machine.details,
            seconds.div_ceil(60)
        );
        for (heading, parts) in GROUPS {
            text += &format!("\n### {heading}\n");
            for (part, caption) in parts {
                text += &self.format_part(*part, caption);
            }
        }
        text
    }

    fn format_part(&self, part: Part, caption: &str) -> String {
        let method = format!("[`{part}`](#{part})");
        let Some(report) = self.reports.get(&part) else {
            return format!("\n{caption} ({method}): **the run ended before this part**.\n");
        };
        let mut conditions = match report.rounds {
            1 => "1 round".to_owned(),
            rounds => format!("{rounds} rounds"),
        };
        if report.is_debug_build {
            conditions += ", timed by a debug build of `bench`";
        }
        format!("\n{caption} ({method}, {conditions}):\n\n{report}")
    }

    pub fn format_headline(&self) -> String {
        let mut text = format!(
            "Two nodes, 30 routes, 10 requests a second ({}):\n\n\
             | Change | By hand, unchecked | kctl |\n|---|---|---|\n",
            self.machine.summary
        );
        for (title, change) in everyday::HEADLINE {
            text += &format!(
                "| {title} | {} | {} |\n",
                self.find(Part::Everyday, &everyday::label_by_hand(change)),
                self.find(Part::Everyday, &everyday::label_checked(change))
            );
        }
        format!(
            "{text}\nOn busier nodes, an upgrade that threw only on live requests caused errors \
             for {} until kctl had rolled it back.\n",
            self.find(Part::Throws, throws::LABEL)
        )
    }

    fn find(&self, part: Part, label: &str) -> &str {
        self.reports
            .get(&part)
            .and_then(|report| report.find(label))
            .unwrap_or(NOT_MEASURED)
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    const MAX_HEADLINE_WORDS: usize = 90;

    fn build_run() -> Run {
        let changes = Report::collect(3, |report| {
            for (_, change) in everyday::HEADLINE {
                report.figure(&everyday::label_by_hand(change), 1.0, "s");
                report.figure(&everyday::label_checked(change), 2.0, "s");
            }
        });
        let errors = Report::collect(1, |report| report.figure(throws::LABEL, 3.0, "s"));
        Run {
            machine: Machine {
                details: "- Machine: 2 cores\n".into(),
                summary: "kctl 1.0.0, Kong 3.9.1, 2 cores".into(),
            },
            rounds: None,
            reports: [(Part::Everyday, changes), (Part::Throws, errors)].into(),
        }
    }

    #[test]
    fn every_part_has_one_table_and_links_to_its_method() {
        let page = include_str!("../../../docs/maintainers/benchmarks.md");
        let tables = Run::default().format_tables();
        for part in Part::value_variants() {
            assert_eq!(tables.matches(&format!("(#{part})")).count(), 1, "{part}");
            assert!(page.contains(&format!("\n### {part}\n")), "{part}");
        }
    }

    #[test]
    fn the_tables_name_their_conditions_and_the_parts_that_did_not_run() {
        let tables = build_run().format_tables();
        assert!(tables.starts_with("- Machine: 2 cores\n- Command: `bench --write"));
        assert!(tables.contains("(#everyday), 3 rounds"));
        assert!(tables.contains("| Upgrade by hand | 1 s |  |\n"));
        assert!(tables.contains("(#fanout)): **the run ended before this part**"));
    }

    #[test]
    fn the_headline_is_short_and_has_both_ways() {
        let headline = build_run().format_headline();
        assert!(headline.contains("| Upgrade a plugin | 1 s | 2 s |\n"));
        assert!(headline.contains("errors for 3 s"));
        assert!(headline.split_whitespace().count() <= MAX_HEADLINE_WORDS);
    }

    #[test]
    fn the_headline_marks_figures_that_were_not_measured() {
        let headline = Run::default().format_headline();
        assert!(headline.contains("| Upgrade a plugin | missing | missing |\n"));
    }
}
