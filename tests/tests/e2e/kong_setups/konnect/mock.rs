//! A small imitation of Konnect's API on loopback, for one plugin. Each list has two pages.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use serde_json::{Value, json};

pub const TOKEN: &str = "kpat_only_for_konnect";
const BASE: &str = "/v2/control-planes/1";

#[derive(Default)]
pub struct State {
    pub schema: Option<String>,
    /// The values of a configuration in the workspace `shop`.
    pub config: Option<Value>,
    /// That of a bundled plugin in the default workspace.
    pub ordering: Value,
    pub is_group_member: bool,
    pub is_data_plane_behind: bool,
    /// The next request with this method gets this status.
    pub fault: Option<(&'static str, u16)>,
}

pub struct Konnect {
    pub url: String,
    state: Arc<Mutex<State>>,
}

impl Konnect {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}{BASE}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                serve(&stream.unwrap(), &shared);
            }
        });
        Self { url, state }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(head.contains(&format!("authorization: Bearer {TOKEN}")));
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();

    let words: Vec<&str> = head[0].split(' ').collect();
    let target = words[1].strip_prefix(BASE).unwrap();
    let (status, answer) = state.lock().unwrap().answer(words[0], target, &body);
    let headers = format!("Connection: close\r\nRetry-After: 1\r\nLocation: {BASE}\r\n");
    write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n{answer}").unwrap();
}

impl State {
    fn answer(&mut self, method: &str, target: &str, body: &[u8]) -> (u16, Value) {
        if let Some((_, status)) = self.fault.take_if(|fault| fault.0 == method) {
            return (status, json!({"message": format!("not for {TOKEN}")}));
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let is_first_page = !query.is_empty() && !query.ends_with("=second");
        let answer = match (method, path.trim_start_matches("/core-entities")) {
            ("PUT", _) => {
                let body: Value = serde_json::from_slice(body).unwrap();
                self.schema = body["lua_schema"].as_str().map(str::to_owned);
                json!({"item": body})
            }
            ("DELETE", _) => json!(self.schema.take()),
            (_, "") => json!({"config": {"cluster_type": "CLUSTER_TYPE_CONTROL_PLANE"}}),
            (_, "/group-member-status") => json!({"is_member": self.is_group_member}),
            (_, "/expected-config-hash") => json!({"expected_hash": "new"}),
            (_, "/nodes") if is_first_page => json!({"page": {"next": "?page[after]=second"}}),
            (_, "/nodes") => {
                let hash = if self.is_data_plane_behind {
                    "old"
                } else {
                    "new"
                };
                json!({"items": [{"hostname": "far-away", "config_hash": hash}]})
            }
            _ if is_first_page => json!({"data": [], "offset": "second"}),
            (_, "/workspaces") => json!({"data": [{"name": "shop"}]}),
            (_, "/shop/plugins") if self.config.is_some() => {
                json!({"data": [{"id": "c1", "name": "golden", "config": self.config}]})
            }
            (_, "/plugins") => json!({"data": [{"name": "cors", "ordering": self.ordering}]}),
            (_, "/shop/plugins") => json!({"data": []}),
            (_, "/plugin-schemas/golden") if self.schema.is_some() => {
                json!({"item": {"lua_schema": self.schema}})
            }
            _ => return (404, Value::Null),
        };
        (200, answer)
    }
}
