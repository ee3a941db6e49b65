//! Collects the figures of one part, judges them, and formats them as a Markdown table.

use std::fmt::{self, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use serde::{Deserialize, Serialize};

/// The limit that a figure must keep for the run to succeed.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtMost(f64),
    AtLeast(f64),
}

impl Target {
    fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtMost(most) => value <= most,
            Self::AtLeast(least) => value >= least,
        }
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtMost(most) => write!(f, "≤ {most}"),
            Self::AtLeast(least) => write!(f, "≥ {least}"),
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub rounds: usize,
    /// The duration of the part, with its set-up.
    pub seconds: u64,
    /// Whether `bench` itself was a debug build.
    pub is_debug_build: bool,
    /// Whether the part panicked. Its rows up to then remain.
    pub has_failed: bool,
    pub missed_targets: usize,
    rows: Vec<Row>,
    /// Markdown that follows the table.
    pictures: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Row {
    label: String,
    value: String,
    verdict: String,
}

impl Report {
    /// Runs a part. A panic ends only that part, and stops its processes while it unwinds.
    pub fn collect(rounds: usize, measure: impl FnOnce(&mut Self)) -> Self {
        let mut report = Self {
            rounds,
            is_debug_build: cfg!(debug_assertions),
            ..Self::default()
        };
        let started_at = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| measure(&mut report)));
        report.has_failed = outcome.is_err();
        report.seconds = started_at.elapsed().as_secs();
        report
    }

    /// Records a figure that has no target.
    pub fn figure(&mut self, label: &str, value: f64, unit: &str) {
        self.check(label, value, unit, None);
    }

    /// Records a figure and compares it with its target, if one applies.
    pub fn check(
        &mut self,
        label: &str,
        value: f64,
        unit: &str,
        target: impl Into<Option<Target>>,
    ) {
        let verdict = match target.into() {
            None => String::new(),
            Some(target) if target.is_met(value) => format!("{target} ✔"),
            Some(target) => {
                self.missed_targets += 1;
                format!("{target} **missed**")
            }
        };
        self.add_row(
            label,
            format!("{} {unit}", format_rounded(value)).trim_end(),
            &verdict,
        );
    }

    /// Records that something could not be measured, so that its absence does not look like
    /// success.
    pub fn skip(&mut self, label: &str, why: &str) {
        self.add_row(label, &format!("not measured: {why}"), "");
    }

    /// Records a picture that consists of text.
    pub fn picture(&mut self, caption: &str, lines: &str) {
        println!("\n  {caption}\n{lines}");
        self.pictures
            .push(format!("\n{caption}:\n\n```text\n{lines}```\n"));
    }

    fn add_row(&mut self, label: &str, value: &str, verdict: &str) {
        println!("  {label:<76} {value:>14}  {}", verdict.replace('*', ""));
        self.rows.push(Row {
            label: label.to_owned(),
            value: value.to_owned(),
            verdict: verdict.to_owned(),
        });
    }

    /// Finds a figure, with its unit.
    pub fn find(&self, label: &str) -> Option<&str> {
        let row = self.rows.iter().find(|row| row.label == label)?;
        Some(&row.value)
    }

    pub fn is_success(&self) -> bool {
        !self.has_failed && self.missed_targets == 0
    }

    pub fn describe_outcome(&self) -> String {
        let seconds = self.seconds;
        match self.missed_targets {
            _ if self.has_failed => format!("FAILED after {seconds} s"),
            0 => format!("finished in {seconds} s"),
            count => format!("finished in {seconds} s; missed targets: {count}"),
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| What | Measured | Target |\n|---|---|---|")?;
        for row in &self.rows {
            writeln!(f, "| {} | {} | {} |", row.label, row.value, row.verdict)?;
        }
        if self.has_failed {
            writeln!(
                f,
                "| Remaining figures | not measured: **the part failed** |  |"
            )?;
        }
        f.write_str(&self.pictures.concat())
    }
}

/// The value with three significant digits, or with all digits before the point.
fn format_rounded(value: f64) -> String {
    let decimals = match value.abs() {
        _ if value.fract() == 0.0 => 0,
        100.0.. => 0,
        10.0.. => 1,
        1.0.. => 2,
        _ => 3,
    };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_is_judged_before_it_is_rounded() {
        let mut report = Report::default();
        report.check("Reads", 1.5, "×", Target::AtLeast(1.5));
        report.skip("Writes", "there is no etcd");
        assert!(report.is_success());

        report.check("Agent", 15.01, "MiB", Target::AtMost(15.0));
        assert!(!report.is_success());
        assert!(
            report
                .to_string()
                .ends_with("| Agent | 15.0 MiB | ≤ 15 **missed** |\n")
        );
    }

    #[test]
    fn a_part_that_panics_keeps_its_figures_and_says_that_it_failed() {
        let report = Report::collect(1, |report| {
            report.figure("Install", 2.0, "s");
            panic!("Kong did not start");
        });
        assert!(!report.is_success());
        assert_eq!(report.find("Install"), Some("2 s"));
        assert!(report.to_string().contains("the part failed"));
    }
}
