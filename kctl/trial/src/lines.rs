//! Lists which lines of the tried plugins ran, for people and in the format LCOV.

use std::collections::BTreeSet;

use kctl_rehearsal::compare::list_lines_that_ran;
use kctl_rehearsal::run::Run;
use serde::Serialize;

use crate::staged::Staged;

/// The lines of code in one Lua file.
#[derive(Serialize)]
pub struct FileLines {
    pub plugin: String,
    /// The author's file, as seen from the working directory; or else its path in the archive.
    pub file: String,
    pub ran: BTreeSet<u32>,
    pub not_run: BTreeSet<u32>,
}

/// Leaves out the files of dependencies.
pub fn measure(staged: &Staged<'_>, run: &Run) -> Vec<FileLines> {
    let mut files = Vec::new();
    for plugin in &staged.plugins {
        let plugin_name = plugin.name().as_str();
        for (name, source) in run.sources.get(plugin_name).into_iter().flatten() {
            let Some(file) = plugin.locate_own_file(name) else {
                continue;
            };
            let ran = list_lines_that_ran(run, plugin_name, name);
            files.push(FileLines {
                plugin: plugin_name.to_owned(),
                file,
                ran: &source.code_lines & &ran,
                not_run: &source.code_lines - &ran,
            });
        }
    }
    files
}

impl FileLines {
    pub fn count(&self) -> usize {
        self.ran.len() + self.not_run.len()
    }

    /// Such as `handler.lua:12-14, 30`. A range includes comments and empty lines.
    pub fn describe_not_run(&self) -> String {
        let lines = Vec::from_iter(self.not_run.iter().copied());
        // Two lines belong to one range if no line between them ran.
        let ranges = lines
            .chunk_by(|line, next| self.ran.range(*line..*next).next().is_none())
            .map(|range| match range {
                [first, .., last] => format!("{first}-{last}"),
                _ => range[0].to_string(),
            });
        format!("{}:{}", self.file, Vec::from_iter(ranges).join(", "))
    }
}

/// Kong records only whether a line ran, so each count is 0 or 1.
pub fn render_lcov(files: &[FileLines]) -> String {
    let mut text = String::new();
    for file in files {
        text += &format!("TN:\nSF:{}\n", file.file);
        for line in file.ran.union(&file.not_run) {
            text += &format!("DA:{line},{}\n", u8::from(file.ran.contains(line)));
        }
        text += &format!(
            "LF:{}\nLH:{}\nend_of_record\n",
            file.count(),
            file.ran.len()
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_file() -> FileLines {
        FileLines {
            plugin: "x".into(),
            file: "src/handler.lua".into(),
            ran: [5].into(),
            not_run: [1, 4, 6].into(),
        }
    }

    #[test]
    fn only_a_line_that_ran_splits_a_range() {
        assert_eq!(build_file().describe_not_run(), "src/handler.lua:1-4, 6");
    }

    #[test]
    fn lcov_lists_every_line_of_code_in_order() {
        assert_eq!(
            render_lcov(&[build_file()]),
            "TN:\nSF:src/handler.lua\nDA:1,0\nDA:4,0\nDA:5,1\nDA:6,0\nLF:4\nLH:1\nend_of_record\n"
        );
    }
}
