//! Imitates the command line of Kong before 0.9, as far as agents use it. Each command returns the
//! text that follows `[OK]` or `[ERR]`.
//!
//! These versions read a YAML file, which also contains the text of nginx.conf.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use rustix::process::Signal;

use super::lifecycle;
use crate::kong::conf::{EffectiveConf, yaml};
use crate::kong::nginx::signaller;
use crate::kong::{prefix, version};

const DEFAULT_FILE: &str = "/etc/kong/kong.yml";

/// Runs a command line without the program's name.
pub fn main(words: &[String]) -> ExitCode {
    let help = format!(
        "Usage: kong <command>\n\n  \
         where <command> is one of:\n    \
         start, restart, reload, stop, quit, version\n\n\
         kong@{}",
        version::simulated()
    );
    let Some(verb) = words.first() else {
        println!("Missing <command>\n\n{help}");
        return ExitCode::FAILURE;
    };
    let outcome = match verb.as_str() {
        "version" | "--version" => {
            println!("Kong version: {}", version::simulated());
            return ExitCode::SUCCESS;
        }
        "start" => start(words),
        "restart" => stop(words, Signal::TERM).and_then(|_| start(words)),
        "reload" => reload(words),
        "stop" => stop(words, Signal::TERM),
        "quit" => stop(words, Signal::QUIT),
        unknown => {
            println!("Invalid <command>: {unknown}\n\n{help}");
            return ExitCode::FAILURE;
        }
    };
    match outcome {
        Ok(message) => {
            println!("[OK] {message}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("[ERR] {}", error.trim_end());
            ExitCode::FAILURE
        }
    }
}

/// The file that `-c` names, or the default one.
fn config_path(words: &[String]) -> PathBuf {
    let flag_index = words
        .iter()
        .position(|word| matches!(word.as_str(), "-c" | "--config"));
    let path = flag_index
        .and_then(|flag_index| words.get(flag_index + 1))
        .map_or(DEFAULT_FILE, String::as_str);
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

/// Returns the settings in the file, and its text for nginx.conf.
fn read_config(path: &Path) -> Result<(EffectiveConf, String), String> {
    let text = std::fs::read_to_string(path)
        .map_err(|_| format!("No configuration file at: {}", path.display()))?;
    let conf = EffectiveConf::from_yaml(&text).map_err(|errors| errors.join("\n"))?;
    Ok((conf, yaml::nginx_conf(&text)))
}

fn start(words: &[String]) -> Result<&'static str, String> {
    let path = config_path(words);
    let (conf, nginx_conf) = read_config(&path)?;
    let prefix_dir = conf.prefix();
    if prefix::running_master(&prefix_dir).is_some() {
        return Err("Kong is currently running".to_owned());
    }
    prefix::create(&conf)
        .and_then(|_| std::fs::write(prefix_dir.join("nginx.conf"), nginx_conf))
        .map_err(|e| e.to_string())?;
    lifecycle::launch(&conf, &prefix_dir, Some(&path))
        .map_err(|error| format!("{error}\n[ERR] Could not start Kong"))?;
    Ok("Started")
}

/// Makes the master read the configuration file again. Since Kong 0.6, nginx.conf stays as it was
/// written at the start.
fn reload(words: &[String]) -> Result<&'static str, String> {
    let (conf, nginx_conf) = read_config(&config_path(words))?;
    if prefix::running_master(&conf.prefix()).is_none() {
        return Err("Kong is not running".to_owned());
    }
    if !version::is_at_least(0, 6, 0) {
        std::fs::write(conf.prefix().join("nginx.conf"), nginx_conf).map_err(|e| e.to_string())?;
    }
    if signaller::reload(&conf) {
        Ok("Reloaded")
    } else {
        Err("could not send signal".to_owned())
    }
}

/// Signals the master and waits for it. Succeeds also if none runs, or if it does not exit in time.
fn stop(words: &[String], signal: Signal) -> Result<&'static str, String> {
    let (conf, _) = read_config(&config_path(words))?;
    signaller::send(&conf.prefix(), signal);
    lifecycle::wait_for_exit(&conf.prefix(), lifecycle::RESTART_WAIT);
    Ok("Stopped")
}
