//! The Lua sources of the stand-in, with the file names and line numbers of Kong's own files.
//!
//! Kong's errors contain tracebacks through its own files. A source here may replace such a file:
//! it is compiled under that file's name, and a line `--@N` moves the text after it to line N, so
//! that Lua itself writes Kong's traceback.

/// Where Kong's own Lua tree is installed.
pub const KONG_LUA: &str = "/usr/local/share/lua/5.1";

/// One embedded Lua source: (its name, the file that tracebacks show, its text).
///
/// The file is relative to [`KONG_LUA`], unless it is a Lua chunk name already: `@PATH` for a file
/// elsewhere, or `=LABEL` for a source that imitates no file. In a label, `NN` and `NNN` stand for
/// a line number that depends on the configuration, and is set when the source is compiled.
type Source = (&'static str, &'static str, &'static str);

const SOURCES: &[Source] = &[
    ("ages", "=ages", include_str!("prelude/ages.lua")),
    (
        "base_plugin",
        "kong/plugins/base_plugin.lua",
        include_str!("prelude/base_plugin.lua"),
    ),
    ("boot", "=boot", include_str!("prelude/boot.lua")),
    ("builtin", "=builtin", include_str!("prelude/builtin.lua")),
    ("bundled", "=bundled", include_str!("prelude/bundled.lua")),
    (
        "bundled_schemas",
        "=bundled_schemas",
        include_str!("prelude/bundled_schemas.lua"),
    ),
    (
        "classic",
        "kong/vendor/classic.lua",
        include_str!("prelude/classic.lua"),
    ),
    (
        "cmd_config",
        "kong/cmd/config.lua",
        include_str!("prelude/cmd_config.lua"),
    ),
    (
        "cmd_init",
        "kong/cmd/init.lua",
        include_str!("prelude/cmd_init.lua"),
    ),
    (
        "cmd_worker",
        "=init_worker_by_lua(nginx.conf:NNN)",
        include_str!("prelude/cmd_worker.lua"),
    ),
    (
        "command_line",
        "=(command line -e)",
        include_str!("prelude/command_line.lua"),
    ),
    (
        "dao_plugins",
        "kong/db/dao/plugins.lua",
        include_str!("prelude/dao_plugins.lua"),
    ),
    ("dao", "=dao", include_str!("prelude/dao.lua")),
    ("db", "=db", include_str!("prelude/db.lua")),
    (
        "declarative",
        "kong/db/schema/others/declarative_config.lua",
        include_str!("prelude/declarative.lua"),
    ),
    (
        "declarative_init",
        "kong/db/declarative/init.lua",
        include_str!("prelude/declarative_init.lua"),
    ),
    (
        "entities",
        "=entities",
        include_str!("prelude/entities.lua"),
    ),
    (
        "entity_checks",
        "=entity_checks",
        include_str!("prelude/entity_checks.lua"),
    ),
    (
        "external",
        "kong/runloop/plugin_servers/init.lua",
        include_str!("prelude/external.lua"),
    ),
    (
        "globalpatches",
        "=globalpatches",
        include_str!("prelude/globalpatches.lua"),
    ),
    ("http", "=http", include_str!("prelude/http.lua")),
    (
        "inference",
        "=inference",
        include_str!("prelude/inference.lua"),
    ),
    ("init", "kong/init.lua", include_str!("prelude/init.lua")),
    (
        "init_by_lua",
        "=init_by_lua(nginx-kong.conf:NN)",
        include_str!("prelude/init_by_lua.lua"),
    ),
    (
        "migrations",
        "kong/cmd/utils/migrations.lua",
        include_str!("prelude/migrations.lua"),
    ),
    (
        "module",
        "kong/tools/module.lua",
        include_str!("prelude/module.lua"),
    ),
    ("modules", "=modules", include_str!("prelude/modules.lua")),
    ("ngx", "=ngx", include_str!("prelude/ngx.lua")),
    ("pdk", "=pdk", include_str!("prelude/pdk.lua")),
    (
        "plugin_loader",
        "kong/db/schema/plugin_loader.lua",
        include_str!("prelude/plugin_loader.lua"),
    ),
    (
        "provided",
        "=provided",
        include_str!("prelude/provided.lua"),
    ),
    ("records", "=records", include_str!("prelude/records.lua")),
    (
        "request",
        "@/usr/local/openresty/lualib/resty/core/ctx.lua",
        include_str!("prelude/request.lua"),
    ),
    ("runtime", "=runtime", include_str!("prelude/runtime.lua")),
    ("schema", "=schema", include_str!("prelude/schema.lua")),
    (
        "schema_json",
        "=schema_json",
        include_str!("prelude/schema_json.lua"),
    ),
    ("socket", "=socket", include_str!("prelude/socket.lua")),
    (
        "timerng",
        "resty/timerng/init.lua",
        include_str!("prelude/timerng.lua"),
    ),
    (
        "transformations",
        "=transformations",
        include_str!("prelude/transformations.lua"),
    ),
    (
        "typedef_records",
        "=typedef_records",
        include_str!("prelude/typedef_records.lua"),
    ),
    (
        "typedefs",
        "kong/db/schema/typedefs.lua",
        include_str!("prelude/typedefs.lua"),
    ),
    (
        "validation",
        "=validation",
        include_str!("prelude/validation.lua"),
    ),
    (
        "validators",
        "=validators",
        include_str!("prelude/validators.lua"),
    ),
    ("version", "=version", include_str!("prelude/version.lua")),
];

/// Returns a source's chunk name, which tracebacks show, and its text after [`lay_out`].
pub fn find(name: &str) -> Option<(String, String)> {
    let (_, file, text) = SOURCES.iter().find(|(known, _, _)| *known == name)?;
    let chunk = if file.starts_with(['=', '@']) {
        (*file).to_owned()
    } else {
        format!("@{KONG_LUA}/{file}")
    };
    Some((chunk, lay_out(text)))
}

/// Moves the text after each `--@N` to line N. A mark has no effect if the text is already past
/// that line.
fn lay_out(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 1024);
    let mut line = 1;
    for source in text.lines() {
        if let Some(target) = source
            .strip_prefix("--@")
            .and_then(|mark| mark.parse::<usize>().ok())
        {
            while line < target {
                out.push('\n');
                line += 1;
            }
            continue;
        }
        out.push_str(source);
        out.push('\n');
        line += 1;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_lines_land_where_kong_has_them() {
        for (name, needle, line) in [
            ("module", "xpcall(require", 18),
            ("module", "error(message)", 29),
            ("plugin_loader", "load_module_if_exists(module_name)", 18),
            ("dao_plugins", "ok, handler = load_module_if_exists", 163),
            ("dao_plugins", "handler, err = load_plugin_handler", 276),
            ("dao_plugins", "schema, err = plugin_loader", 281),
            ("dao_plugins", "handler, err = load_plugin(", 328),
            ("dao_plugins", "handler.PRIORITY", 331),
            ("migrations", "New migrations", 20),
            ("init", "check_state", 668),
            ("init", "load_plugin_schemas", 708),
            ("init", "error parsing declarative", 731),
            ("init", "error building initial", 743),
            ("init_by_lua", "Kong.init()", 3),
            ("declarative", "plugin_loader.load_subschema", 283),
            (
                "declarative",
                "load_plugin_subschemas(names, depth - 1)",
                291,
            ),
            ("cmd_config", "load_plugin_schemas", 87),
            ("cmd_init", "xpcall", 31),
            ("command_line", "runs[1]", 5),
            ("cmd_worker", "inline_gen()", 44),
            ("timerng", "the timer module", 381),
        ] {
            let text = find(name).unwrap().1;
            let found: Vec<usize> = text
                .lines()
                .enumerate()
                .filter(|(_, l)| l.contains(needle))
                .map(|(at, _)| at + 1)
                .collect();
            assert!(
                found.contains(&line),
                "{name}: {needle} stands on {found:?}, not {line}"
            );
        }
    }
}
