//! Tests which log is chosen for a configuration, and what its lines say.

use std::fs;

use kctl_log_format::TimeParser;

use super::*;
use crate::conf::nginx_conf;

const FORMATS: &str = "log_format rich '$host $request_time $status \"$request\"'; \
    log_format decoded '$host $request_time $status $uri'; \
    log_format bare '$request';";

/// Describes the log that the agent would read and what it lacks, or why no log is usable.
fn describe_choice(http: &str, server: &str, location: &str) -> String {
    let prefix = tempfile::tempdir().unwrap();
    let kong = format!(
        "include conf.d/[0-9]*.conf; {http}
         server {{ server_name kong_admin; access_log admin.log; }}
         server {{ access_by_lua_block {{ Kong.access() }} include server.conf;
           location /health {{ access_log off; }} location / {{ {location} }} }}"
    );
    fs::create_dir(prefix.path().join("conf.d")).unwrap();
    for (name, text) in [
        (
            "nginx.conf",
            "stream { log_format rich '$status'; } http { include 'kong.conf'; }",
        ),
        ("kong.conf", &kong),
        ("server.conf", server),
        (
            "conf.d/1.conf",
            "include formats.conf; include conf.d/1.conf;",
        ),
        ("conf.d/unused.conf", "access_log off;"),
        ("formats.conf", FORMATS),
    ] {
        fs::write(prefix.path().join(name), text).unwrap();
    }
    match choose_readable(prefix.path(), |_| None, |name| name != "pipe") {
        Ok(log) => log.describe_status_gap().unwrap_or(log.name),
        Err(problem) => problem.to_string(),
    }
}

#[test]
fn a_level_inherits_logs_unless_it_has_its_own() {
    const OFF: &str = "nginx's configuration has access_log off";
    for (http, server, location, expected) in [
        ("", "", "", "logs/access.log"),
        ("access_log a;", "", "", "a"),
        ("access_log a rich;", "access_log b;", "", "b"),
        ("", "access_log off;", "access_log c;", "c"),
        ("", "access_log b;", "access_log off;", OFF),
        ("", "access_log off; access_log b;", "", OFF),
    ] {
        assert_eq!(describe_choice(http, server, location), expected);
    }
}

#[test]
fn the_most_useful_log_is_chosen_or_the_obstacle_is_named() {
    for (logs, expected) in [
        ("a, b", "a"),
        ("a, b rich", "b"),
        ("a decoded, b", "b"),
        ("a other, b bare, c decoded", "c"),
        ("a rich if=$x, b", "b"),
        ("a rich buffer=1m, b", "b"),
        ("a rich buffer=1m flush=1s, b rich", "b"),
        (
            "syslog:server=x rich, pipe rich, c combined buffer=1k flush=500ms",
            "c",
        ),
        ("a rich if=$x", "the access log has if=$x"),
        (
            "a rich buffer=1m flush=1m30s",
            "the access log has flush=90s",
        ),
        (
            "a rich buffer=1m",
            "the access log has buffer= without flush=",
        ),
        ("a rich gzip=4", "the access log a is compressed with gzip"),
        ("syslog:server=x", "the access log goes to syslog"),
        (
            "$host.log",
            "the path of the access log $host.log has a variable",
        ),
        ("a bare", "log_format bare has no $status"),
        (
            "a other",
            "kctl cannot read the definition of log_format other",
        ),
    ] {
        let server = format!("access_log {};", logs.replace(", ", "; access_log "));
        assert_eq!(describe_choice("", &server, ""), expected, "{logs}");
    }
}

#[test]
fn the_settings_decide_if_the_files_show_no_proxy() {
    let prefix = tempfile::tempdir().unwrap();
    let choose = |key: &str, value| {
        let setting = |wanted: &str| (wanted == key).then_some(value);
        choose_readable(prefix.path(), setting, |_| true)
    };
    assert_eq!(choose("proxy_access_log", "a").unwrap().name, "a");
    let problem = choose("nginx_proxy_access_log", "off").unwrap_err();
    assert_eq!(problem.to_string(), "nginx_proxy_access_log = off");
}

/// What a line has of: status, method, host, target, upstream's status, duration and time.
fn describe_line(definition: &str, line: &str) -> String {
    let conf = nginx_conf::parse(&format!("log_format mine {definition};"));
    let mut buffer = Vec::new();
    let format = definition::find_format("mine", &conf).unwrap();
    let Some(response) = format.read(line.as_bytes(), &mut buffer) else {
        return String::new();
    };
    let texts = [response.method, response.host, response.target];
    let period = response
        .time
        .and_then(|time| TimeParser::default().parse(time));
    let mut words = vec![response.status.to_string()];
    words.extend(
        texts
            .into_iter()
            .flatten()
            .map(|text| String::from_utf8_lossy(text).into()),
    );
    words.extend(
        response
            .upstream_status
            .map(|status| format!("upstream={status}")),
    );
    words.extend(response.request_time_ms.map(|ms| format!("{ms}ms")));
    words.extend(period.map(|period| format!("at={}", period.earliest.0)));
    words.join(" ")
}

#[test]
fn lines_are_read_by_their_format() {
    let kong = r#"'$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent '
        '"$http_referer" "$http_user_agent" kong_request_id: "$kong_request_id"'"#;
    let json = r#"escape=json '{"path":"$uri","code":$status,' '"upstream":"$upstream_status"}'"#;
    for (definition, line, expected) in [
        (
            kong,
            r#"::1 - a [b] 500 [01/Jan/1970:02:00:07 +0200] "GET /\x22?a HTTP/1.1" 401 5 "-" "c" kong_request_id: "f""#,
            r#"401 GET /"?a at=7000"#,
        ),
        (
            kong,
            r#"::1 - - [01/Jan/1970:00:00:07 +0000] "\x16\x03" 400 5 "-" "-" kong_request_id: "-""#,
            "400 at=7000",
        ),
        // The Admin API's line in a shared file.
        (
            kong,
            r#"::1 - - [01/Jan/1970:00:00:07 +0000] "GET / HTTP/1.1" 200 5 "-" "c""#,
            "",
        ),
        (
            json,
            r#"{"path":"/?\",\"code\":200\\","code":500,"upstream":""}"#,
            r#"500 /%3F","code":200\"#,
        ),
        (
            json,
            r#"{"path":"/","code":500,"upstream":"502, 504 : 200"}"#,
            "500 / upstream=200",
        ),
        (
            json,
            r#"{"path":"/kong_error_handler","code":502,"upstream":"502, -"}"#,
            "502",
        ),
        (
            "'$time_iso8601 $request ${status}x$host' 'y'",
            "1969-12-31T23:00:09-01:00 GET / HTTP/1.1 429xay",
            "429 GET a / at=9000",
        ),
        (
            "'$upstream_addr $status $upstream_status $bytes_sent'",
            "a:1, b:1 : c:1 502 504, 504 : 502 200",
            "502 upstream=502",
        ),
        (
            "'$http_x_forwarded_for $request $status $bytes_sent $http_referer $http_user_agent'",
            "1.1.1.1, 2.2.2.2 PUT /a HTTP/2.0 200 512 - b (c d)",
            "200 PUT /a",
        ),
        (
            r#"'$msec "$request_method $scheme://$host$request_uri $server_protocol" $status $request_time'"#,
            r#"7.300 "GET https://a.b/c/d?e HTTP/1.1" 200 1.250"#,
            "200 GET a.b /c/d?e 1250ms at=7250",
        ),
        (
            r#""h:$http_host\tu:$uri$is_args$args\ts:$status""#,
            "h:a:80\tu:/b?c=/d\ts:204",
            "204 a:80 /b",
        ),
        ("'$status $http_a $host $http_b'", "200 a b c d", "200"),
        ("'$remote_user $status $http_user_agent'", "a 500 200 b", ""),
    ] {
        assert_eq!(describe_line(definition, line), expected, "{line}");
    }
}

#[test]
fn the_stream_proxy_has_its_own_logs_and_formats() {
    for (logs, expected) in [
        ("", "outer"),
        ("access_log a basic; access_log b ports;", "b"),
        ("access_log a bare;", "log_format bare has no $status"),
        (
            "access_log off;",
            "nginx's configuration has access_log off",
        ),
    ] {
        let prefix = tempfile::tempdir().unwrap();
        let conf = format!(
            "http {{ log_format bare '$status'; }}
             stream {{ log_format ports '$msec $status $server_port'; log_format bare '$msec';
               access_log outer basic;
               server {{ access_log off; }} server {{ {logs} proxy_pass kong_upstream; }} }}"
        );
        fs::write(prefix.path().join("nginx.conf"), conf).unwrap();
        let choice = match choose_stream_log(prefix.path(), |_| None, |_| true) {
            Ok(log) => log.describe_status_gap().unwrap_or(log.name),
            Err(problem) => problem.to_string(),
        };
        assert_eq!(choice, expected);
    }
}

#[test]
fn the_outcome_of_a_grpc_call_is_in_a_header_or_a_trailer() {
    let parse = |text| LogFormat::parse(text, kctl_log_format::Escape::Default).unwrap();
    let format = parse("$status $sent_http_grpc_status $upstream_trailer_grpc_status");
    assert!(format.fields.grpc_status);
    for (line, outcome) in [
        ("200 - -", 200),
        ("200 - 0", 200),
        ("200 16 -", 401),
        ("200 - 5", 404),
        ("200 0 13", 500),
        ("403 0 -", 403),
    ] {
        let mut buffer = Vec::new();
        let response = format.read(line.as_bytes(), &mut buffer).unwrap();
        assert_eq!(response.outcome(), outcome, "{line}");
    }
    for incomplete in [
        "$status $sent_http_grpc_status",
        "$status $upstream_http_grpc_status $upstream_trailer_grpc_status",
        "$status $sent_http_grpc_status$sent_trailer_grpc_status",
    ] {
        assert!(!parse(incomplete).fields.grpc_status, "{incomplete}");
    }
}
