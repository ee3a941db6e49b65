//! Keeps the figures of each part as JSON, so that `--write` can continue an interrupted run.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use crate::harness::report::Report;
use crate::parts::Part;

/// The figures of one executable of kctl on one machine.
#[derive(Debug)]
pub struct SavedRun {
    dir: PathBuf,
}

impl SavedRun {
    /// `machine` describes the hardware and the other programs.
    pub fn open(repository: &Path, kctl: &Path, machine: &str) -> Result<Self, String> {
        let key = compute_key(kctl, machine).map_err(|e| format!("{}: {e}", kctl.display()))?;
        let dir = repository.join(format!("target/bench-figures/{key:016x}"));
        fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        Ok(Self { dir })
    }

    pub fn path(&self, part: Part) -> PathBuf {
        self.dir.join(format!("{part}.json"))
    }

    /// Loads the part's figures if it has finished at least so many rounds. A missed target counts
    /// as finished: repeating a part until it passes would select the best figures.
    pub fn load_finished(&self, part: Part, rounds: usize) -> Option<Report> {
        let report: Report = serde_json::from_slice(&fs::read(self.path(part)).ok()?).ok()?;
        (!report.has_failed && report.rounds >= rounds).then_some(report)
    }

    pub fn save(&self, part: Part, report: &Report) -> Result<(), String> {
        let path = self.path(part);
        fs::write(&path, serde_json::to_vec_pretty(report).unwrap())
            .map_err(|e| format!("{}: {e}", path.display()))
    }
}

/// Reads the executable in pieces, because `plan` measures the heap of this process.
fn compute_key(kctl: &Path, machine: &str) -> io::Result<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(machine.as_bytes());
    let mut reader = BufReader::new(File::open(kctl)?);
    while !reader.fill_buf()?.is_empty() {
        hasher.write(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    Ok(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::report::Target;

    fn open(root: &Path, executable: &str, machine: &str) -> SavedRun {
        let kctl = root.join("kctl");
        fs::write(&kctl, executable).unwrap();
        SavedRun::open(root, &kctl, machine).unwrap()
    }

    #[test]
    fn figures_are_reused_only_for_the_same_executable_and_machine() {
        let temp = tempfile::tempdir().unwrap();
        let report = Report::collect(3, |report| {
            report.check("Install", 70.0, "ms", Target::AtMost(50.0));
        });
        open(temp.path(), "old", "Xeon")
            .save(Part::Agent, &report)
            .unwrap();

        let load = |kctl, machine| open(temp.path(), kctl, machine).load_finished(Part::Agent, 3);
        assert_eq!(load("old", "Xeon").unwrap().to_string(), report.to_string());
        assert!(!load("old", "Xeon").unwrap().is_success());
        assert!(load("new", "Xeon").is_none());
        assert!(load("old", "EPYC").is_none());
    }

    #[test]
    fn a_part_runs_again_after_too_few_rounds_a_failure_or_a_torn_file() {
        let temp = tempfile::tempdir().unwrap();
        let saved = open(temp.path(), "kctl", "Xeon");
        let mut report = Report::collect(2, |_| {});
        saved.save(Part::Agent, &report).unwrap();
        assert!(saved.load_finished(Part::Agent, 1).is_some());
        assert!(saved.load_finished(Part::Agent, 3).is_none());

        report.has_failed = true;
        saved.save(Part::Agent, &report).unwrap();
        assert!(saved.load_finished(Part::Agent, 1).is_none());

        fs::write(saved.path(Part::Agent), "{").unwrap();
        assert!(saved.load_finished(Part::Agent, 1).is_none());
    }
}
