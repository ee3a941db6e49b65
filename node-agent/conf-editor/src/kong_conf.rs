//! Lossless editor for the kong.conf of every Kong version. It reads the file as that Kong does. It changes only two
//! values, its own lines with the nginx settings that plugins need, and its own plugin [`servers`].
//!
//! Pure: bytes in, bytes out. It reads the result of every edit again, and returns an error if anything else changed.
//!
//! The two values are the names in `plugins`, and `lua_package_path`, where the link directory comes before the user's own
//! path.

mod directive;
mod grammar;
mod ignored;
mod kind;
mod list;
mod lua_path;
mod names;
mod nginx;
mod repeated;
pub mod servers;
mod style;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::nginx::NginxSetting;
use kctl_shared::spec::Failure;

pub use ignored::IgnoredSetting;
pub use kind::NoKongConf;
pub use list::MisreadList;
pub use lua_path::ManagedLuaPath;
pub use names::{names_meant, names_without_custom_plugins};
pub use repeated::{DuplicateKey, Setting};
pub use style::{Comments, Lists, Style};

/// Largest kong.conf that is read, in bytes. Kong's own, with all its comments, has less than a tenth.
pub const MAX_BYTES: usize = 1 << 20;

/// Kong's `lua_package_path` when there is none in `.kong_env`.
pub const DEFAULT_LUA_PATH: &str = "./?.lua;./?/init.lua;";

/// Marks a line that kctl added. Without the mark, such a line could be a user's who sets Kong's default on purpose,
/// and removing the last name could not restore the original file.
pub(super) const MARK: &str = "# added by kctl";

/// A change of the file. Names in neither set stay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    pub add: BTreeSet<String>,
    pub remove: BTreeSet<String>,
    /// Our link directory, first in `lua_package_path`; `None`: no entry of ours.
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
    pub fn only(&self, keep: impl Fn(&str) -> bool) -> Vec<u8> {
        let kept = self.parsed.entries.iter().filter(|entry| keep(&entry.key));
        kept.flat_map(|entry| self.text[entry.line.span.clone()].iter().copied())
            .collect()
    }

    /// Whether this Kong takes plugins from the list `key`.
    pub fn reads(&self, key: &str) -> bool {
        self.style.lists.keys().contains(&key)
    }

    /// All keys at the top level.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        let entries = self.parsed.entries.iter();
        entries
            .map(|e| {
                (
                    e.key.clone(),
                    String::from_utf8_lossy(&e.value).into_owned(),
                )
            })
            .collect()
    }

    /// Our link directory at the head of `lua_package_path`, if any of ours is in it.
    pub fn link_dir(&self, ours: &ManagedLuaPath) -> Option<PathBuf> {
        ours.link_dir_in(&self.get("lua_package_path").unwrap_or_default())
    }

    /// `lua_package_path` without our entries; Kong's default when the file has none.
    pub fn users_lua_path(&self, ours: &ManagedLuaPath) -> String {
        ours.without(
            &self
                .get("lua_package_path")
                .unwrap_or_else(|| self.style.lua_path.into()),
        )
    }

    /// The line in effect for `key`, joined into one line and with another value. Its comment stays.
    pub fn line_with(&self, key: &str, value: &str) -> String {
        let Some(entry) = self.entry(key) else {
            return format!("{key} = {value}");
        };
        let joined = entry.line.joined(&self.text);
        let before = &joined[..entry.raw.start];
        let behind = &joined[entry.raw.end..];
        let blank: &[u8] = if before.ends_with(b"=") { b" " } else { b"" };
        let line = [before, blank, &grammar::escape(value.as_bytes()), behind].concat();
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
        let at = self.parsed.insert_before.unwrap_or(self.text.len());
        let before: &[u8] = if at == 0 || self.text[at - 1] == b'\n' {
            b""
        } else {
            b"\n"
        };
        let line = [
            before,
            key.as_bytes(),
            b" = ",
            &grammar::escape(value.as_bytes()),
            b"\n",
        ]
        .concat();
        let added = self.again(self.spliced(vec![(at..at, line)]))?;
        if added.get(key).as_deref() == Some(value) {
            Ok(added)
        } else {
            Err(unmanaged(key))
        }
    }

    /// The file with `change` applied. Every byte outside the two values and kctl's own lines stays the same.
    ///
    /// # Errors
    /// `NGINX_CONFLICT`, `UNMANAGED_VALUE`, `PLUGINS_OFF`, `PLUGINS_EMPTY`, `PLUGINS_QUOTED`, `PLUGINS_MALFORMED`,
    /// `PLUGINS_WOULD_BE_EMPTY`, `LUA_DIR_UNUSABLE`, `CONF_EDIT_UNSAFE`. In each case, the owner must edit the file.
    pub fn edit(&self, change: &ConfChange, ours: &ManagedLuaPath) -> Result<Vec<u8>, Failure> {
        let expected = directive::expected(self, change)?;
        let listed = directive::edit(self, change)?;
        let mut edited =
            listed.again(lua_path::edit(&listed, change.link_dir.as_deref(), ours)?)?;
        let mut touched = BTreeSet::new();
        if let Some(wanted) = &change.nginx {
            touched = self.own_nginx_keys();
            touched.extend(wanted.iter().map(|s| s.key.clone()));
            edited = nginx::edit(&edited, wanted)?;
        }
        if let Some(wanted) = &change.servers {
            let former = edited.to_map();
            edited = servers::edit(edited, wanted, change)?;
            touched.extend(
                former
                    .into_keys()
                    .chain(edited.to_map().into_keys())
                    .filter(|key| key.starts_with("pluginserver_")),
            );
        }

        let others = |conf: &Self| {
            let mut map = conf.to_map();
            map.retain(|key, _| {
                key != "lua_package_path"
                    && !touched.contains(key)
                    && !self.style.lists.keys().contains(&key.as_str())
            });
            (map, conf.parsed.sections.clone())
        };
        let got: BTreeSet<String> = edited.plugins().unwrap_or_default().into_iter().collect();
        let path_kept = edited.users_lua_path(ours) == self.users_lua_path(ours);
        let given = change.nginx.as_ref().is_none_or(|wanted| {
            wanted.is_subset(&edited.nginx()) && edited.users_nginx() == self.users_nginx()
        });
        if others(self) != others(&edited)
            || !given
            || got != expected
            || !path_kept
            || edited.link_dir(ours) != change.link_dir
        {
            return Err(Failure::new(
                Code::CONF_EDIT_UNSAFE,
                format!(
                    "the `{}` or `lua_package_path` line is written in a way that cannot be changed safely; write it on one line, \
                     without a comment after it",
                    self.style.lists.key()
                ),
            ));
        }
        Ok(edited.text)
    }

    /// Reads another text in the same style.
    fn again(&self, text: Vec<u8>) -> Result<Self, Failure> {
        Self::parse_as(&text, self.style)
    }

    fn entry(&self, key: &str) -> Option<&grammar::Entry> {
        self.parsed
            .entries
            .iter()
            .rev()
            .find(|entry| entry.key == key)
    }

    /// Whether the value of `key` is known from the text alone.
    fn is_managed(&self, key: &str) -> bool {
        let section = self.parsed.sections.iter().any(|name| name == key);
        let entry = self.entry(key);
        !section && entry.is_none_or(|e| !e.transformed && !has_reference(&e.value))
    }

    /// The text with the given places replaced, in ascending order.
    fn spliced(&self, mut splices: Vec<(std::ops::Range<usize>, Vec<u8>)>) -> Vec<u8> {
        splices.sort_by_key(|(range, _)| (range.start, range.end));
        let mut text = Vec::with_capacity(self.text.len() + 256);
        let mut at = 0;
        for (range, insert) in splices {
            text.extend_from_slice(&self.text[at..range.start]);
            text.extend_from_slice(&insert);
            at = range.end;
        }
        text.extend_from_slice(&self.text[at..]);
        text
    }

    /// The text with a marked line added at the top level, below the comment that documents `key` if there is one.
    fn with_line(&self, key: &str, value: &[u8]) -> Vec<u8> {
        let place = grammar::after_comment(&self.text, key).or(self.parsed.insert_before);
        self.with_line_at(place, key, value)
    }

    /// As [`Self::with_line`], but at `place`, or at the end of the file without one.
    fn with_line_at(&self, place: Option<usize>, key: &str, value: &[u8]) -> Vec<u8> {
        let crlf = self
            .text
            .iter()
            .position(|b| *b == b'\n')
            .is_some_and(|i| i > 0 && self.text[i - 1] == b'\r');
        let newline: &[u8] = if crlf { b"\r\n" } else { b"\n" };
        let (above, behind) = if self.marks_above() {
            ([MARK.as_bytes(), newline].concat(), Vec::new())
        } else {
            (Vec::new(), format!(" {MARK}").into_bytes())
        };
        let mut line = [&above, key.as_bytes(), b" = ", value, &behind].concat();
        let end = self.text.len();
        let at = place.unwrap_or(end);
        match at {
            at if at == end && end > 0 && !self.text.ends_with(b"\n") => {
                line.insert(0, b'\n');
                self.spliced(vec![(end..end, line)])
            }
            at => {
                line.extend_from_slice(newline);
                self.spliced(vec![(at..at, line)])
            }
        }
    }

    /// The text without the line of `entry`, which [`Self::with_line`] once added.
    fn without_line(&self, entry: &grammar::Entry) -> Vec<u8> {
        let mut span = entry.line.span.clone();
        if self.marks_above() {
            span.start = self.line_above(entry).start;
        }
        if !self.text[span.clone()].ends_with(b"\n") && span.start > 0 {
            span.start -= 1;
        }
        self.spliced(vec![(span, Vec::new())])
    }

    fn is_marked(&self, entry: &grammar::Entry) -> bool {
        if self.marks_above() {
            let above = &self.text[self.line_above(entry)];
            return &above[grammar::trim(above)] == MARK.as_bytes();
        }
        let joined = entry.line.joined(&self.text);
        let comment = &joined[entry.raw.end..];
        &comment[grammar::trim(comment)] == MARK.as_bytes()
    }

    /// Whether the mark stands above the line, because this Kong reads a comment after a list as part of it.
    fn marks_above(&self) -> bool {
        self.style.comments == Comments::FirstButNotInLists
    }

    fn line_above(&self, entry: &grammar::Entry) -> std::ops::Range<usize> {
        let end = entry.line.span.start;
        let start = self.text[..end.saturating_sub(1)]
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |i| i + 1);
        start..end
    }
}

fn has_reference(value: &[u8]) -> bool {
    value.windows(9).any(|w| w == b"{vault://")
}

fn unmanaged(key: &str) -> Failure {
    let message = format!(
        "kctl cannot edit `{key}`, because its value is not plain text (a vault reference, a number, a `#` that this Kong misreads, \
         or a section of that name); change it by hand"
    );
    Failure::new(Code::UNMANAGED_VALUE, message)
}

pub fn too_large() -> Failure {
    Failure::new(
        Code::CONF_TOO_LARGE,
        format!("the file is larger than {MAX_BYTES} bytes, so it is no kong.conf; check the path"),
    )
}

/// Whether `path` can be used in `lua_package_path` and in nginx's configuration.
pub fn is_usable_lua_dir(path: &Path) -> bool {
    path.is_absolute()
        && path.to_str().is_some_and(|s| {
            !s.chars()
                .any(|c| c.is_control() || c.is_whitespace() || ";?'\"\\$,{}".contains(c))
        })
}
