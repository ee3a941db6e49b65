//! Explains why Kong misses a plugin that is on the node: its name in the list is spelled
//! differently, a folder stands where a Lua file should be, or its files are off the Lua path.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;

use super::lua_path;
use crate::facts::PluginFiles;
use crate::spelling::is_folder_of;
use crate::{DoctorFacts, DoctorFinding, Repair, origin};

/// Explains why a plugin in kong.conf's list does not load although it is on the node. Returns
/// `None` if its files are in order, or were found nowhere.
pub fn diagnose_listed_plugin(facts: &DoctorFacts, name: &str) -> Option<DoctorFinding> {
    let files = facts
        .plugins
        .get(name)
        .filter(|files| !are_complete(files))?;
    check_name(facts, name, files).or_else(|| diagnose_files(facts, name))
}

/// Like [`diagnose_listed_plugin`], but without the check of the name, for a plugin that may not be
/// listed.
pub fn diagnose_files(facts: &DoctorFacts, name: &str) -> Option<DoctorFinding> {
    let files = facts
        .plugins
        .get(name)
        .filter(|files| !are_complete(files))?;
    if !files.folders_named_lua.is_empty() {
        return Some(report_folders(name, files));
    }
    let actual_dir = files.found_elsewhere.as_ref()?;
    Some(report_wrong_folder(facts, name, actual_dir))
}

fn are_complete(files: &PluginFiles) -> bool {
    files.folders_named_lua.is_empty() && !files.handlers.is_empty() && !files.schemas.is_empty()
}

/// Reports folders that stand where Lua files should be.
fn report_folders(name: &str, files: &PluginFiles) -> DoctorFinding {
    let paths: Vec<String> = files
        .folders_named_lua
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
    DoctorFinding::error(Code::FILE_IS_FOLDER, message)
        .about(name)
        .detail("a bind mount of a file that is missing on the host leaves such a folder")
        .fix(format!(
            "rmdir {}, then put the file there; for a mount, create the file on the host and \
             re-create the container",
            paths.join(" ")
        ))
}

/// Finds a plugin that is installed under another spelling of `name`.
fn check_name(facts: &DoctorFacts, name: &str, files: &PluginFiles) -> Option<DoctorFinding> {
    let similar_name = files
        .similar_name
        .as_ref()
        .filter(|similar_name| similar_name.is_same_plugin)?;
    let right_name = &similar_name.name;
    let key = facts.plugins_key();
    let message = format!(
        "there is no plugin `{name}`, which `{key}` lists, but `{right_name}` is installed"
    );
    let finding = DoctorFinding::error(Code::PLUGIN_MISNAMED, message)
        .about(name)
        .detail("the list must contain the exact name of the plugin's folder in kong/plugins");

    // `--fix` can correct the name only if it stands in the text of kong.conf.
    let editable_conf = facts.conf().filter(|conf| {
        conf.plugin_list_error.is_none() && conf.plugin_names.iter().any(|listed| listed == name)
    });
    let Some(conf) = editable_conf else {
        return Some(finding.fix(format!(
            "replace `{name}` with `{right_name}` where the list is set, then restart Kong"
        )));
    };

    // If the list has the right name too, only the wrong one has to go.
    let lists_right_name = facts
        .dialect
        .expand_bundled(&conf.plugin_names)
        .contains(right_name);
    let add = if lists_right_name {
        Vec::new()
    } else {
        vec![right_name.clone()]
    };
    let corrected_list = replace_in_list(key, &conf.plugin_names, name, &add);

    let finding = finding.fix(facts.advise_setting(key, &corrected_list));
    Some(finding.repair(Repair::EditPlugins {
        add,
        remove: vec![name.to_owned()],
    }))
}

/// The value for the setting `key`: `names`, with `replacements` in place of `wrong_name`.
fn replace_in_list(
    key: &str,
    names: &[String],
    wrong_name: &str,
    replacements: &[String],
) -> String {
    let mut corrected_list: Vec<&str> = Vec::new();
    for listed in names {
        if listed == wrong_name {
            corrected_list.extend(replacements.iter().map(String::as_str));
        } else {
            corrected_list.push(listed);
        }
    }
    // The keys of older Kong versions, such as `custom_plugins`, have no keyword `bundled`.
    if key != "plugins" {
        corrected_list.retain(|name| *name != "bundled");
    }
    corrected_list.join(",")
}

/// Reports a plugin whose files are in `actual_dir`, where Lua does not look.
fn report_wrong_folder(facts: &DoctorFacts, listed_name: &str, actual_dir: &Path) -> DoctorFinding {
    let name = find_real_name(listed_name, actual_dir);
    let search_path = lua_path::correct_path(origin::lua_path(facts));
    let place = actual_dir.display();
    let expected_dir = find_expected_dir(&search_path, &facts.working_dir, name, actual_dir);

    let message = match &expected_dir {
        Some(expected_dir) if expected_dir != actual_dir => {
            format!(
                "the files of {listed_name} are in {place}, but Kong looks for them in {}",
                expected_dir.display()
            )
        }
        _ => {
            format!(
                "the files of {listed_name} are in {place}, which is not covered by {}",
                lua_path::describe_setting(facts)
            )
        }
    };

    let mut fix = suggest_fix(
        facts,
        &search_path,
        name,
        actual_dir,
        expected_dir.as_deref(),
    );
    if name != listed_name {
        fix = format!(
            "replace `{listed_name}` with `{name}` in `{}`; {fix}",
            facts.plugins_key()
        );
    }

    let finding = DoctorFinding::error(Code::PLUGIN_ELSEWHERE, message)
        .about(listed_name)
        .fix(fix);
    let has_relative_entry = search_path.split(';').any(|entry| entry.starts_with('.'));
    if !has_relative_entry {
        return finding;
    }
    finding.detail(format!(
        "relative entries of the path start from {}, {}",
        facts.working_dir.display(),
        lua_path::describe_working_dir(facts)
    ))
}

/// The plugin's name. The user may have listed the LuaRocks package (`kong-plugin-foo`) instead of
/// the plugin (`foo`), and the folder then has the right name.
fn find_real_name<'a>(listed_name: &'a str, actual_dir: &'a Path) -> &'a str {
    let Some(folder) = actual_dir.file_name().and_then(|name| name.to_str()) else {
        return listed_name;
    };
    let is_rock_name = folder.len() < listed_name.len() && is_folder_of(folder, listed_name);
    if is_rock_name { folder } else { listed_name }
}

/// Finds where the files should be: `kong/plugins/NAME` below the entry of the Lua path that is
/// nearest to `actual_dir`.
fn find_expected_dir(
    search_path: &str,
    working_dir: &Path,
    name: &str,
    actual_dir: &Path,
) -> Option<PathBuf> {
    let mut roots = Vec::new();
    for root in search_path.split(';').filter_map(parse_root) {
        let folder = working_dir.join(root.trim_start_matches("./"));
        // Never advise the user to move files into kctl's own folders.
        if is_managed_by_kctl(&folder) {
            continue;
        }
        // A relative entry such as `./?.lua` may lead to a place that is not meant for plugins.
        let is_absolute = root.starts_with('/');
        if is_absolute || share_top_folder(&folder, actual_dir) {
            roots.push(folder);
        }
    }
    let nearest = roots
        .into_iter()
        .max_by_key(|root| count_shared_components(root, actual_dir))?;
    Some(nearest.join("kong/plugins").join(name))
}

/// Returns `/opt/lua/` for the entry `/opt/lua/?.lua`, and `None` for an entry of another form.
fn parse_root(entry: &str) -> Option<&str> {
    entry
        .strip_suffix("?.lua")
        .filter(|root| !root.contains('?'))
}

/// kctl puts the plugins that it installs on the Lua path through numbered folders, `…/gen/N`.
fn is_managed_by_kctl(folder: &Path) -> bool {
    folder
        .parent()
        .is_some_and(|parent| parent.ends_with("gen"))
}

fn share_top_folder(one: &Path, other: &Path) -> bool {
    // Any two absolute paths share the component `/`, so that one does not count.
    count_shared_components(one, other) > 1
}

fn count_shared_components(one: &Path, other: &Path) -> usize {
    one.components()
        .zip(other.components())
        .take_while(|(a, b)| a == b)
        .count()
}

/// Advises a new Lua path if the files have the layout that Lua needs, else the command that moves
/// them.
fn suggest_fix(
    facts: &DoctorFacts,
    search_path: &str,
    name: &str,
    actual_dir: &Path,
    expected_dir: Option<&Path>,
) -> String {
    if let Some(root) = find_lua_root(actual_dir, name) {
        return lua_path::advise_new_path(facts, &prepend_root(search_path, root));
    }
    match expected_dir {
        Some(expected_dir) if !expected_dir.starts_with(actual_dir) => {
            format!(
                "{} && {}",
                move_command(actual_dir, expected_dir),
                facts.load_command()
            )
        }
        // The path leads into the plugin's own folder, or to no folder near the files.
        _ => {
            let root = actual_dir.parent().unwrap_or(Path::new("/"));
            let command = move_command(actual_dir, &root.join("kong/plugins").join(name));
            format!(
                "{command}; then {}",
                lua_path::advise_new_path(facts, &prepend_root(search_path, root))
            )
        }
    }
}

/// Returns `ROOT` if `plugin_dir` is `ROOT/kong/plugins/NAME`, the layout that Lua needs.
fn find_lua_root<'a>(plugin_dir: &'a Path, name: &str) -> Option<&'a Path> {
    let root = plugin_dir.ancestors().nth(3)?;
    (plugin_dir == root.join("kong/plugins").join(name)).then_some(root)
}

/// The Lua path with an entry for `root` at its front, unless it has one.
fn prepend_root(search_path: &str, root: &Path) -> String {
    let entry = format!("{}/?.lua", root.display().to_string().trim_end_matches('/'));
    let mut entries: Vec<&str> = search_path
        .split(';')
        .filter(|entry| !entry.is_empty())
        .collect();
    if !entries.contains(&entry.as_str()) {
        entries.insert(0, &entry);
    }
    // `;;` stands for Lua's default path.
    entries.join(";") + ";;"
}

fn move_command(from: &Path, to: &Path) -> String {
    let from = from.display();
    let to = to.display();
    format!("mkdir -p {to} && mv {from}/* {to}/")
}
