//! Custom nginx templates (`--nginx-conf`). Of what they add, the stand-in honours dictionaries and ports.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::kong::conf::Conf;

/// Fills in `${{SETTING}}`. Lines of Lua are left out.
pub fn render(template: &Path, conf: &Conf) -> Result<String, String> {
    let text = fs::read_to_string(template)
        .map_err(|_| format!("no such file: {}", template.display()))?;
    let lines = text
        .split_inclusive('\n')
        .filter(|line| !line.starts_with('>') && !line.contains("$("));
    let filled = |text: String, (key, value): (&str, &str)| {
        text.replace(&["${{", &key.to_uppercase(), "}}"].concat(), value)
    };
    Ok(conf.settings().fold(lines.collect(), filled))
}

/// Names of the dictionaries in the rendered template.
pub fn shared_dicts(conf: &Conf) -> Vec<String> {
    arguments(conf, "lua_shared_dict")
}

/// Whether nginx has the store that Kong 3 needs without a database. Kong's own include brings it.
pub fn has_lmdb(conf: &Conf) -> bool {
    let text = fs::read_to_string(conf.prefix().join("nginx.conf")).unwrap_or_default();
    text.contains("nginx-inject.conf") || !arguments(conf, "lmdb_environment_path").is_empty()
}

/// Addresses in the rendered template that no setting names.
pub fn listeners(conf: &Conf) -> Vec<SocketAddr> {
    let is_kongs = |address: &String| {
        conf.settings()
            .any(|(_, value)| value.contains(address.as_str()))
    };
    arguments(conf, "listen")
        .iter()
        .filter(|a| !is_kongs(a))
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// The first argument of each such directive in nginx.conf and in the owner's files that it includes.
fn arguments(conf: &Conf, directive: &str) -> Vec<String> {
    let in_file = |name: &str, directive: &str| -> Vec<String> {
        let text = fs::read_to_string(conf.prefix().join(name)).unwrap_or_default();
        let statements = text
            .lines()
            .filter_map(|line| line.split('#').next())
            .flat_map(|l| l.split([';', '{', '}']));
        let first = |statement: &str| {
            let mut words = statement.split_whitespace();
            words.next().filter(|word| *word == directive)?;
            Some(words.next()?.trim_matches(['\'', '"']).to_owned())
        };
        statements.filter_map(first).collect()
    };
    let included = in_file("nginx.conf", "include")
        .into_iter()
        .filter(|name| !name.starts_with("nginx-"));
    included
        .chain(["nginx.conf".to_owned()])
        .flat_map(|name| in_file(&name, directive))
        .collect()
}
