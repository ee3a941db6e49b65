//! Writes the curl command that repeats a request on the node's Kong.
//!
//! Secrets become shell variables, and large values become `printf`. For that, the request is
//! assembled again with placeholders, which survive the escaping of URLs and JSON.

mod shell;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use kctl_router::matching::draft::DEFAULT_HEADERS;
use kctl_router::matching::url::split_target;

use self::shell::Shell;
use super::assemble::{self, join_target};
use super::base::{OWN_HEADERS, has_default_header};
use super::edit::RequestEdit;
use super::fields::{edit_json, find_header};
use super::text::{Text, TextContent, join_login};
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::PluginInput;

const DEFAULT_HTTP_PORT: u16 = 8000;
const DEFAULT_HTTPS_PORT: u16 = 8443;
/// A report has many commands, and the cluster stores it.
const MAX_COMMAND_BYTES: usize = 500;
/// Linux takes no argument above 128 KiB, so a larger body goes through a pipe.
const MAX_ARGUMENT_BYTES: usize = 100 << 10;

/// Returns an empty text if the command is too long for a report. A truncated one would not run.
pub fn write_command(plan: &RehearsalPlan, request: &PlannedRequest) -> String {
    let mut shell = Shell::default();
    let mut masked = mask(plan, request, &mut shell);
    let has_only_https = plan.proxy_ports.http.is_none() && plan.proxy_ports.https.is_some();
    masked.is_https |= has_only_https;
    let mut words = vec!["curl".to_owned()];
    words.extend(list_options(&masked));
    words.push(shell.quote(&write_url(plan, &masked)));
    for header in list_headers(plan, &masked) {
        words.push(format!("-H {}", shell.quote(&header)));
    }

    let body = &masked.body;
    if request.body.len() > MAX_ARGUMENT_BYTES || body.contains('\n') {
        let escaped = body
            .replace('\\', r"\\")
            .replace('\r', r"\r")
            .replace('\n', r"\n");
        words.insert(0, format!("printf %b {} |", shell.quote(&escaped)));
        words.push("--data-binary @-".into());
    } else if !body.is_empty() {
        words.push(format!("-d {}", shell.quote(body)));
    }
    let mut command = words.join(" ");
    if request.times() > 1 {
        command = format!("for _ in $(seq {}); do {command}; done", request.times());
    }
    if command.len() > MAX_COMMAND_BYTES {
        String::new()
    } else {
        command
    }
}

/// Returns `request` with placeholders of `shell` for its secrets and large values. A variant is a
/// planned request (its base) plus edits, so this masks both and applies the edits again.
fn mask(plan: &RehearsalPlan, request: &PlannedRequest, shell: &mut Shell) -> PlannedRequest {
    let variant = request.variant.as_ref();
    let Some(variant) = variant.filter(|variant| !variant.edits.is_empty()) else {
        return mask_base(plan, request, shell);
    };
    let base = mask_base(plan, &plan.requests[variant.base], shell);
    let mut edits = variant.edits.clone();
    for text in edits.values_mut().filter_map(RequestEdit::text_mut) {
        mask_text(text, variant.serial, shell);
    }
    assemble::apply(&base, &edits, variant.serial)
}

/// Masks the value of one edit. `serial` is the number that makes a variant's values unique.
fn mask_text(text: &mut Text, serial: Option<usize>, shell: &mut Shell) {
    let has_secret = !text.list_secrets(serial).is_empty();
    let placeholder = match &mut text.content {
        TextContent::Secret { source, value } => shell.hide(source, value),
        TextContent::Padding(bytes) => shell.generate_zeros(*bytes),
        // The number of zeros follows from the plugin's configuration, so it may be a secret.
        TextContent::ConfiguredPadding(padding) => shell.generate_configured_zeros(padding),
        TextContent::Login { user, password } if has_secret => {
            mask_text(user, serial, shell);
            mask_text(password, serial, shell);
            shell.encode_base64(&join_login(user, password, serial))
        }
        _ => return,
    };
    text.content = TextContent::Fixed(placeholder);
}

fn is_read_by_plugin(plan: &RehearsalPlan, header: &str) -> bool {
    plan.read_inputs
        .contains(&PluginInput::Header(header.into()))
}

/// Masks a request without edits. Any value may be secret, because it comes from the user's probe,
/// a credential or a route's rule. Also drops the headers that the command does not need.
fn mask_base(plan: &RehearsalPlan, request: &PlannedRequest, shell: &mut Shell) -> PlannedRequest {
    let mut masked = request.clone();
    let (path, query) = split_target(&request.head.path);
    masked.head.path = join_target(path, &mask_pairs(query, '&', shell).join("&"));
    let credentials = request.credentials.iter();
    for input in credentials.flat_map(|credential| &credential.inputs) {
        if let PluginInput::BodyField(name) = input {
            // `hide` uses the value only to tell secrets of one name apart, and to recognize a
            // number. So the field's name can stand in for it.
            let variable = RequestEdit::Set(Text::fixed(&shell.hide(name, name)));
            masked.body = edit_json(&masked.body, name, &variable, None).unwrap_or_default();
        }
    }
    masked.head.headers.retain(|(name, _)| {
        let is_left_to_curl = has_default_header(request, name) && !is_read_by_plugin(plan, name);
        let controls_rehearsal = name.starts_with(OWN_HEADERS);
        !is_left_to_curl && !controls_rehearsal
    });
    for (name, value) in &mut masked.head.headers {
        match name.as_str() {
            "host" | "content-type" if !request.is_probe() => {}
            "cookie" => *value = mask_pairs(value, ';', shell).join("; "),
            _ if value.is_empty() || has_default_header(request, name) => {}
            _ => *value = shell.hide(name, value),
        }
    }
    masked
}

/// Masks the values of a query or a cookie header, which list `name=value` pairs.
fn mask_pairs(list: &str, separator: char, shell: &mut Shell) -> Vec<String> {
    let pairs = list
        .split(separator)
        .map(str::trim)
        .filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| match pair.split_once('=') {
            // A token in Base64 may end with `=`, and is then no name.
            Some((name, value)) if !value.trim_matches('=').is_empty() => {
                format!("{name}={}", shell.hide(name, value))
            }
            _ => shell.hide("value", pair),
        })
        .collect()
}

fn list_options(request: &PlannedRequest) -> Vec<String> {
    let implied_method = if request.body.is_empty() {
        "GET"
    } else {
        "POST"
    };
    let mut options = vec![match request.head.method.as_str() {
        "HEAD" => "-I".to_owned(),
        method if method == implied_method => "-i".to_owned(),
        method => format!("-i -X {method}"),
    }];
    if request.is_https {
        // The certificate is not for localhost.
        options.push("-k".into());
    }
    if request.head.path.contains(['[', ']', '{', '}']) {
        options.push("--globoff".into());
    }
    options
}

fn write_url(plan: &RehearsalPlan, request: &PlannedRequest) -> String {
    let scheme = if request.is_https { "https" } else { "http" };
    let listener = choose_listener(plan, request);
    let path = &request.head.path;
    if is_localhost(listener) {
        format!("{scheme}://localhost:{}{path}", listener.port())
    } else {
        format!("{scheme}://{listener}{path}")
    }
}

fn choose_listener(plan: &RehearsalPlan, request: &PlannedRequest) -> SocketAddr {
    let on_localhost = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let ports = plan.proxy_ports;
    if request.is_https {
        ports.https.unwrap_or(on_localhost(DEFAULT_HTTPS_PORT))
    } else {
        ports.http.unwrap_or(on_localhost(DEFAULT_HTTP_PORT))
    }
}

/// Whether the name `localhost` reaches `listener`. It does not reach 127.0.0.2, for example.
fn is_localhost(listener: SocketAddr) -> bool {
    listener.ip() == Ipv4Addr::LOCALHOST || listener.ip() == Ipv6Addr::LOCALHOST
}

/// The values for curl's `-H`. There, `NAME;` sends an empty header, and `NAME:` turns off a header
/// that curl would add.
fn list_headers(plan: &RehearsalPlan, request: &PlannedRequest) -> Vec<String> {
    let headers = &request.head.headers;
    let mut lines = Vec::new();
    for (name, value) in headers {
        match (name.as_str(), value.as_str()) {
            ("host", "localhost") if is_localhost(choose_listener(plan, request)) => {}
            (_, "") => lines.push(format!("{name};")),
            _ => lines.push(format!("{name}: {value}")),
        }
    }
    // curl adds these by itself. Turn off those that matter and that the request lacks.
    let mut added_by_curl = vec![("content-type", !request.body.is_empty())];
    added_by_curl.extend(DEFAULT_HEADERS.map(|(name, _)| (name, is_read_by_plugin(plan, name))));
    for (name, matters) in added_by_curl {
        if matters && find_header(headers, name).is_none() {
            lines.push(format!("{name}:"));
        }
    }
    lines
}
