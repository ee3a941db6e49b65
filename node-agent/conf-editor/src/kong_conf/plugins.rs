//! Reads and edits the plugins that a kong.conf lists. Depending on its version, Kong takes them
//! from `plugins`, from the older `custom_plugins`, or from both.

use std::collections::BTreeSet;

use kctl_protocol::spec::Failure;

use super::directive::{edit_list, names_in};
use super::style::Lists;
use super::{ConfChange, KongConf};

impl KongConf {
    /// Names of the plugins as Kong reads them, in order. `bundled` is among them if the file lists
    /// it, or if Kong always adds the plugins that come with it. Empty when the list is empty or
    /// switched `off`.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE` when the text does not say what the list is (a vault reference, a number).
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        let mut names: Vec<String> = match self.style.lists {
            // A Kong that knows only `custom_plugins` always loads its bundled plugins.
            Lists::Custom => vec!["bundled".into()],
            Lists::Plugins | Lists::PluginsAndCustom => Vec::new(),
        };
        for key in self.style.lists.all_keys() {
            names.extend(names_in(self, key)?);
        }
        Ok(names)
    }
}

/// The names that must be listed after the edit.
pub(super) fn expected_names(
    conf: &KongConf,
    change: &ConfChange,
) -> Result<BTreeSet<String>, Failure> {
    if change.add.is_empty() && change.remove.is_empty() {
        // An edit of other settings must work even if the list cannot be read.
        return Ok(conf.plugins().unwrap_or_default().into_iter().collect());
    }
    let mut names: BTreeSet<String> = conf.plugins()?.into_iter().collect();
    names.retain(|name| !change.remove.contains(name));
    names.extend(change.add.iter().cloned());
    Ok(names)
}

/// Removes names from every key that lists plugins, and adds names to the one that is not
/// deprecated.
pub(super) fn edit(conf: &KongConf, change: &ConfChange) -> Result<KongConf, Failure> {
    let listed: BTreeSet<String> = conf.plugins().unwrap_or_default().into_iter().collect();
    let add: BTreeSet<&str> = change
        .add
        .iter()
        .map(String::as_str)
        .filter(|name| !listed.contains(*name))
        .collect();

    ensure_no_changed_name_is_misread(conf, change)?;

    let mut edited = conf.clone();
    for key in conf.style.lists.all_keys() {
        let takes_new_names = *key == conf.style.lists.key_for_new_names();
        let add = if takes_new_names {
            &add
        } else {
            &BTreeSet::new()
        };
        edited = edited.reparse(edit_list(&edited, key, add, &change.remove)?)?;
    }
    Ok(edited)
}

/// Refuses a change about a name that Kong misreads, such as one in quotation marks.
///
/// [`edit_list`] only refuses to rewrite a misread line. That is not enough: asked to remove `a`
/// from the list `"a"`, it would find no such name and succeed without an edit.
fn ensure_no_changed_name_is_misread(conf: &KongConf, change: &ConfChange) -> Result<(), Failure> {
    let is_in_change = |name: &String| change.add.contains(name) || change.remove.contains(name);
    for key in conf.style.lists.all_keys() {
        if let Some(list) = conf.find_misreading(key)
            && list.names.iter().any(is_in_change)
        {
            return Err(list.error());
        }
    }
    Ok(())
}
