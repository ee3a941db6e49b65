//! Compares a plugin with an edit of it, by `kctl plugin try --against`.

use std::fs;
use std::path::PathBuf;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::plugins;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::try_plugin;

const SCHEMA: &str = r#"return { name = "sample", fields = {
  { config = { type = "record", fields = {
    { peer = { type = "integer" } },
    { token = { type = "string" } },
    { allowed_path = { type = "string" } },
    { limit = { type = "integer" } },
    { max_size = { type = "integer" } },
    { open_paths = { type = "array", elements = { type = "string" }, default = { "/a/status" } } },
  } } },
} }"#;

/// A text of the handler or the schema, and its replacement.
pub type Edit<'a> = (&'a str, &'a str);
pub const NO_EDIT: Edit = ("", "");

/// The plugin `sample`, on the routes `a` and `b`.
pub struct Upgrade {
    directory: TempDir,
    code: String,
    pub gateway: Value,
}

impl Upgrade {
    /// `code` adds phases to `Handler`.
    pub fn of(code: &str, config: Value) -> Self {
        let routes = ["a", "b"].map(|name| json!({"name": name, "paths": [format!("/{name}")]}));
        Self {
            directory: tempfile::tempdir().unwrap(),
            code: format!(
                "local Handler = {{ PRIORITY = 500, VERSION = 'RELEASE' }}\n{code}\nreturn Handler\n"
            ),
            gateway: json!({
                "_format_version": "3.0",
                "services": [{"name": "s", "url": "http://upstream.example", "routes": routes}],
                "plugins": [{"name": "sample", "config": config}],
            }),
        }
    }

    fn write_release(&self, version: &str, (from, to): Edit<'_>) -> PathBuf {
        assert!(self.code.contains(from) || SCHEMA.contains(from), "{from}");
        let handler = self.code.replace(from, to).replace("RELEASE", version);
        let schema = SCHEMA.replace(from, to);
        let root = self.directory.path();
        plugins::write(root, version, "sample", Some(&handler), Some(&schema))
    }

    /// Tries the edited release.
    pub fn try_with(&self, edit: Edit<'_>, flags: &[&str]) -> KctlOutput {
        let file = self.directory.path().join("kong.json");
        fs::write(&file, self.gateway.to_string()).unwrap();
        let own_flags = ["--no-lint", "-f", file.to_str().unwrap()];
        let release = self.write_release("2.0.0", edit);
        try_plugin(&release, &[&own_flags, flags].concat())
    }

    pub fn compare(&self, edit: Edit<'_>, flags: &[&str]) -> KctlOutput {
        let former = self.write_release("1.0.0", NO_EDIT);
        let against = ["--against", former.to_str().unwrap()];
        self.try_with(edit, &[&against, flags].concat())
    }

    /// The part of the output about a comparison that stops nothing.
    #[track_caller]
    pub fn describe(&self, edit: Edit<'_>) -> String {
        let text = self.compare(edit, &["--accept=slower"]).ok();
        let start = text.find("Compared with").expect(&text);
        text[start..].to_owned()
    }

    pub fn locate_saved_file(&self) -> String {
        let path = self.directory.path().join("saved.yaml");
        path.to_str().unwrap().to_owned()
    }
}
