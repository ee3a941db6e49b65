//! Differences between the kong.conf formats of Kong versions.

/// How a line of kong.conf is read, and which keys list plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style {
    pub lists: Lists,
    pub comments: Comments,
    /// `lua_package_path` when the file has none.
    pub lua_path: &'static str,
}

impl Default for Style {
    /// The style of Kong 3.2 and later, and of `.kong_env`, which has nothing ambiguous in it.
    fn default() -> Self {
        Self {
            lists: Lists::Plugins,
            comments: Comments::Unescaped,
            lua_path: "./?.lua;./?/init.lua;",
        }
    }
}

/// Which keys list plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lists {
    /// `plugins` lists all plugins (since Kong 1.0).
    Plugins,
    /// `plugins`, and also the deprecated `custom_plugins` (0.14, 0.15).
    PluginsAndCustom,
    /// `custom_plugins`, added to those that come with Kong (0.9 to 0.13).
    Custom,
}

impl Lists {
    /// The key that a new name goes to.
    pub fn key_for_new_names(self) -> &'static str {
        match self {
            Self::Plugins | Self::PluginsAndCustom => PLUGINS,
            Self::Custom => CUSTOM,
        }
    }

    /// Every key from which Kong reads names of plugins.
    pub(super) fn all_keys(self) -> &'static [&'static str] {
        match self {
            Self::Plugins => &[PLUGINS],
            Self::PluginsAndCustom => &[PLUGINS, CUSTOM],
            Self::Custom => &[CUSTOM],
        }
    }
}

pub(super) const PLUGINS: &str = "plugins";
pub(super) const CUSTOM: &str = "custom_plugins";

/// Where Kong sees the beginning of a comment after a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comments {
    /// At the first `#` without a backslash right before it (since Kong 3.2).
    Unescaped,
    /// As [`Self::Unescaped`], but Kong also drops the character before the `#`: `ab#c` gives `a`.
    /// A `#` at the start of the value begins no comment (0.10.4 to 3.1).
    WithCharacterBefore,
    /// At the first `#` (0.9.1 to 0.10.3).
    First,
    /// As [`Self::First`], but never in a value with a comma (0.9.0).
    FirstButNotInLists,
}
