//! Reads the settings and plugins that a container image has before `kctl plugin export` adds to
//! it. The command runs in the image's build, so the image is this machine.
//!
//! The export writes kong.env, a file of `KONG_*` variables. These override the image's settings,
//! so they must repeat what those load. `lua_dir` is the export's own directory.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use kctl_client::paths::find_lua_dirs;
use kctl_client::plain_note;
use kctl_conf_editor::dialect::Dialect;
use kctl_conf_editor::kong_conf::KongConf;
use kctl_conf_editor::kong_conf::servers::{self, NAMES, split_names};
use kctl_kong::conf::inheritance::key_of;
use kctl_kong::installation::{locate, resolve};
use kctl_kong::process::utf8_variables;
use kctl_package::native::is_loader;
use kctl_package::{Package, module_name};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{PluginName, is_bundled};

use crate::machine_kong::render_settings;

const LUA_PATH: &str = "lua_package_path";
const C_PATH: &str = "lua_package_cpath";
/// These decide whether a plugin loads. With a stream listener, Kong loads every plugin for streams
/// too; a scratch Kong replaces its address.
const LOADING_SETTINGS: [&str; 4] = [LUA_PATH, C_PATH, "nginx_main_env", "stream_listen"];
/// Where LuaRocks installs compiled modules.
const BUILTIN_C_PATH: &str = "/usr/local/lib/lua/5.1/?.so";

/// The default is Kong's own image, which sets nothing.
#[derive(Clone, Debug, Default)]
pub struct BaseImage {
    settings: BTreeMap<String, String>,
}

impl BaseImage {
    /// Reads the `KONG_*` variables of this process, and the kong.conf at Kong's default place.
    pub fn read() -> Result<Self, Fault> {
        let mut settings = read_conf(&locate::conf())?;
        let variables = utf8_variables(env::vars_os());
        settings.extend(
            variables.filter_map(|(name, value)| Some((key_of(&name)?, value.replace('\n', " ")))),
        );
        settings.retain(|_, value| !value.trim().is_empty());
        Ok(Self { settings })
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// The names in `plugins`.
    pub fn plugins(&self) -> Vec<&str> {
        split_names(self.get("plugins").unwrap_or("bundled")).collect()
    }

    /// The image's plugin servers, except those of the `replaced` plugins.
    pub fn servers_except(&self, replaced: &[&PluginName]) -> Vec<&str> {
        let mut names = Vec::from_iter(split_names(self.get(NAMES).unwrap_or_default()));
        for plugin in replaced {
            let server = self.find_server(plugin);
            names.retain(|name| *name != plugin.as_str() && Some(*name) != server.as_deref());
        }
        names
    }

    /// The name of the plugin server that runs `plugin`. It may differ from the name of the plugin.
    fn find_server(&self, plugin: &PluginName) -> Option<String> {
        let conf = KongConf::parse(render_settings(&self.settings).as_bytes()).ok()?;
        conf.users_server(plugin.as_str())
    }

    /// The image's Lua path, with `dir` before it:
    ///
    /// ```text
    /// image:   /opt/?.lua;;
    /// result:  DIR/?.lua;DIR/?/init.lua;/opt/?.lua;;
    /// ```
    pub fn lua_path_with(&self, dir: &Path) -> String {
        let export_entries =
            ["?.lua", "?/init.lua"].map(|template| format!("{}/{template}", dir.display()));
        let mut entries = Vec::from_iter(export_entries.iter().map(String::as_str));
        for entry in self.unquoted_lua_path().split(';') {
            let is_duplicate = export_entries.iter().any(|other| other == entry);
            if !is_duplicate {
                entries.push(entry);
            }
        }
        format!("{};;", entries.join(";").trim_end_matches(';'))
    }

    /// The kong.env of an earlier export writes the path as `";PATH"`. This returns only PATH.
    fn unquoted_lua_path(&self) -> &str {
        let path = self.get(LUA_PATH).unwrap_or_default().trim_matches('"');
        // After other entries, the semicolon would give `;;`, where Lua inserts its default path.
        path.trim_prefix(';')
    }

    /// The image's Lua path, with Kong's default entries spelled out.
    fn expand_lua_path(&self) -> String {
        Dialect::default().expand_lua_path(self.get(LUA_PATH).unwrap_or_default())
    }

    /// The file that the image's Kong loads for a module.
    pub fn find_module(&self, module: &str) -> Option<PathBuf> {
        let directory = env::current_dir().unwrap_or_default();
        let lua_path = self.expand_lua_path();
        let paths = [
            Some(lua_path.as_str()),
            self.get(C_PATH),
            Some(BUILTIN_C_PATH),
        ];
        paths
            .into_iter()
            .find_map(|path| resolve::resolve(path?, &directory, module))
    }

    /// The modules of `package` that the image has with other content, outside `lua_dir`.
    pub fn list_replaced_modules(&self, package: &Package, lua_dir: &Path) -> Vec<String> {
        let mut modules = Vec::new();
        // Extras are the modules outside the plugin's own directory.
        for extra in &package.extras {
            // kctl generates the loader of a compiled library, so it never equals the image's file.
            if is_loader(&extra.bytes) {
                continue;
            }
            let module = module_name(&extra.entry.path);
            let Some(file) = self.find_module(&module) else {
                continue;
            };
            let is_of_earlier_export = file.starts_with(lua_dir);
            if !is_of_earlier_export && fs::read(file).is_ok_and(|bytes| bytes != extra.bytes) {
                modules.push(module);
            }
        }
        modules
    }

    /// The directory of a plugin in Lua that the image has.
    pub fn find_plugin(&self, plugin: &str) -> Option<PathBuf> {
        let directory = env::current_dir().unwrap_or_default();
        let handler = resolve::find_handler(&self.expand_lua_path(), &directory, plugin)?;
        handler.parent().map(Path::to_owned)
    }

    /// Says which copy of a plugin Kong will no longer run, if the image has one outside `lua_dir`.
    pub fn describe_replaced(&self, plugin: &PluginName, lua_dir: &Path) -> Option<String> {
        // A copy in `lua_dir` is from an earlier export, not from the image.
        match self.find_server(plugin) {
            Some(server) => {
                let command = self
                    .get(&servers::key(&server, "start_cmd"))
                    .unwrap_or(&server);
                if Path::new(command).starts_with(lua_dir) {
                    return None;
                }
                Some(format!(
                    "the image's server `{command}`; \
                     give its options with --server-args and --priority"
                ))
            }
            None => {
                let dir = self.find_plugin(plugin.as_str())?;
                if dir.starts_with(lua_dir) {
                    return None;
                }
                Some(format!("the image's {plugin} in {}", dir.display()))
            }
        }
    }

    /// The part of the image that a test of new plugins needs. The image's other plugins and
    /// settings may need a database or files that only the final container has.
    pub fn for_test(&self) -> Self {
        let mut settings = self.settings.clone();
        settings.retain(|key, _| {
            LOADING_SETTINGS.contains(&key.as_str()) || key.ends_with("_lua_shared_dict")
        });

        // Keep the plugins with database tables, because a new plugin may refer to those.
        let mut plugins = vec!["bundled"];
        for name in self.plugins() {
            if !is_bundled(name) && self.has_database_tables(name) {
                plugins.push(name);
            }
        }
        settings.insert("plugins".into(), plugins.join(","));
        Self { settings }
    }

    fn has_database_tables(&self, plugin: &str) -> bool {
        self.find_plugin(plugin)
            .is_some_and(|dir| dir.join("daos.lua").is_file())
    }

    pub fn into_settings(self) -> BTreeMap<String, String> {
        self.settings
    }
}

fn read_conf(path: &Path) -> Result<BTreeMap<String, String>, Fault> {
    // A file that kctl manages belongs to a node, not to an image.
    let is_managed_by_kctl = !find_lua_dirs(path).is_empty();
    if is_managed_by_kctl {
        return Ok(BTreeMap::new());
    }
    let text = match kctl_net::file::read(path, kctl_net::file::MAX_SETTINGS_BYTES) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            plain_note!(
                "▲ kong.env may override settings of {}, which is unreadable: {error}",
                path.display()
            );
            Vec::new()
        }
        // An image needs no kong.conf, so a missing file counts as empty.
        text => text.unwrap_or_default(),
    };
    let conf = KongConf::parse(&text).map_err(|failure| {
        Fault::new(
            Code::CONF_UNPARSABLE,
            format!("{}: {}", path.display(), failure.message),
        )
        .hint("correct the file; kong.env has to repeat its plugins")
    })?;
    Ok(conf.to_map())
}
