//! Parses the flags of all `kong` commands. Each command reads only the flags that it knows.

use std::path::PathBuf;

/// A parsed command line.
#[derive(Clone, Debug, Default)]
pub struct Args {
    /// `-c`, `--conf`.
    pub conf: Option<PathBuf>,
    /// `-p`, `--prefix`, made absolute.
    pub prefix: Option<PathBuf>,
    /// `--nginx-conf`.
    pub template: Option<PathBuf>,
    /// `-t`, `--timeout`, in seconds.
    pub timeout: Option<f64>,
    /// `-w`, `--wait`, in seconds.
    pub wait: Option<f64>,
    /// `-a`, `--all`.
    pub all: bool,
    /// `--v` or `--vv`.
    pub verbose: bool,
    /// `--vv`.
    pub debug: bool,
    /// The positional arguments.
    pub words: Vec<String>,
}

/// Reads the words after the command. Values may follow a flag or be joined to it by `=`.
pub fn parse(words: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut args = Args::default();
    let mut words = words.peekable();
    while let Some(word) = words.next() {
        if !word.starts_with('-') || word == "-" {
            args.words.push(word);
            continue;
        }
        let (flag, inline_value) = match word.split_once('=') {
            Some((flag, value)) => (flag.to_owned(), Some(value.to_owned())),
            None => (word.clone(), None),
        };
        let mut value = || {
            inline_value
                .clone()
                .or_else(|| words.next())
                .ok_or(format!("expected a value for {flag}"))
        };
        match flag.trim_start_matches('-') {
            "c" | "conf" => args.conf = Some(PathBuf::from(value()?)),
            "p" | "prefix" => {
                let path = PathBuf::from(value()?);
                args.prefix = Some(std::path::absolute(&path).unwrap_or(path));
            }
            "t" | "timeout" => {
                args.timeout = Some(value()?.parse().map_err(|_| "timeout is not a number")?)
            }
            "w" | "wait" => args.wait = Some(value()?.parse().map_err(|_| "wait is not a number")?),
            "nginx-conf" => args.template = Some(PathBuf::from(value()?)),
            // These flags have no effect in the stand-in, but their values must be consumed.
            "nginx-conf-flags" | "db-timeout" | "lock-timeout" => {
                value()?;
            }
            "a" | "all" => args.all = true,
            "v" => args.verbose = true,
            "vv" => {
                args.verbose = true;
                args.debug = true;
            }
            "run-migrations" | "y" | "yes" | "q" | "quiet" | "f" | "force" => {}
            other => return Err(format!("{other}: unknown option")),
        }
    }
    Ok(args)
}
