//! Reads `kctl.toml` beside a plugin's handler.lua. It declares what the plugin needs that neither
//! Kong nor LuaRocks knows about.
//!
//! ```text
//! [nginx]
//! nginx_http_lua_shared_dict = ["my_cache 10m", "my_locks 1m"]
//! ```
//!
//! It is a file of the release like any other, so the digest covers it, and members and agents read
//! the same. A rockspec cannot hold it, because LuaRocks rejects unknown fields.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::encoding;
use kctl_protocol::fault::Fault;
use kctl_protocol::nginx::{MAX_SETTINGS, NginxSetting, find_contradiction};
use serde::Deserialize;

use super::package::Package;
use super::packing_error;
use super::path::DECLARATION_FILE;

/// All allowed settings fit in a tenth of this. Parsing takes many times the size in memory.
const MAX_BYTES: usize = 256 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Declaration {
    /// Settings of kong.conf that the plugin needs.
    #[serde(default)]
    nginx: BTreeMap<String, OneOrMore>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl Package {
    /// The nginx directives that the plugin declares to need; sorted, without duplicates.
    ///
    /// # Errors
    /// `DECLARATION_INVALID`.
    pub fn nginx_settings(&self) -> Result<Vec<NginxSetting>, Fault> {
        self.file(DECLARATION_FILE)
            .map_or(Ok(Vec::new()), parse_declaration)
    }

    /// Adds settings to the declaration. They replace declared settings that contradict them.
    ///
    /// # Errors
    /// `DECLARATION_INVALID`, `ARCHIVE_TOO_LARGE`.
    pub fn with_nginx(self, additions: &[NginxSetting]) -> Result<Self, Fault> {
        let mut settings = self.nginx_settings()?;
        settings.retain(|old| !additions.iter().any(|new| new.contradicts(old)));
        settings.extend(additions.iter().cloned());
        normalize_settings(&mut settings)?;
        // Rewriting the file without need could change the release's digest.
        if settings == self.nginx_settings()? {
            return Ok(self);
        }

        self.with_file(DECLARATION_FILE, to_toml(&settings).into_bytes())
    }
}

fn parse_declaration(bytes: &[u8]) -> Result<Vec<NginxSetting>, Fault> {
    if bytes.len() > MAX_BYTES {
        return Err(invalid(&format!("it has more than {MAX_BYTES} bytes")));
    }
    let text = encoding::decode(bytes).map_err(|e| invalid(&e.to_string()))?;
    let declared: Declaration = toml::from_str(&text).map_err(|e| invalid(e.message()))?;
    let mut settings = Vec::new();
    for (key, values) in declared.nginx {
        let values = match values {
            OneOrMore::One(value) => vec![value],
            OneOrMore::More(values) => values,
        };
        for value in values {
            settings.push(NginxSetting::new(&key, &value).map_err(|e| invalid(&e.message))?);
        }
    }
    normalize_settings(&mut settings)?;
    Ok(settings)
}

/// Sorts the settings, removes duplicates, and rejects contradictions, which nginx would not
/// accept.
fn normalize_settings(settings: &mut Vec<NginxSetting>) -> Result<(), Fault> {
    settings.sort_unstable();
    settings.dedup();
    if settings.len() > MAX_SETTINGS {
        return Err(invalid(&format!(
            "{} settings, but at most {MAX_SETTINGS} are allowed",
            settings.len()
        )));
    }
    match find_contradiction(settings.iter()) {
        Some((one, other)) => Err(invalid(&format!(
            "`{one}` and `{other}` contradict each other"
        ))),
        None => Ok(()),
    }
}

fn to_toml(settings: &[NginxSetting]) -> String {
    let mut keys: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for setting in settings {
        // Values contain neither control characters nor backslashes.
        keys.entry(&setting.key)
            .or_default()
            .push(format!("\"{}\"", setting.value.replace('"', "\\\"")));
    }
    let lines = keys
        .into_iter()
        .map(|(key, values)| format!("{key} = [{}]\n", values.join(", ")));
    format!("[nginx]\n{}", lines.collect::<String>())
}

fn invalid(why: &str) -> Fault {
    packing_error(
        Code::DECLARATION_INVALID,
        format!("{DECLARATION_FILE}: {}", why.trim()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_protocol::name::PluginName;

    fn package(declaration: Option<&str>) -> Package {
        let mut files = vec![(
            "handler.lua".to_owned(),
            b"return { VERSION = \"1.0.0\" }".to_vec(),
        )];
        files.extend(
            declaration.map(|text| (DECLARATION_FILE.to_owned(), text.as_bytes().to_vec())),
        );
        Package::new(PluginName::parse("x").unwrap(), files).unwrap()
    }

    #[test]
    fn settings_can_be_declared_and_added() {
        assert_eq!(package(None).nginx_settings(), Ok(vec![]));
        assert_eq!(package(Some("")).nginx_settings(), Ok(vec![]));

        let text = "[nginx]\nnginx_http_lua_shared_dict = [\"b 1m\", \"a 1m\"]\n\
            nginx_http_etag = \"off\"\n";
        let declared = package(Some(text));
        let settings_of = |p: &Package| {
            p.nginx_settings()
                .unwrap()
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            settings_of(&declared),
            [
                "nginx_http_etag = off",
                "nginx_http_lua_shared_dict = a 1m",
                "nginx_http_lua_shared_dict = b 1m"
            ]
        );

        // An added setting replaces the one that it contradicts.
        let additions = [NginxSetting::parse("nginx_http_lua_shared_dict=a 5m").unwrap()];
        let added = declared.clone().with_nginx(&additions).unwrap();
        assert_eq!(
            settings_of(&added)[1..],
            [
                "nginx_http_lua_shared_dict = a 5m",
                "nginx_http_lua_shared_dict = b 1m"
            ]
        );
        assert_ne!(added.digest(), declared.digest());

        let same = declared
            .clone()
            .with_nginx(&declared.nginx_settings().unwrap())
            .unwrap();
        assert_eq!(same, declared, "nothing new, nothing changed");

        let read_back = Package::from_artifact(&added.to_artifact()).unwrap();
        assert_eq!(read_back.nginx_settings(), added.nginx_settings());
    }

    #[test]
    fn invalid_declarations_are_rejected() {
        for text in [
            "nginx",
            "[ngnix]\na = \"b\"",
            "[nginx]\nnginx_http_x = 1",
            "[nginx]\nplugins = \"bundled\"",
            "[nginx]\nnginx_http_lua_shared_dict = \"a 1m; b\"",
            "[nginx]\nnginx_http_lua_shared_dict = [\"a 1m\", \"a 2m\"]",
        ] {
            assert_eq!(
                package(Some(text)).nginx_settings().unwrap_err().code,
                Code::DECLARATION_INVALID,
                "{text}"
            );
        }
    }
}
