//! Compares two releases of a plugin: their files, their priorities and their schemas' fields.

mod fields;

pub use fields::SchemaFieldDiff;
use kctl_client::CommandOutcome;
use kctl_lint::{FieldsByPath, inspect};
use kctl_package::LoadedPackage;
use kctl_package::diff::{self, FileChange};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct PluginDiff {
    pub plugin: String,
    /// The release in the cluster.
    pub old: DiffSide,
    /// The source.
    pub new: DiffSide,
    /// Whether the digests differ. A different version alone is no difference.
    pub differs: bool,
    pub files: Vec<FileChange>,
    pub fields: Vec<SchemaFieldDiff>,
    /// Why `fields` may be incomplete.
    pub warnings: Vec<String>,
}

/// One side of the comparison.
#[derive(Debug, Serialize)]
pub struct DiffSide {
    version: String,
    digest: String,
    /// `None` if the handler does not load.
    pub priority: Option<f64>,
}

pub fn compare(old: &LoadedPackage, new: &LoadedPackage) -> CommandOutcome<PluginDiff> {
    let mut warnings = Vec::new();
    let (old_side, old_fields) = inspect_side(old, "the release", &mut warnings)?;
    let (new_side, new_fields) = inspect_side(new, "the source", &mut warnings)?;

    let differs = old_side.digest != new_side.digest;
    let fields = match (old_fields, new_fields) {
        (Some(old), Some(new)) => fields::compare(&old, &new),
        _ => Vec::new(),
    };
    Ok(PluginDiff {
        plugin: old.package.plugin.to_string(),
        old: old_side,
        new: new_side,
        differs,
        files: diff::changes(&old.package, &new.package),
        fields,
        // Equal files have equal fields, even if their schemas do not load.
        warnings: if differs { warnings } else { Vec::new() },
    })
}

/// Loads one side in the linter. Also returns the fields of its schema, if that loads.
fn inspect_side(
    loaded: &LoadedPackage,
    label: &str,
    warnings: &mut Vec<String>,
) -> CommandOutcome<(DiffSide, Option<FieldsByPath>)> {
    let inspection = inspect(loaded)?;
    match &inspection.schema {
        Err(why) => warnings.push(format!(
            "cannot compare fields: the schema of {label} does not load: {why}"
        )),
        Ok(schema) if !schema.simulated.is_empty() => warnings.push(format!(
            "cannot compare what {label} takes from Kong or the node: {}",
            schema.simulated.join(", ")
        )),
        Ok(_) => {}
    }
    let side = DiffSide {
        version: loaded.package.version.clone(),
        digest: loaded.package.digest().to_string(),
        priority: inspection.handler.ok().and_then(|handler| handler.priority),
    };
    Ok((side, inspection.schema.ok().map(|schema| schema.fields)))
}

impl PluginDiff {
    pub fn render(&self) -> String {
        let Self {
            plugin, old, new, ..
        } = self;
        if !self.differs {
            return format!(
                "no differences: the source is {plugin} {}   {}\n",
                old.version, old.digest
            );
        }

        let mut text: String = self.files.iter().map(|file| file.diff.as_str()).collect();
        text += &format!("\n{plugin} {} → {}\nfiles\n", old.version, new.version);
        text.extend(self.files.iter().map(FileChange::line));
        if let (Some(old), Some(new)) = (old.priority, new.priority)
            && old != new
        {
            text += &format!("priority\n  ~ {old} → {new}\n");
        }
        if !self.fields.is_empty() {
            text += "schema fields\n";
        } else if self.warnings.is_empty() {
            text += "no schema field differs\n";
        }
        text.extend(self.fields.iter().map(SchemaFieldDiff::line));
        text.extend(self.warnings.iter().map(|warning| format!("▲ {warning}\n")));

        // The files are untrusted, so their control characters must not reach the terminal.
        text.replace("\r\n", "\n").replace(
            |c: char| c.is_control() && !matches!(c, '\n' | '\t'),
            "\u{fffd}",
        )
    }
}
