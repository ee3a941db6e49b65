//! A plugin server for the stand-in, with the plugin `go-auth`: it answers 401 unless the header `x-key` has the configured key.
//!
//! It has the command line of a plugin that is built with go-pdk, and like that it takes over its socket from any other server.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde_json::{Value, json};

fn main() -> io::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["-dump"] => {
            let config = json!({"type": "record", "fields": [{"key": {"type": "string"}}]});
            let schema = json!({"name": "go-auth", "fields": [{"config": config}]});
            let plugin = json!({"Name": "go-auth", "Version": "1.0.0", "Priority": 2000, "Schema": schema});
            writeln!(io::stdout(), "{}", json!({"Plugins": [plugin]}))
        }
        ["-kong-prefix", directory] => {
            let socket = Path::new(directory).join("go-auth.socket");
            let _absent = std::fs::remove_file(&socket);
            for stream in UnixListener::bind(socket)?.incoming() {
                // A check of the socket sends nothing.
                std::thread::spawn(move || answer(&stream?));
            }
            Ok(())
        }
        _ => Err(io::Error::other("usage: plugin-server -dump | -kong-prefix DIRECTORY")),
    }
}

fn answer(mut stream: &UnixStream) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let request: Value = serde_json::from_str(&line)?;
    let passes = request["headers"]["x-key"] == request["config"]["key"];
    writeln!(stream, "{}", if passes { "" } else { "401" })
}
