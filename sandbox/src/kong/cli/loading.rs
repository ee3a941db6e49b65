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
    // A stand-in that is not the machine's Kong must not read the files of a real one.
    let default = || {
        DEFAULT_FILES
            .iter()
            .map(PathBuf::from)
            .find(|path| is_installed() && path.exists())
    };
    args.conf.clone().or_else(default)
}

fn from_text(text: Option<&str>, prefix: Option<&Path>) -> Result<EffectiveConf, String> {
    EffectiveConf::load(&ConfSources {
        text,
        environment: true,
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

/// The configuration of a command that only looks at a prefix: what `.kong_env` says wins over any
/// file.
pub fn prefix_conf(args: &Args) -> Result<EffectiveConf, String> {
    let from_args = conf(args)?;
    let prefix = from_args.prefix();
    match std::fs::read_to_string(prefix::kong_env(&prefix)) {
        Ok(text) => from_text(Some(&text), Some(&prefix)),
        Err(_) => Ok(from_args),
    }
}

/// The prefix of a command that takes only `-p`.
pub fn prefix(args: &Args) -> Result<PathBuf, String> {
    match &args.prefix {
        Some(prefix) => Ok(prefix.clone()),
        None => Ok(conf(args)?.prefix()),
    }
}
