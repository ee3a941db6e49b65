//! Writes the plugin sources and the files for `kctl apply` that the random command sequences use.
//!
//! The plugin answers 401 unless a request has the configured `key`. A [`Release`] says whether its
//! schema also has the field `extra`, and whether it has a deliberate [`Flaw`].

use std::path::{Path, PathBuf};

use kctl_tests::go::{self, Mode, NAME};
use kctl_tests::plugins;
use serde_json::json;

use super::model::{ApplyFile, DEFAULT_EXTRA, Flaw, Release};
use super::script::Language;

/// The header with the plugin's version and the value of `extra`.
pub const HEADER: &str = "x-plugin";

pub fn write_release(root: &Path, language: Language, release: Release) -> PathBuf {
    let version = release.version();
    match (language, release.flaw) {
        (Language::Go, None) => go::build(root, &version, Mode::Good),
        (Language::Go, Some(Flaw::Throws)) => go::build(root, &version, Mode::Panic),
        (Language::Go, Some(Flaw::DoesNotStart)) => go::build(root, &version, Mode::NoStart),
        (Language::Lua, _) => plugins::write(
            root,
            &version,
            NAME,
            Some(&handler(release)),
            Some(&schema(release)),
        ),
    }
}

fn handler(release: Release) -> String {
    let version = release.version();
    let extra = if release.has_extra {
        "tostring(conf.extra)"
    } else {
        "'-'"
    };
    let flaw = match release.flaw {
        None => "",
        Some(Flaw::Throws) => "function Handler:access() error('the release throws') end",
        Some(Flaw::DoesNotStart) => {
            "function Handler:init_worker() error('the release does not start') end"
        }
    };
    format!(
        "local Handler = {{ PRIORITY = 2000, VERSION = '{version}' }}
function Handler:access(conf)
  if kong.request.get_header('x-key') ~= conf.key then return kong.response.exit(401) end
end
function Handler:header_filter(conf)
  kong.response.set_header('{HEADER}', '{version} ' .. {extra})
end
{flaw}
return Handler
"
    )
}

fn schema(release: Release) -> String {
    let mut fields = "{ key = { type = 'string', required = true } }".to_owned();
    if release.has_extra {
        fields += &format!(", {{ extra = {{ type = 'integer', default = {DEFAULT_EXTRA} }} }}");
    }
    format!(
        "return {{ name = 'NAME', fields = {{ {{ config = {{ type = 'record', \
         fields = {{ {fields} }} }} }} }} }}\n"
    )
}

pub fn write_file(root: &Path, language: Language, file: &ApplyFile) -> PathBuf {
    let version = file.release.version();
    let source = write_release(root, language, file.release);
    let entries = file.configs.iter().map(|(route, config)| {
        let mut entry =
            json!({"name": NAME, "route": route.as_str(), "config": {"key": config.key}});
        if let Some(extra) = config.extra {
            entry["config"]["extra"] = extra.into();
        }
        entry
    });
    let content = json!({
        "_format_version": "3.0",
        "_kctl": {"plugins": [{"name": NAME, "version": version, "source": source}]},
        "plugins": Vec::from_iter(entries),
    });

    let path = root.join(format!("with-{version}.json"));
    std::fs::write(&path, content.to_string()).unwrap();
    path
}

pub fn write_empty_file(root: &Path) -> PathBuf {
    let path = root.join("empty.json");
    let content = json!({"_format_version": "3.0", "_kctl": {"plugins": []}});
    std::fs::write(&path, content.to_string()).unwrap();
    path
}
