//! Computes the text of kong.conf after the repairs of `kctl doctor --fix`. Writes nothing.
//!
//! Repairs of whole lines come first, and then the changes to the list of plugins.

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::spec::Failure;

use super::Repairer;
use crate::facts::DoctorFact;
use crate::{DoctorFacts, LineEdit, Repair, checks, lines};

/// How many further mistakes are corrected that only appear after a correction.
const MAX_FOLLOW_UP_CORRECTIONS: usize = 5;

impl Repairer<'_> {
    /// The file with the edits of all repairs.
    pub(super) fn edit_conf(&self, repairs: &[&Repair]) -> Result<Vec<u8>, Failure> {
        let mut edits = Vec::new();
        let mut change = ConfChange {
            // Keep kctl's own entry in the Lua path.
            link_dir: self.file.conf.link_dir(&self.managed_path),
            ..ConfChange::default()
        };
        for repair in repairs {
            match repair {
                Repair::EditLines(lines) => edits.extend(lines.iter().cloned()),
                Repair::EditPlugins { add, remove } => {
                    change.add.extend(add.iter().cloned());
                    change.remove.extend(remove.iter().cloned());
                }
                _ => {}
            }
        }
        let mut text = apply_line_edits(&self.file.text, &edits);
        if !edits.is_empty() {
            text = self.correct_follow_up_mistakes(text);
        }

        // If one repair adds a name and another removes it, the name stays.
        change.remove.retain(|name| !change.add.contains(name));
        // Kong may have ignored the corrected line so far, and loaded its default, `bundled`. Keep
        // these plugins enabled.
        let edited_conf = NodeConf::parse(&text, self.facts.dialect.grammar)?;
        if loses_bundled(&self.file.conf, &edited_conf) {
            change.add.insert("bundled".into());
        }
        if change.add.is_empty() && change.remove.is_empty() {
            return Ok(text);
        }
        edited_conf.edit(&change, &self.managed_path)
    }

    /// Corrects mistakes that only appear after a correction, such as quotation marks after a
    /// misspelt key. The file would not load with them. Mistakes that need consent stay.
    fn correct_follow_up_mistakes(&self, mut text: Vec<u8>) -> Vec<u8> {
        for _ in 0..MAX_FOLLOW_UP_CORRECTIONS {
            let Some(edits) = self.find_automatic_edits(&text) else {
                break;
            };
            text = apply_line_edits(&text, &edits);
        }
        text
    }

    /// Runs the checks of kong.conf on `text`. Returns the first repair of lines that needs no
    /// consent.
    fn find_automatic_edits(&self, text: &[u8]) -> Option<Vec<LineEdit>> {
        let parsed = NodeConf::parse(text, self.facts.dialect.grammar).ok()?;
        let conf = self
            .facts
            .conf()?
            .clone()
            .with_text(&parsed, lines::scan(text));
        let facts = DoctorFacts {
            conf: DoctorFact::Known(conf),
            ..self.facts.clone()
        };
        checks::conf::check(&facts)
            .into_iter()
            .find_map(|finding| match finding.repair {
                Some(Repair::EditLines(edits)) if !finding.asks => Some(edits),
                _ => None,
            })
    }
}

/// Whether an edit drops `bundled` from the list of plugins. False if a list cannot be read.
fn loses_bundled(before: &NodeConf, after: &NodeConf) -> bool {
    let (Ok(before), Ok(after)) = (before.plugins(), after.plugins()) else {
        return false;
    };
    let has_bundled = |names: &[String]| names.iter().any(|name| name == "bundled");
    has_bundled(&before) && !has_bundled(&after)
}

/// Replaces or deletes whole lines and leaves every other byte unchanged.
fn apply_line_edits(text: &[u8], edits: &[LineEdit]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for (index, line) in text.split_inclusive(|b| *b == b'\n').enumerate() {
        let Some(edit) = edits.iter().find(|edit| edit.number == index + 1) else {
            out.extend_from_slice(line);
            continue;
        };
        if let Some(new_text) = &edit.new_text {
            out.extend_from_slice(new_text.as_bytes());
            // Keep the line's own ending.
            let ending_length = line
                .iter()
                .rev()
                .take_while(|byte| matches!(byte, b'\r' | b'\n'))
                .count();
            out.extend_from_slice(&line[line.len() - ending_length..]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_named_change() {
        let text = b"a = 1\r\n# c\nplugin = x\nb = 2";
        let edits = [
            LineEdit::replace(3, "plugins = x".to_owned()),
            LineEdit::delete(1),
        ];
        assert_eq!(apply_line_edits(text, &edits), b"# c\nplugins = x\nb = 2");
        assert_eq!(
            apply_line_edits(text, &[LineEdit::replace(1, "z = 3".into())]),
            b"z = 3\r\n# c\nplugin = x\nb = 2"
        );
    }
}
