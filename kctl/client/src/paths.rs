//! Where kctl's files are on this machine: those that `kctl cluster init` and `kctl node init`
//! write for the daemons, and the Lua directories of a Kong.

use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::file::ConfFile;

pub const MEMBER_CONFIG: &str = "/etc/kctl/member.toml";

pub const AGENT_CONFIG: &str = "/etc/kctl/agent.toml";

/// Finds kctl's Lua directories in a kong.conf, by their entries `LUA_DIR/gen/N/?.lua`.
pub fn find_lua_dirs(conf: &Path) -> Vec<PathBuf> {
    let file = ConfFile::read(conf, Dialect::default().grammar).ok();
    let path = file
        .and_then(|file| file.conf.get("lua_package_path"))
        .unwrap_or_default();
    path.split(';')
        .filter_map(parse_lua_dir)
        // kctl keeps the plugins' files in `LUA_DIR/store`.
        .filter(|dir| dir.join("store").is_dir())
        .map(Path::to_owned)
        .collect()
}

/// Returns `LUA_DIR` if an entry of `lua_package_path` has the form `LUA_DIR/gen/N/?.lua`.
fn parse_lua_dir(entry: &str) -> Option<&Path> {
    let numbered_dir = Path::new(entry.trim().strip_suffix("/?.lua")?);
    let gen_dir = numbered_dir.parent()?;
    if gen_dir.ends_with("gen") {
        gen_dir.parent()
    } else {
        None
    }
}
