//! Finds plugins that are on the node, but not where Kong looks for them.

use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;

use super::lua_path;
use crate::facts::Files;
use crate::spelling::is_folder_of;
use crate::{Facts, Finding, Repair, origin};

/// Why a listed plugin does not load although files of it are on the node; `None` if there are none.
pub fn miss(facts: &Facts, name: &str) -> Option<Finding> {
    let files = facts.plugins.get(name).filter(|files| !are_whole(files))?;
    alike(facts, name, files).or_else(|| misplaced(facts, name))
}

/// The same as [`miss`], but for a plugin that may not be listed.
pub fn misplaced(facts: &Facts, name: &str) -> Option<Finding> {
    let files = facts.plugins.get(name).filter(|files| !are_whole(files))?;
    if files.folders.is_empty() {
        return Some(elsewhere(facts, name, files.elsewhere.as_ref()?));
    }
    Some(folder(name, files))
}

fn are_whole(files: &Files) -> bool {
    files.folders.is_empty() && !files.handlers.is_empty() && !files.schemas.is_empty()
}

fn folder(name: &str, files: &Files) -> Finding {
    let paths: Vec<String> = files
        .folders
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    let message = match paths.as_slice() {
        [one] => format!("{one} is a folder, but {name} needs a file there"),
        all => format!(
            "{} are folders, but {name} needs files there",
            all.join(", ")
        ),
    };
    Finding::error(Code::FILE_IS_FOLDER, message)
        .about(name)
        .detail("a bind mount of a file that is missing on the host leaves such a folder")
        .fix(format!("rmdir {}, then put the file there; for a mount, create the file on the host and re-create the container", paths.join(" ")))
}

fn alike(facts: &Facts, name: &str, files: &Files) -> Option<Finding> {
    let alike = files.alike.as_ref().filter(|alike| alike.same)?;
    let right = &alike.name;
    let key = facts.key();
    let message =
        format!("there is no plugin `{name}`, which `{key}` lists, but `{right}` is installed");
    let finding = Finding::error(Code::PLUGIN_MISNAMED, message)
        .about(name)
        .detail("the list must contain the exact name of the plugin's folder in kong/plugins");

    let listed = facts
        .conf()
        .filter(|conf| conf.unmanaged.is_none() && conf.names.iter().any(|n| n == name));
    let Some(conf) = listed else {
        return Some(finding.fix(format!(
            "replace `{name}` with `{right}` where the list is set, then restart Kong"
        )));
    };

    let covered = facts.dialect.expanded(&conf.names).contains(right);
    let add = if covered {
        Vec::new()
    } else {
        vec![right.clone()]
    };
    let corrected = conf
        .names
        .iter()
        .filter_map(|n| if n == name { add.first() } else { Some(n) });
    let mut names: Vec<&str> = corrected.map(String::as_str).collect();
    if key != "plugins" {
        names.retain(|name| *name != "bundled");
    }

    let finding = finding.fix(facts.set(key, &names.join(",")));
    Some(finding.repair(Repair::List {
        add,
        remove: vec![name.to_owned()],
    }))
}

fn elsewhere(facts: &Facts, listed: &str, there: &Path) -> Finding {
    // The list may contain the name of the rock, and the folder have the plugin's own name.
    let folder = there
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(listed);
    let is_rock = folder.len() < listed.len() && is_folder_of(folder, listed);
    let name = if is_rock { folder } else { listed };
    let path = lua_path::mended(origin::lua_path(facts));
    let place = there.display();
    let wanted = looked_in(&path, &facts.directory, name, there);

    let message = match &wanted {
        Some(wanted) if wanted != there => {
            format!(
                "the files of {listed} are in {place}, but Kong looks for them in {}",
                wanted.display()
            )
        }
        _ => {
            format!(
                "the files of {listed} are in {place}, which is not covered by {}",
                lua_path::place(facts)
            )
        }
    };

    let mut cure = cure(facts, &path, name, there, wanted.as_deref());
    if is_rock {
        cure = format!(
            "replace `{listed}` with `{name}` in `{}`; {cure}",
            facts.key()
        );
    }

    let finding = Finding::error(Code::PLUGIN_ELSEWHERE, message)
        .about(listed)
        .fix(cure);
    if !path.split(';').any(|entry| entry.starts_with('.')) {
        return finding;
    }
    finding.detail(format!(
        "relative entries of the path start from {}, {}",
        facts.directory.display(),
        lua_path::runs(facts)
    ))
}

/// `kong/plugins/NAME` below the entry of the Lua path that is nearest to the files. Ignores the entries for kctl's own
/// releases, and Kong's default entries below `/`.
fn looked_in(path: &str, directory: &Path, name: &str, there: &Path) -> Option<PathBuf> {
    let common = |root: &Path| {
        root.components()
            .zip(there.components())
            .take_while(|(a, b)| a == b)
            .count()
    };
    let roots = path.split(';').filter_map(|entry| {
        let root = entry
            .strip_suffix("?.lua")
            .filter(|root| !root.contains('?'))?;
        let folder = directory.join(root.trim_start_matches("./"));
        let is_own = folder
            .parent()
            .is_some_and(|parent| parent.ends_with("gen"));
        (!is_own && (root.starts_with('/') || common(&folder) > 1)).then_some(folder)
    });
    let nearest = roots.max_by_key(|root| common(root))?;
    Some(nearest.join("kong/plugins").join(name))
}

/// Advises a new Lua path if the files have the layout that Lua needs, else the command that moves them.
fn cure(facts: &Facts, path: &str, name: &str, there: &Path, wanted: Option<&Path>) -> String {
    let with = |root: &Path| {
        let entry = format!("{}/?.lua", root.display().to_string().trim_end_matches('/'));
        let mut entries: Vec<&str> = path.split(';').filter(|entry| !entry.is_empty()).collect();
        if !entries.contains(&entry.as_str()) {
            entries.insert(0, &entry);
        }
        entries.join(";") + ";;"
    };
    let move_to = |folder: &Path| {
        let from = there.display();
        let to = folder.display();
        format!("mkdir -p {to} && mv {from}/* {to}/")
    };
    let root = there
        .ancestors()
        .nth(3)
        .filter(|root| there == root.join("kong/plugins").join(name));
    if let Some(root) = root {
        return lua_path::write(facts, &with(root));
    }
    match wanted {
        Some(wanted) if !wanted.starts_with(there) => {
            format!("{} && {}", move_to(wanted), facts.load_command())
        }
        // The path leads into the plugin's own folder, or to no folder near the files.
        _ => {
            let root = there.parent().unwrap_or(Path::new("/"));
            let moved = move_to(&root.join("kong/plugins").join(name));
            format!("{moved}; then {}", lua_path::write(facts, &with(root)))
        }
    }
}
