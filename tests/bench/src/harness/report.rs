//! Collects the figures of a run, judges them, and prints them as the table of docs/maintainers/benchmarks.md.

use std::fmt::{self, Display};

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

#[derive(Debug, Default)]
pub struct Report {
    /// The name of the benchmark that is running.
    part: String,
    rows: Vec<String>,
    missed_targets: usize,
}

impl Report {
    /// Starts a section: the following figures belong to `part`.
    pub fn begin(&mut self, part: String) {
        println!("\n== {part}");
        self.part = part;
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

    fn add_row(&mut self, label: &str, value: &str, verdict: &str) {
        println!("  {label:<76} {value:>14}  {}", verdict.replace('*', ""));
        self.rows
            .push(format!("| {} | {label} | {value} | {verdict} |", self.part));
    }

    pub fn meets_all_targets(&self) -> bool {
        self.missed_targets == 0
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| Part | What | Measured | Target |\n|---|---|---|---|")?;
        self.rows.iter().try_for_each(|row| writeln!(f, "{row}"))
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
        report.begin("memory".into());
        report.check("Reads", 1.5, "×", Target::AtLeast(1.5));
        report.skip("Writes", "there is no etcd");
        assert!(report.meets_all_targets());

        report.check("Agent", 15.01, "MiB", Target::AtMost(15.0));
        assert!(!report.meets_all_targets());
        assert!(
            report
                .to_string()
                .ends_with("| memory | Agent | 15.0 MiB | ≤ 15 **missed** |\n")
        );
    }
}
