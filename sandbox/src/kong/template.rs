//! Renders and reads custom nginx templates (`--nginx-conf`). The stand-in honours only the shared
//! dictionaries and the listeners that a template adds.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::kong::conf::EffectiveConf;

/// Fills in each `${{SETTING}}`. Leaves out lines with Lua code, which start with `>` or have `$(`.
pub fn render(template: &Path, conf: &EffectiveConf) -> Result<String, String> {
    let text = fs::read_to_string(template)
        .map_err(|_| format!("no such file: {}", template.display()))?;
    let mut rendered: String = text
        .split_inclusive('\n')
        .filter(|line| !line.starts_with('>') && !line.contains("$("))
        .collect();
    for (key, value) in conf.settings() {
        let placeholder = ["${{", &key.to_uppercase(), "}}"].concat();
        rendered = rendered.replace(&placeholder, value);
    }
    Ok(rendered)
}

/// Names of the dictionaries in the rendered template.
pub fn shared_dicts(conf: &EffectiveConf) -> Vec<String> {
    arguments(conf, "lua_shared_dict")
}

/// Whether nginx.conf sets up LMDB, which Kong 3 needs without a database. Including Kong's
/// `nginx-inject.conf` does that too.
pub fn has_lmdb(conf: &EffectiveConf) -> bool {
    let text = fs::read_to_string(conf.prefix().join("nginx.conf")).unwrap_or_default();
    text.contains("nginx-inject.conf") || !arguments(conf, "lmdb_environment_path").is_empty()
}

/// The addresses that the template itself adds. Those that come from a setting, such as
/// `proxy_listen`, are left out, because the master binds them anyway.
pub fn listeners(conf: &EffectiveConf) -> Vec<SocketAddr> {
    arguments(conf, "listen")
        .iter()
        .filter(|address| !conf.settings().any(|(_, value)| value.contains(*address)))
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// The first argument of each such directive in nginx.conf and in the user's files that it
/// includes.
fn arguments(conf: &EffectiveConf, directive: &str) -> Vec<String> {
    let mut files = arguments_in_file(conf, "nginx.conf", "include");
    // Kong's own files are called `nginx-*`, and only repeat its settings.
    files.retain(|name| !name.starts_with("nginx-"));
    files.push("nginx.conf".to_owned());
    files
        .iter()
        .flat_map(|name| arguments_in_file(conf, name, directive))
        .collect()
}

fn arguments_in_file(conf: &EffectiveConf, name: &str, directive: &str) -> Vec<String> {
    let text = fs::read_to_string(conf.prefix().join(name)).unwrap_or_default();
    let without_comments = text.lines().filter_map(|line| line.split('#').next());
    without_comments
        .flat_map(|line| line.split([';', '{', '}']))
        .filter_map(|statement| first_argument(statement, directive))
        .collect()
}

/// The first argument of a statement without its quotes, if the statement is this directive.
fn first_argument(statement: &str, directive: &str) -> Option<String> {
    let mut words = statement.split_whitespace();
    if words.next()? != directive {
        return None;
    }
    Some(words.next()?.trim_matches(['\'', '"']).to_owned())
}
