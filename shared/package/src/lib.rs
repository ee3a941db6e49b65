//! Packs a plugin from a directory, rock or archive, and converts packages to artifacts and back.
//!
//! ```text
//! directory, rock, zip or tar
//!   ─▶ tree      in memory, with checked names and bounded size
//!   ─▶ layout    which files are the plugin's (`naming` finds its name and version)
//!   ─▶ Package
//!  ◀─▶ artifact  the canonical tar, which the cluster stores
//! ```
//!
//! A Lua root is a directory on Lua's search path: the plugin is installed as `kong/plugins/NAME`
//! below it. Extra modules are the other Lua files that are installed with the plugin.
//!
//! All input counts as hostile until it is a [`Package`]: readers stream, stop at the first error
//! and never hold more than [`limits`] allows. This crate runs no Lua. The caller's [`Evaluator`]
//! runs rockspecs, and Kong and the linter judge the code. Only [`go`] writes to disk and starts a
//! process.
//!
//! May use: `kctl-protocol`.

mod archive;
mod artifact;
mod assembly;
mod check;
mod clashes;
mod common_folders;
mod declaration;
mod dependencies;
pub mod diff;
mod directory;
mod error;
mod extras;
mod format;
pub mod go;
mod hash;
mod import;
mod known_kong;
mod layout;
pub mod limits;
mod links;
pub mod lua;
mod migrations;
mod naming;
pub mod native;
mod options;
mod package;
mod path;
mod published;
pub mod rock;
mod rockspec;
mod rockspec_lookup;
mod skipped;
mod source;
mod tar;
mod tree;
pub mod upload;
mod ustar;
pub mod vault;
mod version;
mod zip;

pub use archive::check_archive;
pub use clashes::{Clash, OtherRelease, find_clashes};
pub use dependencies::add_dependencies;
pub use error::{packing_error, parse_plugin_name};
pub use extras::{ensure_no_shadows, find_shadowed_kong, module_name};
pub use hash::{hash_release, hash_tree};
pub use import::{ImportedPackage, import};
pub use known_kong::KnownKong;
pub use options::LoadOptions;
pub use package::{Package, PackagedFile};
pub use path::DECLARATION_FILE;
pub use published::{RockContents, is_built_rock, rockspec_of};
pub use rockspec::{
    Evaluator, Key, NoEvaluator, RockSource, RockspecGlobals, RockspecInfo, RockspecValue,
    strip_kong_prefix,
};
pub use rockspec_lookup::{is_rockspec, sources_of};
pub use source::{FoundPlugins, LoadedPackage, load, read, read_published};
pub use version::{MAX_VERSION, check_version, is_version, without_revision};
