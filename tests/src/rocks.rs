//! Rocks servers for tests: a directory of rocks, and a web server for it on loopback.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kctl_package::rock::source_rock;
use kctl_rocks::{Manifest, RockFile};
use kctl_shared::digest::Digest;

use crate::plugins;

pub type Files = Vec<(String, Vec<u8>)>;

/// The sources of a rock.
#[derive(Clone, Debug)]
pub struct TestRock {
    pub name: String,
    pub version: String,
    pub dependencies: Vec<String>,
    /// The fields of the rockspec's `source`.
    pub source: String,
    /// Paths are relative to the sources, and give the modules their names.
    pub files: Files,
}

impl TestRock {
    /// A rock with one module of its own name, which returns the rock's version.
    pub fn library(name: &str, version: &str, dependencies: &[&str]) -> Self {
        Self {
            name: name.into(),
            version: version.into(),
            dependencies: dependencies.iter().map(ToString::to_string).collect(),
            source: "url = \"git+https://example.invalid/sources.git\"".into(),
            files: vec![(
                format!("{name}.lua"),
                format!("return {version:?}").into_bytes(),
            )],
        }
    }

    /// The rock `kong-plugin-NAME`. The plugin answers with the header `x-NAME`: its version and that of the module `uses`.
    pub fn plugin(name: &str, version: &str, dependencies: &[&str], uses: Option<&str>) -> Self {
        let used = uses.map_or("''".into(), |module| format!("require {module:?}"));
        let handler = format!(
            "local used = {used}\nlocal Handler = {{ PRIORITY = 801, VERSION = '0.0.1' }}\n\
             function Handler:header_filter() kong.response.set_header('x-{name}', '{version} with ' .. used) end\n\
             return Handler\n"
        );
        let files = [
            ("handler", handler),
            ("schema", plugins::SCHEMA.replace("NAME", name)),
        ];
        let files = files
            .map(|(file, text)| (format!("kong/plugins/{name}/{file}.lua"), text.into_bytes()));
        Self {
            files: files.into(),
            ..Self::library(&format!("kong-plugin-{name}"), version, dependencies)
        }
    }

    pub fn stem(&self) -> String {
        format!("{}-{}", self.name, self.version)
    }

    pub fn rockspec(&self) -> (String, Vec<u8>) {
        let module = |(path, _): &(String, _)| {
            format!(
                "[{:?}] = {path:?}, ",
                path.rsplit_once('.').unwrap().0.replace('/', ".")
            )
        };
        let Self {
            name,
            version,
            source,
            ..
        } = self;
        let text = format!(
            "package = {name:?}\nversion = {version:?}\nsource = {{ {source} }}\ndescription = {{ license = 'MIT' }}\n\
             dependencies = {{ {} }}\nbuild = {{ type = 'builtin', modules = {{ {} }} }}\n",
            self.dependencies
                .iter()
                .map(|dependency| format!("{dependency:?}, "))
                .collect::<String>(),
            self.files.iter().map(module).collect::<String>(),
        );
        (format!("{}.rockspec", self.stem()), text.into_bytes())
    }

    /// The files below the directory `sources`.
    pub fn sources(&self) -> Files {
        self.files
            .iter()
            .map(|(path, bytes)| (format!("sources/{path}"), bytes.clone()))
            .collect()
    }

    /// Writes the source rock into a server's directory, and returns its path.
    pub fn publish(&self, server: &Path) -> PathBuf {
        let rock = source_rock(&[vec![self.rockspec()], self.sources()].concat()).unwrap();
        publish(server, &format!("{}.src.rock", self.stem()), &rock)
    }
}

pub fn write_files(directory: &Path, files: &[(String, Vec<u8>)]) {
    for (path, bytes) in files {
        let path = directory.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

/// Writes a file into a server's directory, and lists all rocks in `manifest-5.1.json`.
pub fn publish(server: &Path, file: &str, bytes: &[u8]) -> PathBuf {
    write_files(server, &[(file.into(), bytes.into())]);

    let mut manifest = Manifest::default();
    let names = std::fs::read_dir(server)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    names
        .filter_map(|name| RockFile::parse(name.to_str()?))
        .for_each(|file| manifest.add(&file));
    std::fs::write(
        server.join("manifest-5.1.json"),
        manifest.write("manifest-5.1.json").unwrap(),
    )
    .unwrap();
    server.join(file)
}

/// A request, and the status of its answer.
#[derive(Clone, Debug)]
pub struct Served {
    pub path: String,
    pub authorization: Option<String>,
    pub status: u16,
}

/// Serves a directory until the process ends. A file `NAME.redirect` with a URL redirects the requests for `NAME`. As a proxy,
/// it serves the same directory for every host.
#[derive(Clone, Debug)]
pub struct WebServer {
    pub url: String,
    directory: PathBuf,
    /// The header `Authorization` that every request needs.
    required: Option<String>,
    served: Arc<Mutex<Vec<Served>>>,
    /// The end of a path, and the bytes that answer it.
    failure: Arc<Mutex<Option<(String, String)>>>,
}

impl WebServer {
    pub fn start(directory: &Path, authorization: Option<&str>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            directory: directory.into(),
            required: authorization.map(str::to_owned),
            served: Arc::default(),
            failure: Arc::default(),
        };
        let copy = server.clone();
        std::thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|stream| drop(copy.answer(stream)))
        });
        server
    }

    /// The requests since the last call.
    pub fn served(&self) -> Vec<Served> {
        std::mem::take(&mut self.served.lock().unwrap())
    }

    /// Answers the paths with this ending by these bytes, status line included. `/login` stays a web page.
    pub fn fail(&self, ending: &str, answer: &str) {
        *self.failure.lock().unwrap() = Some((ending.into(), answer.into()));
    }

    pub fn recover(&self) {
        *self.failure.lock().unwrap() = None;
    }

    fn answer(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let lines = BufReader::new(stream.try_clone()?)
            .lines()
            .map_while(Result::ok);
        let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let header = |name: &str| {
            let mut headers = lines.iter().filter_map(|line| line.split_once(": "));
            headers
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|(_, value)| value.to_owned())
        };
        let target = lines
            .first()
            .and_then(|line| line.split(' ').nth(1))
            .unwrap_or("/");
        let path = target
            .trim_start_matches("http://")
            .split_once('/')
            .unwrap_or_default()
            .1
            .to_owned();
        match self
            .failure
            .lock()
            .unwrap()
            .as_ref()
            .filter(|(ending, _)| path.ends_with(ending))
        {
            _ if path == "login" && header("if-none-match").is_some() => {
                return stream.write_all(b"HTTP/1.1 304 -\r\nConnection: close\r\n\r\n");
            }
            _ if path == "login" => {
                return stream.write_all(b"HTTP/1.1 200 -\r\nConnection: close\r\n\r\n<html>");
            }
            Some((_, answer)) => return stream.write_all(answer.as_bytes()),
            None => {}
        }

        let authorization = header("authorization");
        let redirect = std::fs::read_to_string(self.directory.join(format!("{path}.redirect")));
        let (status, head, body) = match (redirect, std::fs::read(self.directory.join(&path))) {
            _ if self.required.is_some() && authorization != self.required => {
                (401, String::new(), Vec::new())
            }
            (Ok(to), _) => (302, format!("Location: {to}\r\n"), Vec::new()),
            (_, Err(_)) => (404, String::new(), Vec::new()),
            (_, Ok(body)) => match format!("\"{}\"", Digest::of(&body).hex()) {
                etag if header("if-none-match").as_ref() == Some(&etag) => {
                    (304, String::new(), Vec::new())
                }
                etag => (200, format!("ETag: {etag}\r\n"), body),
            },
        };

        self.served.lock().unwrap().push(Served {
            path,
            authorization,
            status,
        });
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {length}\r\n{head}\r\n"
        )?;
        stream.write_all(&body)
    }
}
