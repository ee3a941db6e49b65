//! Lossless editor for the kong.conf of every Kong version. It reads the file as that Kong does,
//! and changes only:
//!
//! - The names in `plugins`.
//! - The start of `lua_package_path`. kctl puts its link directory there, which has a link to the
//!   release of each plugin. The user's own path follows.
//! - kctl's own lines: the nginx settings that plugins need, and the [`servers`] of Go plugins.
//!
//! Pure: bytes in, bytes out. It reads the result of every edit again, and returns an error if
//! anything else changed.

mod directive;
mod grammar;
mod ignored;
mod kind;
mod list;
mod lua_path;
mod names;
mod nginx;
mod plugins;
mod repeated;
pub mod servers;
mod splice;
mod style;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::Failure;

pub use ignored::IgnoredSetting;
pub use kind::WrongFileKind;
pub use list::MisreadList;
pub use lua_path::ManagedLuaPath;
pub use names::{intended_names, names_without_custom_plugins};
pub use repeated::{DuplicateKey, Setting};
pub use style::{Comments, Lists, Style};

/// Largest kong.conf that is read, in bytes. Kong's own, with all its comments, has less than a
/// tenth.
pub const MAX_BYTES: usize = 1 << 20;

/// Kong's `lua_package_path` when there is none in `.kong_env`.
pub const DEFAULT_LUA_PATH: &str = "./?.lua;./?/init.lua;";

/// The comment on each line that kctl adds. kctl deletes such a line once only Kong's default is
/// left in it, whereas a `plugins = bundled` that the user wrote must stay.
pub(super) const MARK: &str = "# added by kctl";

/// A change of the file. Names in neither set stay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    pub add: BTreeSet<String>,
    pub remove: BTreeSet<String>,
    /// The link directory to put first in `lua_package_path`. `None` removes kctl's entries.
    pub link_dir: Option<PathBuf>,
    /// All nginx settings in kctl's own lines; `None` leaves these lines unchanged.
    pub nginx: Option<BTreeSet<NginxSetting>>,
    /// All plugin servers of kctl's, by plugin; `None` leaves them unchanged.
    pub servers: Option<BTreeMap<String, servers::ServerSettings>>,
}

/// A kong.conf, or any file of that grammar, as Kong reads it.
#[derive(Clone, Debug)]
pub struct KongConf {
    text: Vec<u8>,
    style: Style,
    parsed: grammar::ParsedConf,
}

impl KongConf {
    /// Reads the file as the newest Kong does.
    ///
    /// # Errors
    /// As [`Self::parse_as`].
    pub fn parse(text: &[u8]) -> Result<Self, Failure> {
        Self::parse_as(text, Style::default())
    }

    /// Reads the file as a Kong with this `style` does.
    ///
    /// # Errors
    /// `CONF_TOO_LARGE`; `CONF_UNPARSABLE` when Kong cannot read the file either.
    pub fn parse_as(text: &[u8], style: Style) -> Result<Self, Failure> {
        if text.len() > MAX_BYTES {
            return Err(too_large());
        }
        Ok(Self {
            text: text.to_vec(),
            style,
            parsed: grammar::parse(text, style.comments)?,
        })
    }

    /// The value in effect: that of the last line with this key at the top level.
    pub fn get(&self, key: &str) -> Option<String> {
        self.entry(key)
            .map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }

    /// Copies the lines whose key passes `keep` into a new file, byte for byte.
    pub fn filter_lines(&self, keep: impl Fn(&str) -> bool) -> Vec<u8> {
        let kept = self.parsed.entries.iter().filter(|entry| keep(&entry.key));
        kept.flat_map(|entry| self.text[entry.line.span.clone()].iter().copied())
            .collect()
    }

    /// Whether this Kong takes plugins from the list `key`.
    pub fn reads_plugins_from(&self, key: &str) -> bool {
        self.style.lists.all_keys().contains(&key)
    }

    /// The value in effect for each key at the top level, that is, before any `[section]`.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        let mut values = BTreeMap::new();
        for entry in &self.parsed.entries {
            let value = String::from_utf8_lossy(&entry.value).into_owned();
            values.insert(entry.key.clone(), value);
        }
        values
    }

    /// kctl's link directory, if `lua_package_path` has one.
    pub fn link_dir(&self, managed_path: &ManagedLuaPath) -> Option<PathBuf> {
        managed_path.link_dir_in(&self.get("lua_package_path").unwrap_or_default())
    }

    /// `lua_package_path` without kctl's entries; Kong's default when the file has none.
    pub fn users_lua_path(&self, managed_path: &ManagedLuaPath) -> String {
        managed_path.strip_from(
            &self
                .get("lua_package_path")
                .unwrap_or_else(|| self.style.lua_path.into()),
        )
    }

    /// The line in effect for `key`, joined into one line and with another value. Its comment
    /// stays.
    pub fn line_with(&self, key: &str, value: &str) -> String {
        let Some(entry) = self.entry(key) else {
            return format!("{key} = {value}");
        };
        let joined = entry.line.joined(&self.text);
        let before_value = &joined[..entry.value_range.start];
        let after_value = &joined[entry.value_range.end..];
        let missing_space: &[u8] = if before_value.ends_with(b"=") {
            b" "
        } else {
            b""
        };
        let line = [
            before_value,
            missing_space,
            &grammar::escape(value.as_bytes()),
            after_value,
        ]
        .concat();
        String::from_utf8_lossy(&line).trim_end().to_owned()
    }

    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// The file with one more line, which overrides all others for `key`.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE` if Kong would not read `value` from that line.
    pub fn with_value(&self, key: &str, value: &str) -> Result<Self, Failure> {
        // The line must be at the top level, and the end of the file may be inside a section.
        let at = self.parsed.insert_before.unwrap_or(self.text.len());
        let missing_line_break: &[u8] = if at == 0 || self.text[at - 1] == b'\n' {
            b""
        } else {
            b"\n"
        };
        let line = [
            missing_line_break,
            key.as_bytes(),
            b" = ",
            &grammar::escape(value.as_bytes()),
            b"\n",
        ]
        .concat();
        let added = self.reparse(self.spliced(vec![(at..at, line)]))?;
        if added.get(key).as_deref() == Some(value) {
            Ok(added)
        } else {
            Err(unmanaged(key))
        }
    }

    /// The file with `change` applied. Every byte outside the list of plugins, the Lua path and
    /// kctl's own lines stays the same.
    ///
    /// # Errors
    /// `NGINX_CONFLICT`, `UNMANAGED_VALUE`, `PLUGINS_OFF`, `PLUGINS_EMPTY`, `PLUGINS_QUOTED`,
    /// `PLUGINS_MALFORMED`, `PLUGINS_WOULD_BE_EMPTY`, `LUA_DIR_UNUSABLE`, `CONF_EDIT_UNSAFE`. In
    /// each case, the user must edit the file.
    pub fn edit(
        &self,
        change: &ConfChange,
        managed_path: &ManagedLuaPath,
    ) -> Result<Vec<u8>, Failure> {
        let expected_plugins = plugins::expected_names(self, change)?;

        let with_plugins = plugins::edit(self, change)?;
        let text = lua_path::edit(&with_plugins, change.link_dir.as_deref(), managed_path)?;
        let mut edited = with_plugins.reparse(text)?;

        if let Some(wanted) = &change.nginx {
            edited = nginx::edit(&edited, wanted)?;
        }
        let mut edited_keys = self.editable_keys(change);
        if let Some(wanted) = &change.servers {
            // Both the servers' old keys and their new ones may differ from the original file.
            edited_keys.extend(edited.server_keys());
            edited = servers::edit(edited, wanted, change)?;
            edited_keys.extend(edited.server_keys());
        }

        // Check that Kong would read exactly the intended change from the result.
        let has_plugins =
            BTreeSet::from_iter(edited.plugins().unwrap_or_default()) == expected_plugins;
        let is_as_intended = has_plugins
            && edited.has_intended_lua_path(self, change, managed_path)
            && edited.has_intended_nginx(self, change);
        if is_as_intended && edited.differs_only_in(&edited_keys, self) {
            Ok(edited.text)
        } else {
            Err(unsafe_edit(self.style.lists.key_for_new_names()))
        }
    }

    /// Whether this edited file has the link directory of `change`, and still the user's own path.
    fn has_intended_lua_path(
        &self,
        original: &Self,
        change: &ConfChange,
        managed_path: &ManagedLuaPath,
    ) -> bool {
        self.link_dir(managed_path) == change.link_dir
            && self.users_lua_path(managed_path) == original.users_lua_path(managed_path)
    }

    /// Whether this edited file has the nginx settings of `change`, and still the user's own.
    fn has_intended_nginx(&self, original: &Self, change: &ConfChange) -> bool {
        let Some(wanted) = &change.nginx else {
            return true;
        };
        wanted.is_subset(&self.nginx()) && self.users_nginx() == original.users_nginx()
    }

    fn differs_only_in(&self, keys: &BTreeSet<String>, original: &Self) -> bool {
        self.parsed.sections == original.parsed.sections
            && self.settings_except(keys) == original.settings_except(keys)
    }

    /// The keys that `change` may edit, apart from those of plugin servers.
    fn editable_keys(&self, change: &ConfChange) -> BTreeSet<String> {
        let mut keys = BTreeSet::from(["lua_package_path".to_owned()]);
        keys.extend(self.style.lists.all_keys().iter().map(ToString::to_string));
        if let Some(wanted) = &change.nginx {
            keys.extend(self.own_nginx_keys());
            keys.extend(wanted.iter().map(|setting| setting.key.clone()));
        }
        keys
    }

    fn settings_except(&self, keys: &BTreeSet<String>) -> BTreeMap<String, String> {
        let mut settings = self.to_map();
        settings.retain(|key, _| !keys.contains(key));
        settings
    }

    fn server_keys(&self) -> impl Iterator<Item = String> {
        self.to_map()
            .into_keys()
            .filter(|key| key.starts_with("pluginserver_"))
    }

    /// Reads another text in the same style.
    fn reparse(&self, text: Vec<u8>) -> Result<Self, Failure> {
        Self::parse_as(&text, self.style)
    }

    /// The line in effect for `key`: the last one.
    fn entry(&self, key: &str) -> Option<&grammar::Entry> {
        self.entries_of(key).next_back()
    }

    /// All lines for `key`, in the order of the file.
    fn entries_of<'a>(
        &'a self,
        key: &str,
    ) -> impl DoubleEndedIterator<Item = &'a grammar::Entry> + use<'a> {
        let indexes = self.parsed.indexes_by_key.get(key).into_iter().flatten();
        indexes.map(|index| &self.parsed.entries[*index])
    }

    /// Whether the value of `key` is known from the text alone.
    fn is_plain_text(&self, key: &str) -> bool {
        // A section `[key]` replaces the setting of the same name.
        if self.parsed.sections.iter().any(|name| name == key) {
            return false;
        }
        let Some(entry) = self.entry(key) else {
            // Kong uses its default.
            return true;
        };
        // Kong converts a value that looks like a number, for example.
        !entry.is_converted_by_kong && !has_vault_reference(&entry.value)
    }
}

fn has_vault_reference(value: &[u8]) -> bool {
    const PREFIX: &[u8] = b"{vault://";
    value.windows(PREFIX.len()).any(|window| window == PREFIX)
}

fn unmanaged(key: &str) -> Failure {
    let message = format!(
        "kctl cannot edit `{key}`, because its value is not plain text (a vault reference, a \
         number, a `#` that this Kong misreads, or a section of that name); change it by hand"
    );
    Failure::new(Code::UNMANAGED_VALUE, message)
}

fn unsafe_edit(plugins_key: &str) -> Failure {
    let message = format!(
        "the `{plugins_key}` or `lua_package_path` line is written in a way that cannot be \
         changed safely; write it on one line, without a comment after it"
    );
    Failure::new(Code::CONF_EDIT_UNSAFE, message)
}

pub fn too_large() -> Failure {
    Failure::new(
        Code::CONF_TOO_LARGE,
        format!("the file is larger than {MAX_BYTES} bytes, so it is no kong.conf; check the path"),
    )
}

/// Whether `path` can be used in `lua_package_path` and in nginx's configuration.
pub fn is_usable_lua_dir(path: &Path) -> bool {
    let is_special = |c: char| c.is_control() || c.is_whitespace() || ";?'\"\\$,{}".contains(c);
    path.is_absolute() && path.to_str().is_some_and(|text| !text.contains(is_special))
}

/// Checks a directory that the user chose with [`is_usable_lua_dir`]. `hint` says how to choose
/// another one.
///
/// # Errors
/// `LUA_DIR_UNUSABLE`.
pub fn ensure_usable_lua_dir(path: &Path, hint: &str) -> Result<(), Fault> {
    if is_usable_lua_dir(path) {
        return Ok(());
    }
    let message = format!(
        "{} cannot be used in Kong's `lua_package_path`",
        path.display()
    );
    Err(Fault::new(Code::LUA_DIR_UNUSABLE, message).hint(hint))
}
