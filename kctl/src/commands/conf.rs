//! `kctl conf`: edits the list of plugins in kong.conf or kong.yml with the agent's editor, without a control plane.

mod ignored_lines;
mod names;

use std::path::Path;

use kctl_conf_editor::dialect::{Dialect, Grammar, YmlKey};
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath, NoKongConf};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_shared::codes::{Code, Topic};
use kctl_shared::fault::Fault;
use kctl_shared::spec::Failure;
use serde::Serialize;

use crate::cli::{ConfCommand, ConfEditArgs, ConfFileArgs};
use crate::fail::{CliError, Outcome};
use crate::output::{Printer, prefix_lines, warn};

/// How many lines `diff` looks ahead for the next line that both texts have.
const AHEAD: usize = 200;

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

pub fn run(printer: &Printer, command: &ConfCommand) -> Outcome {
    match command {
        ConfCommand::Get { file } => get(printer, file),
        ConfCommand::Add(args) => edit(
            printer,
            args,
            ConfChange {
                add: names::checked("add", args)?,
                ..ConfChange::default()
            },
        ),
        ConfCommand::Remove(args) => {
            let remove = names::checked("remove", args)?;
            edit(
                printer,
                args,
                ConfChange {
                    remove,
                    ..ConfChange::default()
                },
            )
        }
    }
}

fn get(printer: &Printer, args: &ConfFileArgs) -> Outcome {
    let grammar = grammar(args)?;
    let file = read(args, grammar, "get")?;
    let plugins = file.conf.plugins().map_err(|e| fault(e, &args.conf))?;
    let warnings = ignored_lines::warnings(&file.conf, key(grammar));
    let listed = ConfListOutput {
        conf: args.conf.display().to_string(),
        key: key(grammar),
        plugins,
        warnings,
    };
    warn(&listed.warnings);
    let names = listed.plugins.join("\n");
    printer.one(&listed, &names, || prefix_lines("", &listed.plugins))
}

fn edit(printer: &Printer, edit: &ConfEditArgs, change: ConfChange) -> Outcome {
    let args = &edit.file;
    let dry_run = edit.dry_run;
    let grammar = grammar(args)?;
    let failed = |e: Failure| fault(e, &args.conf);
    let verb = if change.remove.is_empty() {
        "add"
    } else {
        "remove"
    };
    let file = read(args, grammar, &format!("{verb} {}", edit.names.join(" ")))?;
    ignored_lines::refuse(args, &file.conf, key(grammar))?;
    names::refuse_bundled(args, &file.conf, &change.remove)?;

    let ours = ManagedLuaPath::new(Path::new("/opt/kctl"));
    // Keep the agent's entry in the Lua path.
    let change = ConfChange {
        link_dir: file.conf.link_dir(&ours),
        ..change
    };
    let text = file.conf.edit(&change, &ours).map_err(failed)?;
    let changed = text != file.text;
    if changed && !dry_run {
        file.replace(&text).map_err(failed)?;
    }

    let after = NodeConf::parse(&text, grammar).map_err(failed)?;
    let mut warnings = ignored_lines::warnings(&after, key(grammar));
    warnings.extend(ignored_lines::rendered(&args.conf));
    warnings.extend(names::still_loaded(args, &after, &change.remove));
    let edited = ConfEditOutput {
        conf: args.conf.display().to_string(),
        key: key(grammar),
        plugins: after.plugins().map_err(failed)?,
        changed,
        written: changed && !dry_run,
        diff: diff(
            &String::from_utf8_lossy(&file.text),
            &String::from_utf8_lossy(&text),
        ),
        warnings,
    };

    warn(&edited.warnings);
    printer.one(&edited, &edited.conf, || {
        let what = match (edited.changed, edited.written) {
            (false, _) => "needs no change",
            (true, true) => {
                "was edited; Kong loads it with the next `kong prepare` and `kong reload`"
            }
            (true, false) => "would be edited (nothing was written)",
        };
        format!(
            "{}✔ {} {what}\n",
            prefix_lines("", &edited.diff),
            edited.conf
        )
    })
}

fn grammar(args: &ConfFileArgs) -> Outcome<Grammar> {
    if let Some(version) = &args.kong {
        return Dialect::grammar_of(version).map_err(|failure| {
            CliError::usage(
                failure.code,
                failure.message,
                "pass the version as `kong version` prints it, for example --kong 3.9",
            )
        });
    }
    let yaml = args
        .conf
        .extension()
        .is_some_and(|end| end == "yml" || end == "yaml");
    if yaml {
        return Err(CliError::usage(
            Code::KONG_VERSION_NEEDED,
            "Kong before 0.9 reads kong.yml differently in each version",
            "add the version, for example --kong 0.8.3",
        ));
    }
    Ok(Grammar::default())
}

fn key(grammar: Grammar) -> &'static str {
    match grammar {
        Grammar::Conf(style) => style.lists.key(),
        Grammar::Yml(key) => YmlKey::as_str(key),
    }
}

/// Reads the file. Fails if Kong takes no settings from it. `what` is the subcommand, for the hint.
fn read(args: &ConfFileArgs, grammar: Grammar, what: &str) -> Outcome<ConfFile> {
    let file = ConfFile::read(&args.conf, grammar).map_err(|e| fault(e, &args.conf))?;
    let Some(other) = file.is_other() else {
        return Ok(file);
    };
    let error = other.error(&args.conf);
    let conf = args.conf.display();
    let hint = match other {
        NoKongConf::Utf16(encoding) => format!("iconv -f {encoding} -t UTF-8 {conf} > {conf}.utf8"),
        NoKongConf::Nginx => format!("kctl conf {what} --conf /etc/kong/kong.conf"),
    };
    Err(Fault::new(error.code, error.message).hint(hint).into())
}

/// `--conf FILE`, and `--kong` if it was given, for the commands in hints.
fn flags(args: &ConfFileArgs) -> String {
    let version = args
        .kong
        .as_ref()
        .map(|version| format!(" --kong '{version}'"))
        .unwrap_or_default();
    format!("--conf {}{version}", args.conf.display())
}

fn fault(error: Failure, conf: &Path) -> CliError {
    let conf = conf.display();
    let hint = if error.code.is_about(Topic::ConfFile) {
        format!("ls -l {conf}")
    } else {
        format!("nothing was changed; kctl conf get --conf {conf}")
    };
    CliError::Fault(Fault::new(error.code, error.message).hint(hint))
}

/// `12 - old`, `12 + new`: the lines that differ, with their numbers.
fn diff(old: &str, new: &str) -> Vec<String> {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let mut i = 0;
    let mut j = 0;
    let mut lines = Vec::new();
    while i < old.len() || j < new.len() {
        if i < old.len() && old.get(i) == new.get(j) {
            (i, j) = (i + 1, j + 1);
            continue;
        }
        let same =
            |(a, b): &(usize, usize)| old.get(i + a).is_some() && old.get(i + a) == new.get(j + b);
        let steps = (1..AHEAD).flat_map(|sum| (0..=sum).map(move |a| (a, sum - a)));
        let (removed, added) = steps
            .into_iter()
            .find(same)
            .unwrap_or((old.len() - i, new.len() - j));
        lines.extend((i..i + removed).map(|n| format!("{:>5} - {}", n + 1, old[n])));
        lines.extend((j..j + added).map(|n| format!("{:>5} + {}", n + 1, new[n])));
        (i, j) = (i + removed, j + added);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_that_differ_are_shown() {
        let shown = |old, new| {
            diff(old, new)
                .iter()
                .map(|l| l.trim().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(shown("a\nb\nc\n", "a\nx\nc\n"), ["2 - b", "2 + x"]);
        assert_eq!(shown("a\nc\n", "a\nb\nc\n"), ["2 + b"]);
        assert_eq!(shown("a\nb\n", "a\n"), ["2 - b"]);
        assert_eq!(shown("a\n\nb\n\n", "a\n\nb,x\n\n"), ["3 - b", "3 + b,x"]);
        assert!(shown("a\n", "a\n").is_empty());
    }
}
