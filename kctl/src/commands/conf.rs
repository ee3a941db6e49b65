//! `kctl conf`: edits the list of plugins in kong.conf or kong.yml with the agent's editor, without
//! a control plane.

mod ignored_lines;
mod line_diff;
mod names;

use std::path::Path;

use kctl_client::output::{Printer, prefix_lines, warn};
use kctl_client::{CliError, CommandOutcome};
use kctl_conf_editor::dialect::{Dialect, Grammar, YmlKey};
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath, WrongFileKind};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::conf::file::ConfFile;
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::Failure;
use serde::Serialize;

use crate::cli::{ConfCommand, ConfEditArgs, ConfFileArgs};

#[derive(Serialize)]
struct ConfListOutput {
    conf: String,
    key: &'static str,
    /// `bundled` stands for all plugins that come with Kong.
    plugins: Vec<String>,
    /// Lines of the file that Kong ignores or misreads.
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct ConfEditOutput {
    conf: String,
    key: &'static str,
    plugins: Vec<String>,
    changed: bool,
    /// False with `--dry-run`.
    written: bool,
    diff: Vec<String>,
    warnings: Vec<String>,
}

pub fn run(printer: &Printer, command: &ConfCommand) -> CommandOutcome {
    match command {
        ConfCommand::Get { file } => get(printer, file),
        ConfCommand::Add(args) => {
            let change = ConfChange {
                add: names::validate("add", args)?,
                ..ConfChange::default()
            };
            edit(printer, "add", args, change)
        }
        ConfCommand::Remove(args) => {
            let change = ConfChange {
                remove: names::validate("remove", args)?,
                ..ConfChange::default()
            };
            edit(printer, "remove", args, change)
        }
    }
}

fn get(printer: &Printer, args: &ConfFileArgs) -> CommandOutcome {
    let grammar = choose_grammar(args)?;
    let file = read(args, grammar, "get")?;
    let plugins = file.conf.plugins().map_err(|e| conf_error(e, &args.conf))?;
    let warnings = ignored_lines::collect_warnings(&file.conf, plugins_key(grammar));
    let output = ConfListOutput {
        conf: args.conf.display().to_string(),
        key: plugins_key(grammar),
        plugins,
        warnings,
    };
    warn(&output.warnings);
    let names = output.plugins.join("\n");
    printer.print_value(&output, &names, || prefix_lines("", &output.plugins))
}

/// Applies `change` to the file and prints the difference. `verb` is the subcommand, for hints.
fn edit(
    printer: &Printer,
    verb: &str,
    edit_args: &ConfEditArgs,
    mut change: ConfChange,
) -> CommandOutcome {
    let args = &edit_args.file;
    let grammar = choose_grammar(args)?;
    let to_error = |e: Failure| conf_error(e, &args.conf);
    let subcommand = format!("{verb} {}", edit_args.names.join(" "));
    let file = read(args, grammar, &subcommand)?;
    ignored_lines::ensure_list_is_read(args, &file.conf, plugins_key(grammar))?;
    names::ensure_not_only_bundled(args, &file.conf, &change.remove)?;

    let text = edit_keeping_lua_path(&file.conf, &mut change).map_err(to_error)?;
    let changed = text != file.text;
    let should_write = changed && !edit_args.dry_run;
    if should_write {
        file.replace(&text).map_err(to_error)?;
    }

    let new_conf = NodeConf::parse(&text, grammar).map_err(to_error)?;
    let mut warnings = ignored_lines::collect_warnings(&new_conf, plugins_key(grammar));
    warnings.extend(ignored_lines::generated_file_warning(&args.conf));
    warnings.extend(names::warn_of_misspelt(&file.conf, &change.remove));
    warnings.extend(names::still_loaded_warnings(
        args,
        &new_conf,
        &change.remove,
    ));
    let output = ConfEditOutput {
        conf: args.conf.display().to_string(),
        key: plugins_key(grammar),
        plugins: new_conf.plugins().map_err(to_error)?,
        changed,
        written: should_write,
        diff: line_diff::diff(
            &String::from_utf8_lossy(&file.text),
            &String::from_utf8_lossy(&text),
        ),
        warnings,
    };

    warn(&output.warnings);
    printer.print_value(&output, &output.conf, || describe_edit(&output))
}

/// Returns the new text of the file.
///
/// An agent may have added a directory below /opt/kctl to `lua_package_path`. The editor removes
/// that entry unless the change names it as `link_dir`, so this adds it to the change.
fn edit_keeping_lua_path(conf: &NodeConf, change: &mut ConfChange) -> Result<Vec<u8>, Failure> {
    let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
    change.link_dir = conf.link_dir(&managed_path);
    conf.edit(change, &managed_path)
}

fn describe_edit(output: &ConfEditOutput) -> String {
    let what = if output.written {
        "was edited; Kong loads it with the next `kong prepare` and `kong reload`"
    } else if output.changed {
        "would be edited (nothing was written)"
    } else {
        "needs no change"
    };
    format!(
        "{}✔ {} {what}\n",
        prefix_lines("", &output.diff),
        output.conf
    )
}

/// Chooses the file's syntax, which depends on the version of Kong.
fn choose_grammar(args: &ConfFileArgs) -> CommandOutcome<Grammar> {
    if let Some(version) = &args.kong {
        return Dialect::grammar_of(version).map_err(|failure| {
            CliError::usage(
                failure.code,
                failure.message,
                "pass the version as `kong version` prints it, for example --kong 3.9",
            )
        });
    }
    let is_yaml = args
        .conf
        .extension()
        .is_some_and(|end| end == "yml" || end == "yaml");
    if is_yaml {
        return Err(CliError::usage(
            Code::KONG_VERSION_NEEDED,
            "Kong before 0.9 reads kong.yml differently in each version",
            "add the version, for example --kong 0.8.3",
        ));
    }
    Ok(Grammar::default())
}

/// The name of the setting that lists the plugins.
fn plugins_key(grammar: Grammar) -> &'static str {
    match grammar {
        Grammar::Conf(style) => style.lists.key_for_new_names(),
        Grammar::Yml(key) => YmlKey::as_str(key),
    }
}

/// Reads the file. Fails if Kong takes no settings from it. `subcommand` is for the hint.
fn read(args: &ConfFileArgs, grammar: Grammar, subcommand: &str) -> CommandOutcome<ConfFile> {
    let file = ConfFile::read(&args.conf, grammar).map_err(|e| conf_error(e, &args.conf))?;
    let Some(other_format) = file.wrong_file_kind() else {
        return Ok(file);
    };
    let error = other_format.error(&args.conf);
    let conf = args.conf.display();
    let hint = match other_format {
        WrongFileKind::Utf16 => format!("iconv -f UTF-16 -t UTF-8 {conf} > {conf}.utf8"),
        WrongFileKind::Nginx => format!("kctl conf {subcommand} --conf /etc/kong/kong.conf"),
    };
    Err(Fault::new(error.code, error.message).hint(hint).into())
}

/// `--conf FILE`, and `--kong` if it was given, for the commands in hints.
fn format_file_options(args: &ConfFileArgs) -> String {
    let version = args
        .kong
        .as_ref()
        .map(|version| format!(" --kong '{version}'"))
        .unwrap_or_default();
    format!("--conf {}{version}", args.conf.display())
}

fn conf_error(error: Failure, conf: &Path) -> CliError {
    let conf = conf.display();
    let hint = if error.code.is_about(Topic::ConfFile) {
        format!("ls -l {conf}")
    } else {
        format!("nothing was changed; kctl conf get --conf {conf}")
    };
    CliError::Fault(Fault::new(error.code, error.message).hint(hint))
}
