//! LuaRocks servers for tests. A [`TestRock`] is published into a directory, which kctl can use
//! directly or through a [`WebServer`] on loopback. Some tests also use that as Kong's upstream.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kctl_package::rock::write_source_rock;
use kctl_protocol::digest::Digest;
use kctl_rocks::{RockFile, ServerManifest};

use crate::plugins;

/// Paths with their contents.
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

    /// The rock `kong-plugin-NAME`. The plugin answers with the header `x-NAME`: its version and
    /// that of the module `uses`.
    pub fn plugin(name: &str, version: &str, dependencies: &[&str], uses: Option<&str>) -> Self {
        let used = uses.map_or("''".into(), |module| format!("require {module:?}"));
        let handler = format!(
            "local used = {used}\n\
             local Handler = {{ PRIORITY = 801, VERSION = '0.0.1' }}\n\
             function Handler:header_filter() kong.response.set_header('x-{name}', \
             '{version} with ' .. used) end\n\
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

    /// `NAME-VERSION`, with which the names of the rock's files begin.
    pub fn stem(&self) -> String {
        format!("{}-{}", self.name, self.version)
    }

    /// The file name and content of the rockspec.
    pub fn rockspec(&self) -> (String, Vec<u8>) {
        let mut modules = String::new();
        for (path, _) in &self.files {
            let (without_extension, _) = path.rsplit_once('.').unwrap();
            let module = without_extension.replace('/', ".");
            modules += &format!("[{module:?}] = {path:?}, ");
        }
        let dependencies: String = self
            .dependencies
            .iter()
            .map(|dependency| format!("{dependency:?}, "))
            .collect();

        let Self {
            name,
            version,
            source,
            ..
        } = self;
        let text = format!(
            "package = {name:?}\n\
             version = {version:?}\n\
             source = {{ {source} }}\n\
             description = {{ license = 'MIT' }}\n\
             dependencies = {{ {dependencies} }}\n\
             build = {{ type = 'builtin', modules = {{ {modules} }} }}\n",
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
        let rock = write_source_rock(&[vec![self.rockspec()], self.sources()].concat()).unwrap();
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

    let mut manifest = ServerManifest::default();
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
pub struct ServedRequest {
    pub path: String,
    pub authorization: Option<String>,
    pub status: u16,
}

/// Serves a directory until the process ends. A file `NAME.redirect` with a URL redirects the
/// requests for `NAME`. As a proxy, it serves the same directory for every host. The path `/login`
/// is always an HTML page, like a login page to which a server may redirect.
#[derive(Clone, Debug)]
pub struct WebServer {
    pub url: String,
    directory: PathBuf,
    /// The header `Authorization` that every request needs.
    required_authorization: Option<String>,
    served: Arc<Mutex<Vec<ServedRequest>>>,
    failure: Arc<Mutex<Option<InjectedResponse>>>,
}

/// Replaces the normal answer to every request whose path has this ending.
#[derive(Debug)]
struct InjectedResponse {
    path_ending: String,
    /// The whole response, from the status line on.
    raw: String,
}

impl WebServer {
    pub fn start(directory: &Path, authorization: Option<&str>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            directory: directory.into(),
            required_authorization: authorization.map(str::to_owned),
            served: Arc::default(),
            failure: Arc::default(),
        };
        let handler = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = handler.answer(stream);
            }
        });
        server
    }

    /// The requests since the last call.
    pub fn take_requests(&self) -> Vec<ServedRequest> {
        std::mem::take(&mut self.served.lock().unwrap())
    }

    /// Makes the server send `answer`, which includes the status line, for all paths with this
    /// ending. `/login` stays a web page.
    pub fn fail(&self, ending: &str, answer: &str) {
        *self.failure.lock().unwrap() = Some(InjectedResponse {
            path_ending: ending.into(),
            raw: answer.into(),
        });
    }

    /// Answers all requests with this status and no body, to serve as the upstream of a route.
    pub fn respond_with(&self, status: u16) {
        let response =
            format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        let every_path = "";
        self.fail(every_path, &response);
    }

    /// Serves the directory again.
    pub fn recover(&self) {
        *self.failure.lock().unwrap() = None;
    }

    fn answer(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let request = Request::read(&stream);
        if let Some(raw_response) = self.fixed_response(&request) {
            return stream.write_all(raw_response.as_bytes());
        }

        let Response {
            status,
            headers,
            body,
        } = self.serve_file(&request);
        self.served.lock().unwrap().push(ServedRequest {
            path: request.path,
            authorization: request.authorization,
            status,
        });
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
        )?;
        stream.write_all(&body)
    }

    /// The whole response for the login page or an injected failure. Neither is recorded.
    fn fixed_response(&self, request: &Request) -> Option<String> {
        if request.path == "login" {
            let response = match request.if_none_match {
                Some(_) => "HTTP/1.1 304 -\r\nConnection: close\r\n\r\n",
                None => "HTTP/1.1 200 -\r\nConnection: close\r\n\r\n<html>",
            };
            return Some(response.into());
        }
        match &*self.failure.lock().unwrap() {
            Some(injected) if request.path.ends_with(&injected.path_ending) => {
                Some(injected.raw.clone())
            }
            _ => None,
        }
    }

    fn serve_file(&self, request: &Request) -> Response {
        if self.required_authorization.is_some()
            && request.authorization != self.required_authorization
        {
            return Response::empty(401);
        }

        let path = &request.path;
        if let Ok(url) = std::fs::read_to_string(self.directory.join(format!("{path}.redirect"))) {
            return Response {
                headers: format!("Location: {url}\r\n"),
                ..Response::empty(302)
            };
        }
        let Ok(body) = std::fs::read(self.directory.join(path)) else {
            return Response::empty(404);
        };

        let etag = format!("\"{}\"", Digest::of(&body).hex());
        if request.if_none_match.as_ref() == Some(&etag) {
            return Response::empty(304);
        }
        Response {
            status: 200,
            headers: format!("ETag: {etag}\r\n"),
            body,
        }
    }
}

struct Request {
    /// Has no leading slash.
    path: String,
    authorization: Option<String>,
    if_none_match: Option<String>,
}

impl Request {
    fn read(stream: &TcpStream) -> Self {
        let lines: Vec<String> = BufReader::new(stream)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let target = lines
            .first()
            .and_then(|line| line.split(' ').nth(1))
            .unwrap_or("/");
        // A request to a proxy has a whole URL as its target.
        let (_host, path) = target
            .trim_start_matches("http://")
            .split_once('/')
            .unwrap_or_default();
        Self {
            path: path.to_owned(),
            authorization: find_header(&lines, "authorization"),
            if_none_match: find_header(&lines, "if-none-match"),
        }
    }
}

fn find_header(lines: &[String], name: &str) -> Option<String> {
    lines
        .iter()
        .filter_map(|line| line.split_once(": "))
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.to_owned())
}

struct Response {
    status: u16,
    /// Each header ends with its line end.
    headers: String,
    body: Vec<u8>,
}

impl Response {
    fn empty(status: u16) -> Self {
        Self {
            status,
            headers: String::new(),
            body: Vec::new(),
        }
    }
}
