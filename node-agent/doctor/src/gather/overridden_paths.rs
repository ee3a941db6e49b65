//! Finds plugins that are missing because a later `lua_package_path` line overrides an earlier one.

use kctl_kong::installation::resolve::resolve;

use crate::facts::{DoctorFact, DoctorFacts};

/// Records for each missing plugin the overridden line that leads to its files. Call it after the
/// search for the plugins' files.
pub fn gather(facts: &mut DoctorFacts) {
    let DoctorFact::Known(conf) = &mut facts.conf else {
        return;
    };
    let mut duplicate_keys = conf.text.iter().flat_map(|text| text.duplicate_keys());
    let Some(lua_paths) = duplicate_keys.find(|duplicate| duplicate.key == "lua_package_path")
    else {
        return;
    };

    for (name, files) in &facts.plugins {
        if !files.handlers.is_empty() {
            continue;
        }
        let module = format!("kong.plugins.{name}.handler");
        // The last line does not lead to the handler, so a line that does is an overridden one.
        let setting = lua_paths
            .settings
            .iter()
            .find(|setting| resolve(&setting.value, &facts.working_dir, &module).is_some());
        if let Some(setting) = setting {
            conf.overridden_path_lines
                .insert(name.clone(), setting.lines.start);
        }
    }
}
