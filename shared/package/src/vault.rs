//! Recognizes custom vaults. They have a schema like plugins, but Kong loads them through its
//! setting `vaults`, which kctl does not manage.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::error::quote_name;
use crate::lua::{LuaToken, stream_tokens};
use crate::tree::{Body, Node, Tree};
use crate::{naming, path};

/// `NAME`, if the path ends in `vaults/NAME/schema.lua`.
pub fn name_in_path(file: &str) -> Option<&str> {
    let (parent, name) = file.strip_suffix("/schema.lua")?.rsplit_once('/')?;
    (path::file_name(parent) == "vaults").then_some(name)
}

/// Rejects a source that has a vault and no plugin's handler.
pub(super) fn ensure_no_vault(tree: &Tree) -> Result<(), Fault> {
    let mut files = tree
        .nodes
        .keys()
        .filter(|file| !path::is_in_ignored_dir(file));
    // Any part of a path counts, because a rockspec may install `my_handler.lua` as the handler.
    let has_handler = files.clone().any(|file| file.contains("handler"));
    if has_handler {
        return Ok(());
    }
    let Some(name) = files.find_map(|file| {
        name_in_path(file)
            .map(str::to_owned)
            .or_else(|| name_in_code(tree, file))
    }) else {
        return Ok(());
    };

    let message = format!(
        "{} is a custom vault, not a plugin; kctl installs no vaults",
        quote_name(&name)
    );
    Err(Fault::new(Code::NO_PLUGIN_FOUND, message).hint(format!(
        "copy it to kong/vaults/{name} on Kong's Lua path, set `vaults = bundled,{name}` \
         (KONG_VAULTS), and restart Kong"
    )))
}

/// Recognizes a vault in a folder of any name, and returns the name in its schema. A vault has an
/// init.lua with a function `get` beside the schema. With a `PRIORITY`, that file is instead a
/// plugin's handler, which a rockspec installs under another name.
fn name_in_code(tree: &Tree, schema_path: &str) -> Option<String> {
    let content = |file: &str| match tree.nodes.get(file) {
        Some(Node::File(Body::Kept(bytes))) => Some(bytes),
        _ => None,
    };
    let folder = schema_path.strip_suffix("schema.lua")?;
    let code = content(&format!("{folder}init.lua"))?;
    let has_name = |name: &str| stream_tokens(code).any(|(token, _)| token == LuaToken::Name(name));
    if !has_name("get") || has_name("PRIORITY") {
        return None;
    }
    naming::schema_name(&[("schema.lua".to_owned(), content(schema_path)?.clone())])
}
