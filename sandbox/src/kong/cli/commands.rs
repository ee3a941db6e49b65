//! The small `kong` commands: `check`, `drain`, `health`, `prepare` and `version`.
//!
//! They belong to the stand-in, our imitation of Kong, and print the real Kong's texts. The prefix
//! is the directory of Kong's runtime files.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use super::args::Args;
use super::{CommandError, Outcome, PrintedLines, loading, verbose};
use crate::kong::conf::{ConfSources, DEFAULT_FILES, EffectiveConf};
use crate::kong::{log, prefix, version};

const DRAIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `kong version`.
pub fn version(args: &Args, output: &mut PrintedLines) -> Outcome {
    if args.all {
        output.print(format!(
            "Kong: {}\nngx_lua: 10026\nnginx: 1025003\nLua: LuaJIT 2.1-20231117",
            version::simulated()
        ));
    } else if version::is_enterprise() {
        output.print(format!("Kong Enterprise {}", version::simulated()));
    } else {
        output.print(version::simulated().to_string());
    }
    Ok(())
}

/// `kong check`: validates a file, `/etc/kong/kong.conf` by default, but does not check plugins.
pub fn check(args: &Args, output: &mut PrintedLines) -> Outcome {
    let path = args
        .words
        .first()
        .map_or_else(|| PathBuf::from(DEFAULT_FILES[0]), PathBuf::from);
    let text = EffectiveConf::read_file(&path).map_err(|error| as_log_lines(vec![error]))?;
    verbose::print_source(args, &path);
    let conf = EffectiveConf::load(&ConfSources {
        text: Some(&text),
        reads_environment: true,
        prefix: None,
    })
    .map_err(as_log_lines)?;
    verbose::print_configuration(args, &conf);
    output.print(format!("configuration at {} is valid", path.display()));
    Ok(())
}

fn as_log_lines(errors: Vec<String>) -> CommandError {
    let lines = errors
        .iter()
        .map(|error| format!("{} [error] {error}\n", log::timestamp()));
    CommandError::Plain(lines.collect())
}

/// `kong prepare`: regenerates the prefix and sends no signal.
pub fn prepare(args: &Args, output: &mut PrintedLines) -> Outcome {
    let conf = loading::conf(args)?;
    create_prefix(&conf, output)?;
    prefix::prepare(&conf, args.template.as_deref()).map_err(|error| {
        format!(
            "could not prepare Kong prefix at {}: {error}",
            conf.text("prefix")
        )
    })?;
    Ok(())
}

/// Creates the missing files of a prefix. If the prefix itself was missing, the output says so.
pub fn create_prefix(conf: &EffectiveConf, output: &mut PrintedLines) -> Outcome {
    let prefix = conf.prefix();
    let is_new = prefix::create(conf).map_err(|error| {
        format!(
            "could not prepare Kong prefix at {}: {error}",
            prefix.display()
        )
    })?;
    if is_new {
        output.print_last(format!(
            "prefix directory {} not found, trying to create it",
            prefix.display()
        ));
    }
    Ok(())
}

/// `kong health`: only checks whether the pid file's process is alive.
pub fn health(args: &Args, output: &mut PrintedLines) -> Outcome {
    let prefix = loading::prefix(args)?;
    let location = prefix.display();
    if !prefix.exists() {
        return Err(format!("no such prefix: {location}").into());
    }
    if !prefix::kong_env(&prefix).exists() {
        return Err(format!("Kong is not running at {location}").into());
    }
    if prefix::running_master(&prefix).is_some() {
        output.print(format!(
            "nginx.......running\n\nKong is healthy at {location}"
        ));
        return Ok(());
    }
    output.print("nginx.......not running");
    Err(format!("Kong is not running at {location}").into())
}

/// `kong drain`: sends a request to the first status listener without TLS. Exits with 0 even if
/// that fails.
pub fn drain(args: &Args, output: &mut PrintedLines) -> Outcome {
    let conf = loading::prefix_conf(args)?;
    let Some(address) = conf
        .listeners("status_listen")
        .iter()
        .find(|listener| !listener.ssl)
        .and_then(|listener| listener.address.tcp())
    else {
        output.print("No status listeners found in configuration.");
        return Ok(());
    };
    match request_drain(address) {
        Ok(true) => output.print("Kong's status successfully changed to 'draining'"),
        Ok(false) => output.print("Failed to send request to Kong"),
        Err(error) => output.print(format!("Failed to send request to Kong: {error}")),
    }
    Ok(())
}

/// Asks the Status API at `address` to drain. Returns whether it agreed.
fn request_drain(address: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&address, DRAIN_REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(DRAIN_REQUEST_TIMEOUT))?;
    let body = "{\"status\":\"draining\"}";
    write!(
        stream,
        "POST /status HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.starts_with("HTTP/1.1 204"))
}
