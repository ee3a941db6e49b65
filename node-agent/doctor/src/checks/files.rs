//! Checks that a plugin's files exist, are complete and unchanged, have no second copy, and are readable for Kong.

use std::path::PathBuf;

use kctl_shared::codes::Code;

use crate::facts::Files;
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found: Vec<Finding> = facts
        .plugins
        .iter()
        .flat_map(|(name, files)| of(facts, name, files))
        .collect();
    for (name, copy) in &facts.shadowed {
        found.push(
            Finding::warning(
                Code::FILES_SHADOWED,
                format!(
                    "{} comes before Kong's own {name} on the Lua path and replaces it",
                    copy.display()
                ),
            )
            .about(name)
            .fix(format!(
                "if that is not intended, move {} away, then reload",
                parent(copy).display()
            )),
        );
    }
    found
}

fn of(facts: &Facts, name: &str, files: &Files) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(link) = files.dangling.first() {
        found.push(
            Finding::error(
                Code::LINK_DANGLING,
                format!("{} is a dangling symbolic link", link.display()),
            )
            .about(name)
            .detail(format!(
                "Kong cannot load {name} through it after the next reload"
            ))
            .fix(format!(
                "restore the target, or remove the link and remove {name} from `{}`",
                facts.key()
            )),
        );
    }

    if !files.closed.is_empty() {
        found.push(closed(facts, name, files));
    }
    if let Some(why) = &files.changed {
        found.push(
            Finding::error(Code::FILES_CHANGED, format!("the files of {name} differ from its release"))
                .about(name)
                .detail(why)
                .fix("to restore them, stop the agent, then run: kctl-node-agent sync --once --config FILE"),
        );
    }

    found.extend(copies(name, files));
    if let Some(sign) = &files.old_style {
        found.push(
            Finding::error(Code::OLD_STYLE_PLUGIN, format!("{name} is written for Kong before 3.0: {sign}"))
                .about(name)
                .fix("port it to Kong 3 (kctl plugin lint DIRECTORY lists what to change), or remove it from `plugins`"),
        );
    }
    found
}

fn closed(facts: &Facts, name: &str, files: &Files) -> Finding {
    let paths = files
        .closed
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>();
    let message = format!(
        "Kong's workers (user {}) cannot read the files of {name}",
        files.reader
    );
    let finding = Finding::error(Code::FILES_UNREADABLE, message)
        .about(name)
        .detail(format!("not readable for that user: {}", paths.join(", ")))
        .detail("the master reads them as root, so a reload seems to work, but workers fail when they load a file later")
        .fix(format!("chmod a+rX {} && kong reload -p {}", paths.join(" "), facts.prefix.display()));
    // Kong's user writes the Lua path, which can name any file as a handler.
    let is_plugins =
        |file: &PathBuf| root_of(file, name).is_some() && file.iter().all(|part| part != "..");
    if !files.handlers.iter().chain(&files.schemas).all(is_plugins) {
        return finding;
    }
    let repair = Repair::Readable(files.closed.clone());
    // Permissions inside the plugin's tree are safe to change. Folders above it may be closed on purpose.
    let own = |path: &PathBuf| {
        let mut roots = files
            .handlers
            .iter()
            .chain(&files.schemas)
            .filter_map(|file| root_of(file, name));
        roots.any(|root| path.starts_with(root))
    };
    let home = |path: &PathBuf| path.starts_with("/root") || path.starts_with("/home");
    if files.closed.iter().all(own) {
        finding.repair(repair)
    } else if files.closed.iter().any(home) {
        finding.detail(
            "do not keep plugins in a home directory: move them, and correct lua_package_path",
        )
    } else {
        finding.repair_if_allowed(repair)
    }
}

/// The `kong` directory above `kong/plugins/NAME`.
fn root_of(file: &std::path::Path, name: &str) -> Option<PathBuf> {
    let plugin = file
        .ancestors()
        .find(|a| a.ends_with(format!("kong/plugins/{name}")))?;
    plugin.parent()?.parent().map(std::path::Path::to_path_buf)
}

fn copies(name: &str, files: &Files) -> Option<Finding> {
    let places: Vec<PathBuf> = files.handlers.iter().map(|file| parent(file)).collect();
    let schema = files.schemas.first().map(|file| parent(file));
    if let (Some(first), Some(schema)) = (places.first(), &schema)
        && first != schema
    {
        let message = format!(
            "Lua finds the handler and the schema of {name} in different folders: {} and {}",
            first.display(),
            schema.display()
        );
        return Some(
            Finding::error(Code::FILES_SHADOWED, message)
                .about(name)
                .fix(format!(
                    "keep one complete copy of {name} on lua_package_path, then reload"
                )),
        );
    }

    let (first, others) = places.split_first()?;
    if others.is_empty() {
        return None;
    }
    let list = others
        .iter()
        .map(|p| p.display().to_string())
        .collect::<Vec<_>>()
        .join(", ");
    Some(
        Finding::warning(
            Code::FILES_SHADOWED,
            format!(
                "there are {} copies of {name}, and Lua uses the one in {}",
                places.len(),
                first.display()
            ),
        )
        .about(name)
        .detail(format!("shadowed: {list}"))
        .fix("remove the copies that you do not need, then reload"),
    )
}

fn parent(path: &std::path::Path) -> PathBuf {
    path.parent().unwrap_or(path).to_path_buf()
}
