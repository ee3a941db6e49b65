//! Finds plugins that are missing because a later `lua_package_path` line overrides an earlier one.

use kctl_node_agent::gateway::installation::resolve::resolve;

use crate::facts::Facts;

/// Fills in the lines that lead to them. Runs after the search for the plugins' files.
pub fn look(facts: &mut Facts) {
    let Some(Ok(conf)) = &mut facts.conf else {
        return;
    };
    let repeated = conf
        .text
        .as_ref()
        .map(|text| text.repeated())
        .unwrap_or_default();
    let Some(paths) = repeated
        .iter()
        .find(|repeated| repeated.key == "lua_package_path")
    else {
        return;
    };
    let through = |name: &String| {
        let module = format!("kong.plugins.{name}.handler");
        let leads = paths
            .settings
            .iter()
            .find(|path| resolve(&path.value, &facts.directory, &module).is_some())?;
        Some((name.clone(), leads.lines.start))
    };
    let missing = facts
        .plugins
        .iter()
        .filter(|(_, files)| files.handlers.is_empty());
    conf.lost = missing.filter_map(|(name, _)| through(name)).collect();
}
