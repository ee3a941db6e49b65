//! Plugin sources for tests: working plugins, and one for each way in which Kong rejects a plugin.

use std::path::{Path, PathBuf};

/// A plugin's schema, with the placeholder `NAME`.
pub const SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"
return {
  name = "NAME",
  fields = {
    { protocols = typedefs.protocols_http },
    { config = { type = "record", fields = { { header = { type = "string", default = "x-tried" } } } } },
  },
}
"#;

fn handler_source(version: &str, extra_code: &str) -> String {
    format!(
        "local Handler = {{ PRIORITY = 801, VERSION = \"{version}\" }}\n\
         {extra_code}\n\
         function Handler:header_filter(conf)\n  \
         kong.response.set_header(conf.header, \"{version}\")\n\
         end\n\
         return Handler\n"
    )
}

/// Writes `kong/plugins/NAME/{handler,schema}.lua` below a new directory in `root` and returns that
/// directory.
pub fn write(
    root: &Path,
    dir: &str,
    name: &str,
    handler: Option<&str>,
    schema: Option<&str>,
) -> PathBuf {
    let source_dir = root.join(dir);
    let lua = source_dir.join("kong/plugins").join(name);
    std::fs::create_dir_all(&lua).unwrap();
    for (file, text) in [("handler.lua", handler), ("schema.lua", schema)] {
        if let Some(text) = text {
            std::fs::write(lua.join(file), text.replace("NAME", name)).unwrap();
        }
    }
    source_dir
}

/// A working plugin that sets a response header to its version.
pub fn working(root: &Path, name: &str, version: &str) -> PathBuf {
    with_code(root, name, version, "")
}

/// Like [`working`], with `code` from line 2 of the handler on.
pub fn with_code(root: &Path, name: &str, version: &str, code: &str) -> PathBuf {
    write(
        root,
        &format!("{name}-{version}"),
        name,
        Some(&handler_source(version, code)),
        Some(SCHEMA),
    )
}

/// A plugin whose schema declares no `config`.
pub fn without_config(root: &Path, name: &str, version: &str) -> PathBuf {
    let handler = format!(
        "return {{ PRIORITY = 801, VERSION = '{version}', access = function() kong.log.debug('ran') end }}"
    );
    let schema = "return { name = 'NAME', fields = {} }";
    write(
        root,
        &format!("{name}-{version}"),
        name,
        Some(&handler),
        Some(schema),
    )
}

/// Like [`with_code`], but the Kong of a rehearsal skips `code`. So a harmful release reaches a
/// node, where the checks on live traffic must find it.
pub fn with_live_code(root: &Path, name: &str, version: &str, code: &str) -> PathBuf {
    // Only the Kong of a rehearsal listens on a Unix socket.
    let is_live = "(kong.configuration.proxy_listeners[1] or {}).ip ~= 'unix'";
    with_code(
        root,
        name,
        version,
        &format!("if {is_live} then {code} end"),
    )
}

/// The files of a plugin that [`write`] wrote below `source_dir`, as they must be on a node.
pub fn files(source_dir: &Path, name: &str) -> crate::node_invariants::Files {
    let dir = source_dir.join("kong/plugins").join(name);
    let file = |f: &str| (f.to_owned(), std::fs::read_to_string(dir.join(f)).unwrap());
    ["handler.lua", "schema.lua"].map(file).into()
}

/// A plugin that loads only if nginx defines the shared dictionary `dict`. `kctl_toml` is the text
/// of its kctl.toml.
pub fn with_shared_dict(
    root: &Path,
    name: &str,
    version: &str,
    dict: &str,
    kctl_toml: Option<&str>,
) -> PathBuf {
    let code = format!("local cache = ngx.shared.{dict}\ncache:set(\"x\", 1)\n");
    let source_dir = write(
        root,
        &format!("{name}-{version}"),
        name,
        Some(&handler_source(version, &code)),
        Some(SCHEMA),
    );
    if let Some(text) = kctl_toml {
        std::fs::write(
            source_dir.join("kong/plugins").join(name).join("kctl.toml"),
            text,
        )
        .unwrap();
    }
    source_dir
}

/// A plugin with database migrations, each given as `(name, has_teardown)`. A teardown is the part
/// that runs after the last node.
pub fn with_migrations(
    root: &Path,
    name: &str,
    version: &str,
    migrations: &[(&str, bool)],
) -> PathBuf {
    let source_dir = working(root, name, version);
    let migrations_dir = source_dir
        .join("kong/plugins")
        .join(name)
        .join("migrations");
    std::fs::create_dir_all(&migrations_dir).unwrap();
    let names: Vec<String> = migrations
        .iter()
        .map(|(migration, _)| format!("{migration:?}"))
        .collect();
    std::fs::write(
        migrations_dir.join("init.lua"),
        format!("return {{ {} }}\n", names.join(", ")),
    )
    .unwrap();
    for (migration, has_teardown) in migrations {
        let table = format!("{name}_{migration}").replace('-', "_");
        let up =
            format!("up = [[ CREATE TABLE IF NOT EXISTS \"{table}\" (\"id\" UUID PRIMARY KEY); ]]");
        let teardown = if *has_teardown {
            ", teardown = function() end"
        } else {
            ""
        };
        let text = format!("return {{ postgres = {{ {up}{teardown} }} }}\n");
        std::fs::write(migrations_dir.join(format!("{migration}.lua")), text).unwrap();
    }
    source_dir
}

/// A plugin that passes every preflight, but whose `init_worker` throws when workers start.
pub fn broken_init_worker(root: &Path, name: &str, version: &str) -> PathBuf {
    let extra_code = "function Handler:init_worker()\n  error(\"init_worker went wrong\")\nend\n";
    write(
        root,
        &format!("{name}-{version}-init"),
        name,
        Some(&handler_source(version, extra_code)),
        Some(SCHEMA),
    )
}

/// Like [`broken_init_worker`], but fails only on a node with a file `poison` in its prefix.
pub fn broken_on_poisoned_node(root: &Path, name: &str, version: &str) -> PathBuf {
    let extra_code = "function Handler:init_worker()\n  \
        if io.open(ngx.config.prefix() .. \"/poison\") then\n    \
        error(\"this node is poisoned\")\n  \
        end\n\
        end\n";
    write(
        root,
        &format!("{name}-{version}-poisonable"),
        name,
        Some(&handler_source(version, extra_code)),
        Some(SCHEMA),
    )
}

/// A plugin that Kong rejects, and a part of Kong's error.
#[derive(Clone, Copy, Debug)]
pub struct BrokenPlugin {
    pub kind: &'static str,
    handler: Option<&'static str>,
    schema: Option<&'static str>,
    pub expected_error: &'static str,
}

pub const BROKEN: [BrokenPlugin; 8] = [
    BrokenPlugin {
        kind: "syntax error",
        handler: Some(
            "local Handler = { PRIORITY = 1, VERSION = \"9.0.0\"\n\
             function Handler:access() end\n\
             return Handler",
        ),
        schema: Some(SCHEMA),
        expected_error: "expected",
    },
    BrokenPlugin {
        kind: "no schema",
        handler: Some("return { PRIORITY = 1, VERSION = \"9.0.1\" }"),
        schema: None,
        expected_error: "no configuration schema found for plugin",
    },
    BrokenPlugin {
        kind: "no handler",
        handler: None,
        schema: Some(SCHEMA),
        expected_error: "not installed",
    },
    BrokenPlugin {
        kind: "missing dependency",
        handler: Some(
            "local foo = require \"resty.nowhere.foo\"\n\
             return { PRIORITY = 1, VERSION = \"9.0.2\" }",
        ),
        schema: Some(SCHEMA),
        expected_error: "module 'resty.nowhere.foo' not found",
    },
    BrokenPlugin {
        kind: "bad PRIORITY",
        handler: Some("return { PRIORITY = \"high\", VERSION = \"9.0.3\" }"),
        schema: Some(SCHEMA),
        expected_error: "PRIORITY field is not a valid integer number",
    },
    BrokenPlugin {
        kind: "bad VERSION",
        handler: Some("return { PRIORITY = 1, VERSION = \"9.0.4.1\" }"),
        schema: Some(SCHEMA),
        expected_error: "VERSION field does not follow",
    },
    BrokenPlugin {
        kind: "bad schema",
        handler: Some("return { PRIORITY = 1, VERSION = \"9.0.5\" }"),
        schema: Some(
            "return { name = \"NAME\", fields = { { config = { type = \"nonsense\" } } } }",
        ),
        expected_error: "schema",
    },
    BrokenPlugin {
        kind: "returns nothing",
        handler: Some("local Handler = { VERSION = \"9.0.6\" }"),
        schema: Some(SCHEMA),
        expected_error: "",
    },
];

impl BrokenPlugin {
    pub fn write(&self, root: &Path, name: &str) -> PathBuf {
        write(
            root,
            &format!("{name}-{}", self.kind.replace(' ', "-")),
            name,
            self.handler,
            self.schema,
        )
    }
}
