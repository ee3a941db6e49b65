//! The stand-in's `kong reload`: rewrites the prefix and signals the master, as the simulated
//! version of Kong does. It does not check whether the master succeeds.

use super::args::Args;
use super::{Outcome, PrintedLines, loading, verbose};
use crate::kong::db::{DatastoreHandle, UNREACHABLE};
use crate::kong::nginx::signaller;
use crate::kong::{prefix, version};

/// Runs the command.
pub fn run(args: &Args, output: &mut PrintedLines) -> Outcome {
    // This first load locates the prefix. It is quiet, so that `--v` prints only the second.
    let quiet_args = Args {
        verbose: false,
        debug: false,
        ..args.clone()
    };
    let file_conf = loading::conf(&quiet_args)?;
    let prefix = file_conf.prefix();
    if prefix::running_master(&prefix).is_none() {
        return Err(format!("nginx not running in prefix: {}", prefix.display()).into());
    }

    // A reload starts from the settings of the running Kong, which are in `.kong_env`.
    let mut text = std::fs::read_to_string(prefix::kong_env(&prefix))
        .map_err(|_| format!("nginx not running in prefix: {}", prefix.display()))?;
    if args.conf.is_some() && version::is_at_least(2, 3, 0) {
        // Older versions ignore the file here. Later lines win, so the file overrides the running
        // settings, and a key that was deleted from it keeps its old value.
        text.push('\n');
        text.push_str(&loading::text(args)?.unwrap_or_default());
    }
    let prefix_args = Args {
        prefix: Some(prefix.clone()),
        ..Args::default()
    };
    let mut conf = loading::conf_from_text(&text, &prefix_args)?;
    // Only this key loses its old value when it is deleted from the file.
    if file_conf.get("declarative_config").is_none() {
        conf.remove("declarative_config");
    }
    verbose::print_configuration(args, &conf);

    verbose::verbose(args, || {
        format!("preparing nginx prefix directory at {}", prefix.display())
    });
    prefix::prepare(&conf, args.template.as_deref())?;
    if version::is_at_least(3, 0, 0) && DatastoreHandle::new(&conf).is_database_down() {
        return Err(UNREACHABLE.into());
    }

    verbose::debug(args, || {
        format!(
            "sending signal to pid at: {}",
            prefix::pid_file(&prefix).display()
        )
    });
    verbose::debug(args, || {
        let nginx = "/usr/local/openresty/nginx/sbin/nginx";
        format!(
            "reloading nginx: {nginx} -p {} -c nginx.conf -s reload",
            prefix.display()
        )
    });
    if !signaller::reload(&conf) {
        return Err(format!("nginx not running in prefix: {}", conf.text("prefix")).into());
    }
    output.print("Kong reloaded");
    Ok(())
}
