//! `kctl plugin diff`: compares a source with a release of the cluster.

mod fields;

use kctl_lint::instance::Changes;
use kctl_lint::{Fields, inspect};
use kctl_package::diff::{self, FileChange};
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::Serialize;

use super::change::group_name;
use super::install::{keep_priority, resolve};
use super::source::Destination;
use super::{catalogue, release};
use crate::cli::{ClusterReleaseArgs, PluginDiffArgs, SourceArgs};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
pub use fields::FieldChange;

#[derive(Serialize)]
pub struct PluginDiff {
    plugin: String,
    /// The release in the cluster.
    pub old: Side,
    /// The source.
    pub new: Side,
    /// Whether the digests differ. A different version alone is no difference.
    differs: bool,
    pub files: Vec<FileChange>,
    pub fields: Vec<FieldChange>,
    /// Why `fields` may be incomplete.
    pub warnings: Vec<String>,
}

/// One side of the comparison.
#[derive(Serialize)]
pub struct Side {
    version: String,
    digest: String,
    /// `None` if the handler does not load.
    pub priority: Option<f64>,
}

pub(crate) async fn run(ctx: &CommandContext, args: PluginDiffArgs) -> Outcome {
    let ClusterReleaseArgs { release, group } = &args.installed;
    let release = catalogue::find(ctx, release, group.as_deref()).await?;
    let old = release::download(&ctx.client, &release.digest, &release.version).await?;
    let group = group_name(group.as_deref().unwrap_or_default());
    let destination = Destination {
        cluster: Some((ctx, group)),
        kong: None,
        may_ask: false,
    };
    let new = pack_as_upgrade(args.source, &destination, &old).await?;

    let diff = compare(&old.into(), &new)?;
    if ctx.printer.is_table() {
        // Source code keeps its lines.
        ctx.printer.print_text(&diff.render())?;
    } else {
        ctx.printer
            .print_data(&diff, &format!("plugin/{}", diff.plugin), String::new)?;
    }
    if args.exit_code && diff.differs {
        // This prints nothing more, and ends with exit code 2.
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}

/// Packs the source as an upgrade of `old` would.
async fn pack_as_upgrade(
    mut source: SourceArgs,
    destination: &Destination<'_>,
    old: &Package,
) -> Outcome<LoadedPackage> {
    let name = old.plugin.as_str();
    // An instance is a renamed copy of another plugin, made with `--as`.
    let hint = match Changes::of(old).original {
        Some(original) => format!("{name} is an instance of {original}: add --as {name}"),
        None => format!("give the sources of {name}"),
    };
    // Without `--as`, the plugin in the source must have the name of the installed one.
    if source.instance.is_none() {
        source.name.get_or_insert_with(|| name.to_owned());
    }

    // With this, `resolve` returns exactly one plugin, or an error that names the command.
    let single_plugin_command = Some("diff");
    let plugin = match resolve(source.request()?, destination, single_plugin_command).await {
        Err(CliError::Fault(fault)) if fault.code == Code::NAME_MISMATCH => {
            return Err(fault.hint(hint).into());
        }
        plugins => plugins?.remove(0),
    };
    if plugin.loaded.package.plugin != old.plugin {
        let message = format!(
            "the source is the plugin {}, not {name}",
            plugin.loaded.package.plugin
        );
        return Err(Fault::new(Code::NAME_MISMATCH, message).hint(hint).into());
    }
    Ok(keep_priority(&plugin.source, plugin.loaded, old)?)
}

pub fn compare(old: &LoadedPackage, new: &LoadedPackage) -> Outcome<PluginDiff> {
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
) -> Outcome<(Side, Option<Fields>)> {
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
    let side = Side {
        version: loaded.package.version.clone(),
        digest: loaded.package.digest().to_string(),
        priority: inspection.handler.ok().and_then(|handler| handler.priority),
    };
    Ok((side, inspection.schema.ok().map(|schema| schema.fields)))
}

impl PluginDiff {
    fn render(&self) -> String {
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
        text.extend(self.fields.iter().map(FieldChange::line));
        text.extend(self.warnings.iter().map(|warning| format!("▲ {warning}\n")));

        // The files are untrusted, so their control characters must not reach the terminal.
        text.replace("\r\n", "\n").replace(
            |c: char| c.is_control() && !matches!(c, '\n' | '\t'),
            "\u{fffd}",
        )
    }
}
