//! A comparison sees what a plugin sends, writes and logs, also from its timers, and what it does
//! beyond its limits.

use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};

use kctl_tests::output::assert_contains;
use serde_json::json;

use super::upgrade::{NO_EDIT, Upgrade};

const SAME: &str = "no differences in what was tested";
const TOKEN: &str = "plain-password";

/// It reports each request in four ways. The batch for HTTP leaves once an hour.
const REPORTER: &str = r#"local cjson = require "cjson"
local http = require "resty.http"
local batch = {}
local peer

local function flush()
  if #batch == 0 then return end
  local body = cjson.encode(batch)
  batch = {}
  http.new():request_uri("http://127.0.0.1:" .. peer .. "/events", {
    method = "POST", body = body, headers = { ["x-source"] = "kong" },
  })
end

local function send_metric(_, conf, status)
  local socket = ngx.socket.udp()
  socket:setpeername("127.0.0.1", conf.peer)
  socket:send("requests:1|c|#status:" .. status)
  socket:send("luck:" .. math.random(1000) .. "|g")
  socket:close()
end

local function send_line(_, conf)
  for attempt = 1, 3 do
    local socket = ngx.socket.tcp()
    if socket:connect("127.0.0.1", conf.peer) then
      socket:send("seen by " .. conf.token .. "\n")
      return socket:close()
    end
    ngx.sleep(20 * attempt)
  end
end

function Handler:init_worker()
  ngx.timer.every(3600, flush)
end

function Handler:access(conf)
  -- ACCESS
end

function Handler:log(conf)
  peer = conf.peer
  table.insert(batch, { method = kong.request.get_method(), at = ngx.now(), id = math.random(1e9) })
  ngx.timer.at(0, send_metric, conf, kong.response.get_status())
  ngx.timer.at(30, send_line, conf)
  ngx.shared.kong:incr("seen", 1, 0)
end"#;

const LIMITER: &str = r#"function Handler:access(conf)
  local key = "hits:" .. kong.router.get_route().name .. ":" .. ngx.time()
  local hits = ngx.shared.kong:incr(key, 1, 0, 60)
  kong.response.set_header("RateLimit-Remaining", conf.limit - hits)
  if hits > conf.limit then
    return kong.response.exit(429, nil, { ["Retry-After"] = "1" })
  end
end"#;

/// Stands for the services, on one port for TCP and UDP.
struct Peer {
    listener: TcpListener,
    socket: UdpSocket,
}

impl Peer {
    fn listen() -> Self {
        loop {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()) {
                return Self { listener, socket };
            }
        }
    }

    fn configure_reporter(&self) -> Upgrade {
        let port = self.listener.local_addr().unwrap().port();
        Upgrade::of(REPORTER, json!({"peer": port, "token": TOKEN}))
    }

    fn assert_got_nothing(&self) {
        self.listener.set_nonblocking(true).unwrap();
        self.socket.set_nonblocking(true).unwrap();
        let connection = self.listener.accept().unwrap_err();
        assert_eq!(connection.kind(), ErrorKind::WouldBlock);
        let datagram = self.socket.recv(&mut [0; 64]).unwrap_err();
        assert_eq!(datagram.kind(), ErrorKind::WouldBlock);
    }
}

#[test]
fn each_kind_of_output_is_compared_and_stays_inside_the_seal() {
    let peer = Peer::listen();
    let upgrade = peer.configure_reporter();
    assert_contains(&upgrade.describe(NO_EDIT), SAME);
    for (edit, difference) in [
        (("/events", "/event"), "a service gets another path"),
        (
            ("x-source", "x-sorce"),
            "no longer gets the header x-source",
        ),
        (
            ("{ method =", "{ verb ="),
            "no longer gets the field method",
        ),
        (
            ("requests:1", "requests:2"),
            "a UDP peer gets another value in a line: requests:2|c",
        ),
        (
            ("seen by", "seen for"),
            "a service now gets a line: seen for ****",
        ),
        (
            ("1, 3 do", "1, 5 do"),
            "a service gets 6 calls instead of 4",
        ),
        (
            (r#""seen", 1"#, r#""seen", 2"#),
            "another value in a line: kong incr seen 2 0",
        ),
        (
            ("-- ACCESS", "kong.log.err('bad ', conf.token)"),
            "it now logs: [error] [sample] bad ****",
        ),
        (("-- ACCESS", "ngx.sleep(2)"), "the request now waits 2 s"),
    ] {
        let text = upgrade.describe(edit);
        assert_contains(&text, difference);
        assert!(!text.contains(TOKEN), "{text}");
    }
    peer.assert_got_nothing();
}

#[test]
fn a_header_is_named_although_a_configured_value_contains_its_name() {
    let code = r#"function Handler:access(conf)
  require("resty.http").new():request_uri(conf.token, { headers = { Host = "a.example" } })
end"#;
    let text = Upgrade::of(code, json!({"token": "http://localhost:9/check"}))
        .describe(("a.example", "b.example"));
    assert_contains(&text, "a service gets another value in the header host");
}

#[test]
fn a_new_error_in_a_late_timer_stops_the_upgrade() {
    let code = "function Handler:access(conf) ngx.timer.at(600, function() return conf.token:upper() end) end";
    let upgrade = Upgrade::of(code, json!({"token": TOKEN}));
    upgrade
        .compare(("upper", "uper"), &[])
        .fails_with("in a timer, uncaught error in sample/handler.lua:2");
}

#[test]
fn a_saved_behaviour_has_the_outputs_and_no_secret() {
    let peer = Peer::listen();
    let upgrade = peer.configure_reporter();
    let file = upgrade.locate_saved_file();
    upgrade.try_with(NO_EDIT, &["--save", &file]).ok();
    assert!(!std::fs::read_to_string(&file).unwrap().contains(TOKEN));

    let text = upgrade.try_with(NO_EDIT, &["--against", &file]).ok();
    assert_contains(&text, ": no differences");
    upgrade
        .try_with(("/events", "/event"), &["--against", &file])
        .fails_with("a service gets another path");
    peer.assert_got_nothing();
}

#[test]
fn a_saved_behaviour_leaves_out_an_output_that_the_plugin_samples() {
    let code = r#"function Handler:log()
  if math.random() < 0.5 then kong.log.warn("traced status_", kong.response.get_status() >= 500 and "bad" or "good") end
end"#;
    let upgrade = Upgrade::of(code, json!({}));
    let file = upgrade.locate_saved_file();
    upgrade.try_with(NO_EDIT, &["--save", &file]).ok();
    assert!(!std::fs::read_to_string(&file).unwrap().contains("traced"));
    let text = upgrade.try_with(NO_EDIT, &["--against", &file]).ok();
    assert_contains(&text, ": no differences");
}

#[test]
fn a_request_is_repeated_past_its_limit_and_then_the_other_route_is_asked() {
    let upgrade = Upgrade::of(LIMITER, json!({"limit": 20}));
    assert_contains(&upgrade.describe(NO_EDIT), SAME);
    for (edit, difference) in [
        (("> conf", ">= conf"), "sent 22 times in a row: 200 → 429"),
        (
            ("Retry-After", "Retry"),
            "no longer gets the header retry-after",
        ),
        (
            ("- hits", "- hits + 1"),
            "another value in the header ratelimit-remaining",
        ),
        (
            ("kong.router.get_route().name", "'all'"),
            "after 22 requests on route",
        ),
    ] {
        assert_contains(&upgrade.describe(edit), difference);
    }
}

#[test]
fn a_limit_in_a_variable_of_the_worker_is_passed_too() {
    let code = "local hits = {}
function Handler:access(conf)
  hits.all = (hits.all or 0) + 1
  if hits.all > conf.limit then return kong.response.exit(429) end
end";
    Upgrade::of(code, json!({"limit": 50}))
        .compare(("response.exit", "response.exot"), &[])
        .fails_with("sent 52 times in a row: 429 → 500");
}

#[test]
fn the_clock_of_a_series_is_not_behind_the_start_of_a_request() {
    let code = "local hits = 0
function Handler:log()
  hits = hits + 1
  -- CHECK
end";
    let check = "assert(ngx.now() > ngx.req.start_time() - 0.01)";
    let text = Upgrade::of(code, json!({"limit": 50})).describe(("-- CHECK", check));
    assert_contains(&text, SAME);
}

#[test]
fn no_window_explains_the_429_of_a_plugin_without_state() {
    let code = r#"function Handler:access()
  local plan = kong.request.get_header("x-plan")
  if plan == "free" or plan == "trial" then return kong.response.exit(429) end
end"#;
    let text =
        Upgrade::of(code, json!({})).describe((r#""trial""#, r#""trial" or plan == "gold""#));
    assert_contains(&text, "200 → 429");
}

#[test]
fn a_saved_behaviour_repeats_its_series() {
    let upgrade = Upgrade::of(LIMITER, json!({"limit": 20}));
    let file = upgrade.locate_saved_file();
    upgrade.try_with(NO_EDIT, &["--save", &file]).ok();
    upgrade.try_with(NO_EDIT, &["--against", &file]).ok();
    upgrade
        .try_with(("> conf", ">= conf"), &["--against", &file])
        .fails_with("sent 22 times in a row: 200 → 429");
}
