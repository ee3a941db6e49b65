//! Writes the plugin sources and the files for `kctl apply` that the random command sequences use.
//!
//! The plugin answers 401 unless a request has the key in its field `word`. A [`Release`] says whether its
//! schema also has the field `extra`, and whether it has a deliberate [`Flaw`].

use std::path::{Path, PathBuf};

use kctl_tests::go::{self, Mode};
use kctl_tests::plugins;
use serde_json::json;

use super::model::neighbours::{LATENT_KEY, THROWING_KEY};
use super::model::{ApplyFile, DEFAULT_EXTRA, Flaw, Plugin, Release, shared};
use super::rewriting::Values;
use super::script::{Language, Setup, Store};

/// The header with the plugin's version and the value of `extra`.
pub const HEADER: &str = "x-plugin";
/// The header of the requests on which a latent flaw throws.
pub const TRIGGER: &str = "x-trigger";

pub fn write_release(root: &Path, setup: Setup, release: Release) -> PathBuf {
    let version = release.version();
    match (release.plugin.language(setup.language), release.flaw) {
        (Language::Go, None) => go::build(root, &version, Mode::Good),
        (Language::Go, Some(Flaw::Throws)) => go::build(root, &version, Mode::Panic),
        (Language::Go, Some(Flaw::DoesNotStart)) => go::build(root, &version, Mode::NoStart),
        (Language::Go, Some(Flaw::Latent)) => unreachable!("only a neighbour has latent flaws"),
        (Language::Go, Some(Flaw::OptionalDefault)) => unreachable!("its schema is fixed"),
        (Language::Lua, _) => plugins::write(
            root,
            &format!("{}-{version}", release.plugin),
            release.plugin.as_str(),
            Some(&handler(release)),
            Some(&schema(release, setup.store)),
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
        None | Some(Flaw::Latent | Flaw::OptionalDefault) => "",
        Some(Flaw::Throws) => "function Handler:access() error('the release throws') end",
        Some(Flaw::DoesNotStart) => {
            "function Handler:init_worker() error('the release does not start') end"
        }
    };
    let priority = 2000 + release.plugin as u32;
    let traps = traps(release);
    format!(
        "local Handler = {{ PRIORITY = {priority}, VERSION = '{version}' }}
function Handler:access(conf)
  {traps}
  if kong.request.get_header('x-key') ~= conf.word then return kong.response.exit(401) end
end
function Handler:header_filter(conf)
  kong.response.set_header('{HEADER}', '{version} ' .. {extra})
end
{flaw}
return Handler
"
    )
}

/// The code that throws only for certain keys or requests.
fn traps(release: Release) -> String {
    let is_triggered = format!("kong.request.get_header('{TRIGGER}')");
    if release.flaw == Some(Flaw::Latent) {
        format!("if {is_triggered} then error('the release throws late') end")
    } else if release.plugin == Plugin::Left {
        format!(
            "if conf.word:find('^{THROWING_KEY}') then error('the value throws') end
  if conf.word:find('^{LATENT_KEY}') and {is_triggered} then error('the value throws late') end"
        )
    } else {
        String::new()
    }
}

fn schema(release: Release, store: Store) -> String {
    let mut fields = "{ word = { type = 'string', required = true } }".to_owned();
    if release.has_extra {
        let is_required = store.is_cached();
        fields += &format!(
            ", {{ extra = {{ type = 'integer', default = {DEFAULT_EXTRA}, \
             required = {is_required} }} }}"
        );
    }
    if release.flaw == Some(Flaw::OptionalDefault) {
        fields += ", { optional = { type = 'boolean', default = true } }";
    }
    format!(
        "return {{ name = 'NAME', fields = {{ {{ config = {{ type = 'record', \
         fields = {{ {fields} }} }} }} }} }}\n"
    )
}

pub fn write_file(root: &Path, setup: Setup, file: &ApplyFile) -> PathBuf {
    let version = file.releases[0].version();
    let releases = file.releases.iter().map(|release| {
        let source = write_release(root, setup, *release);
        json!({"name": release.plugin.as_str(), "version": release.version(), "source": source})
    });
    let entries = file.configs.iter().map(|(route, config)| {
        let name = route.plugin().as_str();
        let mut entry =
            json!({"name": name, "route": route.as_str(), "config": {"word": config.key}});
        if let Some(extra) = config.extra {
            entry["config"]["extra"] = extra.into();
        }
        entry
    });
    let content = json!({
        "_format_version": "3.0",
        "_kctl": {"plugins": Vec::from_iter(releases)},
        "plugins": Vec::from_iter(entries),
    });

    let path = root.join(format!("with-{version}.json"));
    std::fs::write(&path, content.to_string()).unwrap();
    path
}

/// A file with only the shared configuration.
pub fn write_shared_file(root: &Path, number: u32) -> PathBuf {
    let path = root.join("shared.json");
    let mut config = Values::WithSecrets(number).inputs();
    config.insert("max_age".to_owned(), number.into());
    let entry = json!({"name": shared::PLUGIN, "route": shared::ROUTE, "config": config});
    let content = json!({"_format_version": "3.0", "plugins": [entry]});
    std::fs::write(&path, content.to_string()).unwrap();
    path
}

pub fn write_empty_file(root: &Path) -> PathBuf {
    let path = root.join("empty.json");
    let content = json!({"_format_version": "3.0", "_kctl": {"plugins": []}});
    std::fs::write(&path, content.to_string()).unwrap();
    path
}
