//! Sets up the two Kongs that rehearse a change: the present gateway, and the changed one.
//!
//! Their plugins and Lua paths come from the output of `kong prepare`, which Kong runs with. If
//! kctl has installed no plugin on a node, kong.conf may lack both: they can be defaults or
//! variables.
//!
//! Each side loads a `document`: its declarative configuration, as JSON.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::kong_conf::{ConfChange, KongConf, ManagedLuaPath};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::scratch::rehearsal::Setup;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::ChangeRehearsal;
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};
use kctl_rehearsal::plan::RehearsalPlan;
use serde_json::Value;

use super::document::fit_to_schemas;
use super::setup::{list_go_plugins, list_plugins_in_use, list_tested_modules};
use crate::conf_edit::{change_for, read_and_edit_conf};
use crate::node::KongNode;

pub(super) struct Sides {
    pub former: Setup,
    pub new: Setup,
}

/// The code that one side loads.
#[derive(Clone)]
struct SideCode<'a> {
    /// The plugins that kctl manages, and the directory with their files.
    managed: &'a WantedPlugins,
    lua_dir: &'a Path,
    /// The setting `plugins`.
    names: BTreeSet<String>,
    lua_path: String,
}

/// The plugins that Kong was last verified to run. `None` if the Lua path from `kong prepare` names
/// another directory of links to releases (`link_dir`), as in the middle of a change.
pub(crate) fn read_proven_plugins(node: &KongNode) -> Option<ProvenPlugins> {
    let prepared = node.read_prepared_cached().ok()?;
    let plugins = node.last_proven_plugins();
    if plugins.link_dir != node.managed_path.link_dir_in(prepared.lua_path()) {
        return None;
    }
    Some(ProvenPlugins {
        plugins,
        users_lua_path: node.users_lua_path(&prepared),
    })
}

/// `previewed` has the plugins after the change; `None` if only configurations change.
pub(super) fn build_sides(
    node: &KongNode,
    plan: &RehearsalPlan,
    change: &ChangeRehearsal,
    proven: &ProvenPlugins,
    previewed: Option<&PreviewedPlugins>,
    prepared: &KongEnv,
) -> Result<Sides, Failure> {
    let former = SideCode {
        managed: &proven.plugins,
        lua_dir: &node.config.lua_dir,
        names: BTreeSet::from_iter(prepared.plugins()?),
        lua_path: prepared.lua_path().to_owned(),
    };
    let new = match previewed {
        Some(previewed) => describe_previewed_code(&node.managed_path, &former, previewed)?,
        None => former.clone(),
    };
    // Drop the values for which the schemas of the new releases have no field.
    let new_document = fit_to_schemas(plan.document_of_new_side().clone(), &change.coming_schemas);
    Ok(Sides {
        former: set_up_side(node, plan, plan.document.clone(), &former, &new)?,
        new: set_up_side(node, plan, new_document, &new, &former)?,
    })
}

/// The code after the change: `former` with the added plugins (`listed`), without the removed ones
/// (`unlisted`), and with the previewed releases in place of kctl's entries in the Lua path.
fn describe_previewed_code<'a>(
    managed_path: &ManagedLuaPath,
    former: &SideCode<'_>,
    previewed: &'a PreviewedPlugins,
) -> Result<SideCode<'a>, Failure> {
    let PreviewedPlugins { plugins, lua_dir } = previewed;
    let mut names = former.names.clone();
    names.extend(plugins.listed.keys().map(ToString::to_string));
    for plugin in &plugins.unlisted {
        names.remove(plugin.as_str());
    }
    let mut lua_path = managed_path.strip_from(&former.lua_path);
    if let Some(link_dir) = &plugins.link_dir {
        lua_path.insert_str(0, &ManagedLuaPath::new(lua_dir).entries(link_dir)?);
    }
    Ok(SideCode {
        managed: plugins,
        lua_dir,
        names,
        lua_path,
    })
}

fn set_up_side(
    node: &KongNode,
    plan: &RehearsalPlan,
    document: Value,
    code: &SideCode<'_>,
    other_side: &SideCode<'_>,
) -> Result<Setup, Failure> {
    // The plan names the plugins of both sides, so leave out those that only the other side has.
    let absent = &other_side.names - &code.names;
    let plugins_in_use = &list_plugins_in_use(plan, &node.dialect()) - &absent;
    let changed_plugins = plan.coverage.keys();
    let tested = changed_plugins.filter(|plugin| !absent.contains(plugin.as_str()));
    // `link_dir` is kctl's entry in the Lua path. For previewed releases it is temporary, and the
    // editor of kong.conf would reject it. So leave it out here: `replace_code_settings` sets the
    // whole Lua path below.
    let edit = ConfChange {
        link_dir: None,
        ..change_for(node, code.managed)
    };
    let (_, conf) = read_and_edit_conf(node, &edit)?;
    Ok(Setup {
        conf: replace_code_settings(&conf, &code.names, &code.lua_path)?,
        document,
        go_plugins: list_go_plugins(node, code.managed, code.lua_dir, &plugins_in_use),
        plugins_in_use: Some(plugins_in_use),
        tested: list_tested_modules(code.managed, tested),
    })
}

/// The text of a kong.conf with these plugins and this Lua path.
fn replace_code_settings(
    conf: &[u8],
    names: &BTreeSet<String>,
    lua_path: &str,
) -> Result<Vec<u8>, Failure> {
    let plugins = if names.is_empty() {
        "off".to_owned()
    } else {
        Vec::from_iter(names.iter().map(String::as_str)).join(",")
    };
    let conf = KongConf::parse(conf)?
        .with_value("plugins", &plugins)?
        .with_value("lua_package_path", lua_path)?;
    Ok(conf.text().to_vec())
}
