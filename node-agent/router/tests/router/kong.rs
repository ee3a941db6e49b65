//! Runs a real Kong without a database, which logs the route of each request.

use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

const LOG_FORMAT: &str =
    "$sent_http_kong_route_name $status $request_method $host $http_host $request";
const TIMEOUT: Duration = Duration::from_mins(3);

pub struct Kong {
    pub version: (u16, u16),
    executable: String,
    flavor: String,
    prefix: TempDir,
    proxy: SocketAddr,
    admin: SocketAddr,
    upstream: SocketAddr,
    log: BufReader<File>,
}

impl Kong {
    pub fn start(executable: &str, flavor: &str) -> Self {
        let version = run(Command::new(executable).arg("version"));
        let mut numbers = version
            .split([' ', '.'])
            .filter_map(|word| word.parse().ok());
        let prefix = TempDir::new().unwrap();
        // The worker may run as another user.
        fs::set_permissions(&prefix, Permissions::from_mode(0o755)).unwrap();
        let [proxy, admin, upstream] = [(); 3]
            .map(|()| TcpListener::bind("127.0.0.1:0").unwrap())
            .map(|listener| listener.local_addr().unwrap());

        let directory = prefix.path().display().to_string();
        // 444 closes the connection, so Kong answers with its error page.
        let include = format!(
            "log_format routes '{LOG_FORMAT}';
            server {{ listen {upstream}; access_log off; if ($arg_fail) {{ return 444; }} return 200; }}"
        );
        let settings = format!(
            "prefix = {directory}
            database = off
            router_flavor = {flavor}
            proxy_listen = {proxy}
            admin_listen = {admin}
            admin_gui_listen = off
            status_listen = off
            anonymous_reports = off
            allow_debug_header = on
            plugins = request-transformer, pre-function
            nginx_worker_processes = 1
            nginx_http_include = {directory}/include.conf
            proxy_access_log = {directory}/routes.log routes\n"
        );
        fs::write(format!("{directory}/include.conf"), include).unwrap();
        fs::write(format!("{directory}/kong.conf"), settings).unwrap();
        run(Command::new(executable).args(["start", "-c", &format!("{directory}/kong.conf")]));
        Self {
            version: (numbers.next().unwrap(), numbers.next().unwrap()),
            executable: executable.into(),
            flavor: flavor.into(),
            log: BufReader::new(File::open(format!("{directory}/routes.log")).unwrap()),
            prefix,
            proxy,
            admin,
            upstream,
        }
    }

    /// Returns once the router has `routes`. One of them must match `/ready`.
    pub fn load(&mut self, routes: &[Value], seed: u64) {
        let name = format!("table-{seed}");
        let url = format!("http://{}", self.upstream);
        let service = json!({"name": name, "url": url, "retries": 0, "routes": routes});
        let config = json!({"_format_version": "3.0", "services": [service]});
        let body = json!({"config": config.to_string()}).to_string();
        let head = "POST /config HTTP/1.0\r\nHost: admin\r\nContent-Type: application/json\r\n";
        let answer = exchange(self.admin, head, &body);
        assert!(answer.starts_with("HTTP/1.1 201"), "{config}\n{answer}");
        wait_until("the new router", || {
            let answer = exchange(self.proxy, "GET /ready HTTP/1.0\r\nHost: ready\r\n", "");
            self.read_log_line();
            answer.contains(&name) || self.is_router_stuck()
        });
        if self.is_router_stuck() {
            *self = Self::start(&self.executable, &self.flavor);
            self.load(routes, seed);
        }
    }

    /// Kong can fail to remove a route whose priority has overflowed, and then keeps its router.
    fn is_router_stuck(&self) -> bool {
        let errors = fs::read(self.prefix.path().join("logs/error.log")).unwrap();
        String::from_utf8_lossy(&errors)
            .lines()
            .any(|line| line.contains("router/atc.lua") && line.contains("assertion failed"))
    }

    /// Sends a request line with its headers, and returns the line of the access log.
    pub fn log_request(&mut self, head: &str) -> String {
        exchange(self.proxy, head, "");
        self.read_log_line().replace(" HTTP/1.0\n", "")
    }

    fn read_log_line(&mut self) -> String {
        let mut line = String::new();
        wait_until("a line in the log", || {
            self.log.read_line(&mut line).unwrap();
            line.ends_with('\n')
        });
        line
    }
}

impl Drop for Kong {
    fn drop(&mut self) {
        let _ = Command::new(&self.executable)
            .args(["stop", "-p"])
            .arg(self.prefix.path())
            .output();
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn exchange(address: SocketAddr, head: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = body.len();
    let request = format!("{head}Kong-Debug: 1\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn wait_until(goal: &str, mut is_reached: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_reached() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {goal}");
        thread::sleep(Duration::from_millis(5));
    }
}
