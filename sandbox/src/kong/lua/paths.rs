//! Computes the paths on which the stand-in's Lua looks for modules, such as a plugin's files.
//!
//! As with a real Kong, nginx and the command line get different paths. A path is a list of
//! patterns separated by `;`, in which `?` stands for the module's name.

use super::KONG_LUA;
use crate::kong::conf::EffectiveConf;

/// Search paths of a VM.
#[derive(Debug, Clone)]
pub struct SearchPaths {
    /// `package.path`.
    pub path: String,
    /// `package.cpath`.
    pub cpath: String,
    /// The part of `path` that the node's configuration added.
    pub user_path: String,
}

const OPENRESTY: &str = "/usr/local/openresty";

/// OpenResty's built-in `package.path`.
fn default_path() -> String {
    let mut entries = Vec::new();
    for suffix in ["ljbc", "lua"] {
        for root in [
            format!("{OPENRESTY}/site/lualib"),
            format!("{OPENRESTY}/lualib"),
        ] {
            entries.push(format!("{root}/?.{suffix}"));
            entries.push(format!("{root}/?/init.{suffix}"));
        }
    }
    entries.push("./?.lua".to_owned());
    entries.push(format!("{OPENRESTY}/luajit/share/luajit-2.1/?.lua"));
    for root in [
        KONG_LUA.to_owned(),
        format!("{OPENRESTY}/luajit/share/lua/5.1"),
    ] {
        entries.push(format!("{root}/?.lua"));
        entries.push(format!("{root}/?/init.lua"));
    }
    entries.join(";")
}

/// OpenResty's built-in `package.cpath`.
fn default_cpath() -> String {
    [
        format!("{OPENRESTY}/site/lualib/?.so"),
        format!("{OPENRESTY}/lualib/?.so"),
        "./?.so".to_owned(),
        "/usr/local/lib/lua/5.1/?.so".to_owned(),
        format!("{OPENRESTY}/luajit/lib/lua/5.1/?.so"),
        "/usr/local/lib/lua/5.1/loadall.so".to_owned(),
    ]
    .join(";")
}

/// Paths for nginx, from the two directives in `nginx-kong.conf`. Each `;;` stands for the
/// defaults.
pub fn nginx(package_path: &str, package_cpath: &str) -> SearchPaths {
    SearchPaths {
        path: package_path.replace(";;", &format!(";{};", default_path())),
        cpath: package_cpath.replace(";;", &format!(";{};", default_cpath())),
        user_path: user_part(package_path),
    }
}

/// Paths for the command line, which looks into its working directory and never expands `;;`.
pub fn command_line(conf: &EffectiveConf) -> SearchPaths {
    let configured = conf.text("lua_package_path");
    let inherited = std::env::var("LUA_PATH")
        .map(|path| format!("{};", user_part(&path)))
        .unwrap_or_default();
    SearchPaths {
        path: format!(
            "{configured};./?.lua;./?/init.lua;{inherited}{}",
            default_path()
        ),
        cpath: default_cpath(),
        user_path: user_part(configured),
    }
}

/// The `lua_package_path` to write into `nginx-kong.conf`. Kong appends the `LUA_PATH` of the
/// command that writes the file.
pub fn rendered_path(conf: &EffectiveConf) -> String {
    let from_environment = std::env::var("LUA_PATH").unwrap_or_default();
    format!("{};{from_environment};;", conf.text("lua_package_path"))
}

/// Like [`rendered_path`], for `lua_package_cpath`.
pub fn rendered_cpath(conf: &EffectiveConf) -> String {
    let from_environment = std::env::var("LUA_CPATH").unwrap_or_default();
    format!("{};{from_environment};;", conf.text("lua_package_cpath"))
}

/// Removes the `;;` that stands for the defaults, and other empty entries.
fn user_part(path: &str) -> String {
    let entries: Vec<&str> = path.split(';').filter(|entry| !entry.is_empty()).collect();
    entries.join(";")
}
