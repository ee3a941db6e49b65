//! The Lua table through which plugins read a request and change its answer.
//!
//! In this imitation of Kong, the Lua functions `ngx.*` and `kong.*` work on this table. The proxy
//! fills it before a phase, such as `access`, and reads the plugins' changes from it afterwards.
//! Prefixes such as `init.lua:1641` imitate the lines of Kong's own log.

use std::rc::Rc;
use std::time::UNIX_EPOCH;

use axum::body::Body;
use axum::response::Response;
use http::response::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use mlua::{FromLua, Lua, LuaString, Table, Value as LuaValue};

use crate::kong::exchange::Incoming;
use crate::kong::lua::host::request_log_context;
use crate::kong::lua::json;
use crate::kong::node::WorkerState;
use crate::kong::router::RouteMatch;

/// The Lua table of one request.
#[derive(Debug)]
pub struct LuaRequest {
    lua: Lua,
    table: Table,
}

/// What plugins changed about the request to the upstream.
#[derive(Debug, Default)]
pub struct Overrides {
    /// Headers to set.
    pub headers: HeaderMap,
    /// Headers to leave out.
    pub cleared: Vec<String>,
    /// Other values by name: `scheme`, `host`, `ip`, `port`, `path`, `query`, `method`, `body`.
    pub values: std::collections::BTreeMap<&'static str, String>,
}

impl Overrides {
    /// The value that a plugin has set for `name`, or else the original one.
    pub fn value_or(&self, name: &str, original: String) -> String {
        self.values.get(name).cloned().unwrap_or(original)
    }

    /// A plugin can direct the request to a Unix socket by setting the address to `unix:PATH`.
    pub fn unix_socket(&self) -> Option<&str> {
        self.values.get("ip")?.strip_prefix("unix:")
    }
}

impl LuaRequest {
    /// Makes the table for a request; `route_match` is the route, for requests to the proxy.
    pub fn new(
        worker: &Rc<WorkerState>,
        request: &Incoming,
        route_match: Option<&RouteMatch>,
    ) -> mlua::Result<Self> {
        let lua = worker.engine.lua().clone();
        let fields = lua.create_table()?;
        fields.set("method", request.parts.method.as_str())?;
        fields.set("scheme", request.scheme)?;
        fields.set("authority", request.host())?;
        fields.set("host", request.host_without_port())?;
        fields.set("port", request.local.port())?;
        fields.set("path", request.parts.uri.path())?;
        fields.set("query", request.parts.uri.query().unwrap_or_default())?;
        fields.set("client_ip", request.peer.ip().to_string())?;
        fields.set("client_port", request.peer.port())?;
        fields.set("request_id", uuid::Uuid::new_v4().simple().to_string())?;
        fields.set("start_time", nginx_time())?;
        fields.set("body", lua.create_string(&request.body)?)?;
        fields.set("headers", headers_to_lua(&lua, &request.parts.headers)?)?;

        if let Some(route_match) = route_match {
            fields.set("matched_route", json::to_lua(&lua, &route_match.route)?)?;
            if !route_match.service.is_null() {
                fields.set("matched_service", json::to_lua(&lua, &route_match.service)?)?;
            }
        }
        // The Lua side adds the fields that plugins write, such as `upstream`.
        let table = worker.engine.call("new_request", fields)?;
        Ok(Self { lua, table })
    }

    /// The table, to hand to a phase.
    pub fn table(&self) -> Table {
        self.table.clone()
    }

    /// Id of the request.
    pub fn id(&self) -> String {
        self.text("request_id")
    }

    /// A field of the table; empty if absent.
    pub fn text(&self, field: &str) -> String {
        self.table.get(field).unwrap_or_default()
    }

    /// Whether the request has got as far as its route. As in Kong, plugins see no route during
    /// `rewrite`; only afterwards does the Lua side copy `matched_route` to `route`.
    pub fn has_route(&self) -> bool {
        self.table.contains_key("route").unwrap_or_default()
    }

    /// Whether a plugin has answered the request, or has thrown.
    pub fn was_ended_by_plugin(&self) -> bool {
        self.table.get("exited").unwrap_or_default()
    }

    /// What nginx appends to a log line about the request.
    pub fn log_context(&self) -> String {
        request_log_context(&self.table)
    }

    /// The answer a plugin gave, or `None` when it threw instead.
    pub fn plugin_response(&self) -> Option<Response> {
        if self.table.get::<bool>("internal_error").unwrap_or_default() {
            return None;
        }
        Some(self.response())
    }

    /// The current answer in the table.
    pub fn response(&self) -> Response {
        let body: Option<LuaString> = self.table.get("response_body").unwrap_or_default();
        let body = body
            .map(|body| body.as_bytes().to_vec())
            .unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.status().unwrap_or(StatusCode::OK);
        self.apply_headers(response.headers_mut());
        response
    }

    fn status(&self) -> Option<StatusCode> {
        let status: u16 = self.table.get("status").ok()?;
        StatusCode::from_u16(status).ok()
    }

    /// Copies the table's response headers into `headers`. In Lua, they look like
    /// `{ vary = { name = "Vary", values = { "Origin" } } }`. Invalid ones are skipped.
    fn apply_headers(&self, headers: &mut HeaderMap) {
        let Ok(entries) = self.table.get::<Table>("resp_headers") else {
            return;
        };
        for (name, entry) in header_entries::<Table>(&entries) {
            let values: Vec<String> = entry.get("values").unwrap_or_default();
            headers.remove(&name);
            for value in values {
                if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                    headers.append(&name, value);
                }
            }
        }
    }

    /// Marks the answer as Kong's own, because no upstream answered.
    pub fn mark_upstream_failure(&self) {
        // Setting a field fails only if Lua has no memory left.
        let _ = self.table.set("failed", true);
    }

    /// The labels under which the plugin `prometheus` counts the response, if it does.
    pub fn metric_labels(&self) -> Option<String> {
        self.table.get("counted").ok().flatten()
    }

    /// Copies the status and headers of a response into the table, for the later phases.
    pub fn store_response(&self, response: &Response) {
        if let Err(error) = self.try_store_response(response) {
            crate::kong::log::write("error", &format!("[kong] init.lua:1641 {error}"));
        }
    }

    fn try_store_response(&self, response: &Response) -> mlua::Result<()> {
        self.table.set("status", response.status().as_u16())?;
        self.table
            .set("upstream_status", response.status().as_u16())?;
        let headers: Table = self.table.get("resp_headers")?;
        for name in response.headers().keys() {
            let values: Vec<String> = response
                .headers()
                .get_all(name)
                .iter()
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
                .collect();
            let entry = self.lua.create_table()?;
            entry.set("name", name.as_str())?;
            entry.set("values", values)?;
            headers.set(name.as_str(), entry)?;
        }
        Ok(())
    }

    /// Runs the body through the plugins.
    pub fn filter_body(&self, worker: &WorkerState, body: &[u8]) -> Body {
        let filtered = self.lua.create_string(body).and_then(|body| {
            worker
                .engine
                .call::<Option<LuaString>>("body_filter", (self.table(), body))
        });
        match filtered {
            Ok(Some(filtered)) => Body::from(filtered.as_bytes().to_vec()),
            Ok(None) => Body::empty(),
            Err(error) => {
                crate::kong::log::write("error", &format!("[kong] init.lua:1660 {error}"));
                Body::from(body.to_vec())
            }
        }
    }

    /// The final response: what the upstream or a plugin sent, with the headers and status the
    /// table has now.
    pub fn final_response(&self, mut parts: Parts, body: Body, body_changed: bool) -> Response {
        if let Some(status) = self.status() {
            parts.status = status;
        }
        // The table has all headers (see `store_response`), except those that plugins removed.
        parts.headers.clear();
        self.apply_headers(&mut parts.headers);
        if body_changed {
            parts.headers.remove(header::CONTENT_LENGTH);
        }
        // The HTTP server chooses the framing itself.
        parts.headers.remove(header::TRANSFER_ENCODING);
        Response::from_parts(parts, body)
    }

    /// What the plugins want changed on the way to the upstream.
    pub fn overrides(&self) -> Overrides {
        let mut overrides = Overrides::default();
        let Ok(upstream) = self.table.get::<Table>("upstream") else {
            return overrides;
        };
        if let Ok(headers) = upstream.get::<Table>("headers") {
            overrides.headers = text_headers_from_lua(&headers);
        }
        // `cleared` is a set: its keys are the names of the headers.
        if let Ok(cleared) = upstream.get::<Table>("cleared") {
            overrides.cleared = cleared
                .pairs::<String, LuaValue>()
                .filter_map(Result::ok)
                .map(|(name, _)| name)
                .collect();
        }
        for name in [
            "scheme", "host", "ip", "port", "path", "query", "method", "body",
        ] {
            if let Ok(Some(value)) = upstream.get::<Option<String>>(name) {
                overrides.values.insert(name, value);
            }
        }
        overrides
    }

    /// The request headers as plugins left them (`ngx.req.set_header`).
    pub fn request_headers(&self) -> HeaderMap {
        let mut out = HeaderMap::new();
        let Ok(headers) = self.table.get::<Table>("headers") else {
            return out;
        };
        for (name, values) in header_entries::<Vec<LuaString>>(&headers) {
            for value in values {
                if let Ok(value) = HeaderValue::from_bytes(&value.as_bytes()) {
                    out.append(&name, value);
                }
            }
        }
        out
    }
}

/// Seconds since 1970, with nginx's resolution of a millisecond.
fn nginx_time() -> f64 {
    let since_epoch = UNIX_EPOCH.elapsed().unwrap_or_default();
    (since_epoch.as_secs_f64() * 1000.0).round() / 1000.0
}

/// Builds a table with the list of values of each header: `{ accept = { "text/html" } }`.
fn headers_to_lua(lua: &Lua, headers: &HeaderMap) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    for name in headers.keys() {
        let values: Vec<LuaString> = headers
            .get_all(name)
            .iter()
            .map(|value| lua.create_string(value.as_bytes()))
            .collect::<mlua::Result<_>>()?;
        table.set(name.as_str(), values)?;
    }
    Ok(table)
}

/// Reads a table in the form of [`headers_to_lua`]. Skips headers that are invalid or not UTF-8.
fn text_headers_from_lua(table: &Table) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, values) in header_entries::<Vec<String>>(table) {
        for value in values {
            if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                headers.append(&name, value);
            }
        }
    }
    headers
}

/// The entries of a table whose keys are names of headers. Skips invalid ones.
fn header_entries<V: FromLua>(table: &Table) -> impl Iterator<Item = (HeaderName, V)> {
    let entries = table.pairs::<String, V>().flatten();
    entries.filter_map(|(name, value)| Some((HeaderName::try_from(name).ok()?, value)))
}
