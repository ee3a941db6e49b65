//! Converts the agent's state directory from former formats. No other module knows them.
//!
//! The ledger has the format of the whole directory, and its next write records the current one.
//! The other files are converted before that, so an agent that is killed in between repeats the
//! migration. Nothing here touches Kong.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_host::durable;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_reconcile::config_task::FileProgress;
use kctl_reconcile::ledger_state::LedgerState;

/// Stands for the ledgers of kctl 0.1.0 to 0.6.0, which name no format.
const UNNUMBERED: Format = Format(7);

pub(super) fn unnumbered_format() -> Format {
    UNNUMBERED
}

pub(super) fn convert_record(format: Format, record: &mut LedgerState) {
    if format <= UNNUMBERED {
        // Leaders left out of a spec what the feature level of its agent lacked.
        record.is_spec_partial = record.spec.is_some();
    }
}

/// Converts the files beside the ledger. The caller holds the lock on `dir`.
pub(super) fn convert_files(format: Format, dir: &Path) -> Result<(), Fault> {
    if format <= UNNUMBERED {
        record_declared_revision(dir)?;
    }
    Ok(())
}

/// Early agents kept Kong's declarative file up to date, but recorded no revision. Such a file must
/// not count as behind: catching up would overwrite the edits of other tools.
fn record_declared_revision(dir: &Path) -> Result<(), Fault> {
    const ALL_REVISIONS: u32 = u32::MAX;
    let entries: BTreeSet<String> =
        durable::read_json(&dir.join("declared.json")).unwrap_or_default();
    let path = dir.join("declared-revision.json");
    if entries.is_empty() || path.exists() {
        return Ok(());
    }
    let progress = FileProgress {
        revision: ALL_REVISIONS,
        ..FileProgress::default()
    };
    durable::write_json("declarative", &path, &progress)
        .map_err(|failure| Fault::new(failure.code, failure.message))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kctl_protocol::codes::Code;
    use kctl_protocol::name::NodeId;
    use kctl_protocol::spec::NodeSpec;
    use tempfile::TempDir;

    use super::*;
    use crate::ledger::{Ledger, with_checksum};

    fn node() -> NodeId {
        NodeId::parse("n1").unwrap()
    }

    fn spec_with_secret(field: &str) -> NodeSpec {
        NodeSpec {
            secrets: [("a".into(), [field.into()].into())].into(),
            ..NodeSpec::empty(node(), 1, 7)
        }
    }

    /// A state directory whose ledger names no format, and whose spec lacks its secrets.
    fn write_former_directory() -> TempDir {
        let record = LedgerState {
            node: Some(node()),
            spec: Some(NodeSpec::empty(node(), 1, 7)),
            ..LedgerState::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let body = serde_json::to_vec(&record).unwrap();
        fs::write(dir.path().join("ledger"), with_checksum(&body)).unwrap();
        dir
    }

    fn read_revision(dir: &TempDir) -> Option<u32> {
        durable::read_json::<FileProgress>(&dir.path().join("declared-revision.json"))
            .map(|progress| progress.revision)
    }

    #[test]
    fn a_former_spec_is_completed_once_even_after_a_restart() {
        let dir = write_former_directory();
        drop(Ledger::open(dir.path(), &node()).unwrap());

        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        let stale = ledger.accept(NodeSpec::empty(node(), 1, 6));
        assert_eq!(stale.unwrap_err().code, Code::STALE_SPEC);
        assert_eq!(ledger.accept(spec_with_secret("config.key")), Ok(true));
        drop(ledger);

        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        let other = ledger.accept(spec_with_secret("config.other"));
        assert_eq!(other.unwrap_err().code, Code::SPEC_CONFLICT);
    }

    #[test]
    fn a_declarative_file_without_a_revision_counts_as_up_to_date() {
        let dir = write_former_directory();
        fs::write(dir.path().join("declared.json"), r#"["id"]"#).unwrap();
        Ledger::peek(dir.path()).unwrap();
        assert_eq!(read_revision(&dir), None, "reading writes nothing");

        // This agent ends before it writes the ledger, so the next one migrates again.
        drop(Ledger::lock_and_read(dir.path()).unwrap());
        drop(Ledger::open(dir.path(), &node()).unwrap());
        assert_eq!(read_revision(&dir), Some(u32::MAX));

        fs::remove_file(dir.path().join("declared-revision.json")).unwrap();
        drop(Ledger::open(dir.path(), &node()).unwrap());
        assert_eq!(read_revision(&dir), None, "the migration runs only once");
    }

    #[test]
    fn a_recorded_revision_stays() {
        let dir = write_former_directory();
        fs::write(dir.path().join("declared.json"), r#"["id"]"#).unwrap();
        let progress = r#"{"revision":3,"withdrawn":[]}"#;
        fs::write(dir.path().join("declared-revision.json"), progress).unwrap();
        drop(Ledger::open(dir.path(), &node()).unwrap());
        assert_eq!(read_revision(&dir), Some(3));
    }

    #[test]
    fn a_later_format_is_refused_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let body = format!(r#"{{"format":{},"boot":"new"}}"#, Format::CURRENT.0 + 1);
        let bytes = with_checksum(body.as_bytes());
        fs::write(dir.path().join("ledger"), &bytes).unwrap();

        let fault = Ledger::open(dir.path(), &node()).unwrap_err();
        assert_eq!(fault.code, Code::FORMAT_MISMATCH);
        assert_eq!(fs::read(dir.path().join("ledger")).unwrap(), bytes);
    }
}
