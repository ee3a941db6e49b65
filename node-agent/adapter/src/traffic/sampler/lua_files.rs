//! Lists the Lua files of kctl's plugins, so that an error in Kong's log can be traced to its
//! plugin.

use std::fs;
use std::path::Path;

use kctl_kong::installation::resolve;
use kctl_kong::logs::uncaught::Module;
use kctl_protocol::name::PluginName;

/// The Lua files of all plugins in `link_dir`, which has links to the releases that Kong loads.
pub(crate) fn list_modules(link_dir: &Path) -> Vec<Module> {
    let mut modules = Vec::new();
    for entry in read_entries(&link_dir.join("kong/plugins")) {
        let Some(Ok(plugin)) = entry.file_name().to_str().map(PluginName::parse) else {
            continue;
        };
        let mut files = resolve::extras_of(link_dir, &plugin);
        files.extend(list_plugin_files(link_dir, &plugin));
        modules.extend(files.into_iter().map(|path| Module {
            plugin: plugin.to_string(),
            path,
        }));
    }
    modules
}

/// All files below the plugin's own directory, as paths relative to `link_dir`.
fn list_plugin_files(link_dir: &Path, plugin: &PluginName) -> Vec<String> {
    let mut files = Vec::new();
    let mut unvisited_dirs = vec![format!("kong/plugins/{plugin}")];
    while let Some(dir) = unvisited_dirs.pop() {
        for entry in read_entries(&link_dir.join(&dir)) {
            let path = format!("{dir}/{}", entry.file_name().display());
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                unvisited_dirs.push(path);
            } else {
                files.push(path);
            }
        }
    }
    files
}

/// The readable entries of a directory.
fn read_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
