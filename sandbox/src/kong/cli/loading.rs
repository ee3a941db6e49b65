//! Loads the configuration for a command of the stand-in's `kong`.
//!
//! It comes from `kong.conf`, `KONG_*` variables and arguments. A prefix that was prepared also has
//! `.kong_env`, with the settings that its Kong runs on.

use std::path::{Path, PathBuf};

use super::args::Args;
use super::verbose;
use crate::kong::conf::{ConfSources, DEFAULT_FILES, EffectiveConf, is_installed};
use crate::kong::prefix;

/// The file of `-c`, or the first default file that exists.
fn file(args: &Args) -> Option<PathBuf> {
    // The default files in `/etc` may be a real Kong's. The stand-in reads them only if it is
    // installed as the machine's Kong.
    if args.conf.is_some() || !is_installed() {
        return args.conf.clone();
    }
    let mut default_files = DEFAULT_FILES.iter().map(PathBuf::from);
    default_files.find(|path| path.exists())
}

fn from_text(text: Option<&str>, prefix: Option<&Path>) -> Result<EffectiveConf, String> {
    EffectiveConf::load(&ConfSources {
        text,
        reads_environment: true,
        prefix,
    })
    .map_err(|errors| errors.join("\n"))
}

/// Text of the configuration file, if there is one.
pub fn text(args: &Args) -> Result<Option<String>, String> {
    file(args)
        .map(|path| EffectiveConf::read_file(&path))
        .transpose()
}

/// The configuration from file, environment and arguments.
pub fn conf(args: &Args) -> Result<EffectiveConf, String> {
    let text = text(args)?;
    if let Some(file) = file(args) {
        verbose::print_source(args, &file);
    }
    let conf = from_text(text.as_deref(), args.prefix.as_deref())?;
    verbose::print_configuration(args, &conf);
    Ok(conf)
}

/// Like [`conf`], but with `text` in place of the file.
pub fn conf_from_text(text: &str, args: &Args) -> Result<EffectiveConf, String> {
    from_text(Some(text), args.prefix.as_deref())
}

/// The configuration of a prepared prefix: [`conf`] locates the prefix, and its `.kong_env` then
/// replaces the file. Without a `.kong_env`, this is the same as [`conf`].
pub fn prefix_conf(args: &Args) -> Result<EffectiveConf, String> {
    let from_args = conf(args)?;
    let prefix = from_args.prefix();
    match std::fs::read_to_string(prefix::kong_env(&prefix)) {
        Ok(text) => from_text(Some(&text), Some(&prefix)),
        Err(_) => Ok(from_args),
    }
}

/// The prefix that `-p` names, or else the one in the configuration.
pub fn prefix(args: &Args) -> Result<PathBuf, String> {
    match &args.prefix {
        Some(prefix) => Ok(prefix.clone()),
        None => Ok(conf(args)?.prefix()),
    }
}
