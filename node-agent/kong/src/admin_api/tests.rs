//! Tests the client against a fake server that gives broken and unusual answers.

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Entity;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::metrics::MAX_METRICS;
use super::*;

/// In place of a response: the server keeps the connection open, and sends nothing.
const SILENCE: &str = "silence";

/// A server that answers every request with `respond(path)`.
async fn fake_api(respond: impl Fn(&str) -> String + Send + Sync + 'static) -> AdminApi {
    fake_api_with_headers(move |head| respond(head.split_whitespace().nth(1).unwrap_or_default()))
        .await
}

/// A server that answers every request with `respond(head)`, the head being the request line and
/// headers.
async fn fake_api_with_headers(
    respond: impl Fn(&str) -> String + Send + Sync + 'static,
) -> AdminApi {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let respond = Arc::new(respond);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let respond = respond.clone();
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await?);
                }
                let text = respond(&String::from_utf8_lossy(&head));
                if text == SILENCE {
                    std::future::pending::<()>().await;
                }
                stream.write_all(text.as_bytes()).await
            });
        }
    });
    AdminApi::new(Endpoint::plain(address), Duration::from_secs(10))
}

fn http_response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn plugin() -> PluginName {
    PluginName::parse("hello").unwrap()
}

#[tokio::test]
async fn an_error_quotes_nothing_of_broken_json() {
    let api = fake_api(|_| http_response("200 OK", r#"{"config": {"word": "lynx""#)).await;
    let failure = api.root().await.unwrap_err();
    assert_eq!(failure.code, Code::ADMIN_API_BAD_ANSWER);
    assert!(!failure.message.contains("lynx"), "{failure}");
}

#[tokio::test]
async fn broken_answers_map_to_codes() {
    for (code, text) in [
        (
            "ADMIN_API_REFUSED",
            http_response("401 Unauthorized", "{\"message\":\"Unauthorized\"}"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            http_response("404 Not Found", "{\"message\":\"Not found\"}"),
        ),
        (
            "ADMIN_API_BROKEN",
            http_response("500 Internal Server Error", "<html>"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            http_response("200 OK", "<html><body>hello</body></html>"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            http_response("200 OK", "{\"version\": \"3.9"),
        ),
        ("ADMIN_API_BAD_ANSWER", http_response("200 OK", "[]")),
        (
            "ADMIN_API_BAD_ANSWER",
            "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{".to_owned(),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            http_response("301 Moved\r\nlocation: http://127.0.0.1:1/", ""),
        ),
        ("ADMIN_API_UNREACHABLE", String::new()),
    ] {
        let case = text.clone();
        let api = fake_api(move |_| text.clone()).await;
        assert_eq!(
            api.root().await.unwrap_err().code,
            Code::parse(code),
            "{case}"
        );
    }
}

#[tokio::test]
async fn the_token_file_is_read_for_each_request() {
    // Only the token `second` gets past authentication, and then meets a 404.
    let api = fake_api_with_headers(|head| {
        let has_right_token = head.contains("kong-admin-token: second\r\n");
        http_response(
            if has_right_token {
                "404 Not Found"
            } else {
                "401 Unauthorized"
            },
            "{}",
        )
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    let api = AdminApi {
        credentials: AdminCredentials::new(Some(file.path().to_owned()), None, None),
        ..api.await
    };
    for (token, code) in [
        ("first\n", "ADMIN_API_REFUSED"),
        ("second\n", "ADMIN_API_BAD_ANSWER"),
        ("two\nlines", "ADMIN_TOKEN_UNREADABLE"),
    ] {
        std::fs::write(file.path(), token).unwrap();
        assert_eq!(
            api.root().await.unwrap_err().code,
            Code::parse(code),
            "{token}"
        );
    }
}

#[tokio::test]
async fn requests_without_an_answer_time_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = AdminApi::new(
        Endpoint::plain(listener.local_addr().unwrap()),
        Duration::from_millis(100),
    );
    let failure = api.root().await.unwrap_err();
    assert_eq!(failure.code, Code::ADMIN_API_UNREACHABLE);
    assert!(failure.message.contains("no answer in time"), "{failure}");
}

#[tokio::test]
async fn a_slow_page_gets_a_second_try() {
    let pages = [
        SILENCE.to_owned(),
        http_response(
            "200 OK",
            r#"{"data": [{"id": "1", "name": "hello"}], "next": null}"#,
        ),
    ];
    let pages = parking_lot::Mutex::new(pages.into_iter());
    let api = fake_api(move |path| {
        if path.starts_with("/plugins") {
            pages.lock().next().unwrap()
        } else {
            http_response("404 Not Found", "{}")
        }
    });
    let api = AdminApi {
        timeout: Duration::from_secs(2),
        ..api.await
    };
    assert_eq!(api.entities(&plugin()).await.unwrap().len(), 1);
}

#[tokio::test]
async fn pages_are_followed_to_their_end() {
    let api = fake_api(|path| {
        if path.starts_with("/workspaces") {
            return http_response("404 Not Found", "{}");
        }
        let page = if path.contains("offset=b%2F2") {
            serde_json::json!({
                "data": [{"id": "2", "name": "hello", "route": {"id": "r"}}],
                "next": null,
            })
        } else {
            serde_json::json!({
                "data": [{"id": "1", "name": "other", "route": {"id": "r"}}],
                "next": "/plugins?offset=b%2F2",
                "offset": "b/2",
            })
        };
        http_response("200 OK", &page.to_string())
    })
    .await;
    let found = api.entities(&plugin()).await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].id, "2");
    assert_eq!(found[0].scope, "route");
    assert_eq!(found[0].target, "route=r");
}

#[tokio::test]
async fn entities_of_all_workspaces_are_found() {
    let api = fake_api(|path| match path.split('?').next() {
        Some("/workspaces") => http_response(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"},{\"name\":\"a b\"}],\"next\":null}",
        ),
        Some("/a%20b/plugins") => http_response(
            "200 OK",
            "{\"data\":[{\"id\":\"7\",\"name\":\"hello\"}],\"next\":null}",
        ),
        _ => http_response("200 OK", "{\"data\":{},\"next\":null}"),
    })
    .await;
    assert_eq!(api.entities(&plugin()).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_workspace_without_paths_is_read_at_the_root() {
    let api = fake_api(|path| match path.split('?').next() {
        Some("/workspaces") => http_response(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"}],\"next\":null}",
        ),
        Some("/plugins") => http_response(
            "200 OK",
            "{\"data\":[{\"id\":\"7\",\"name\":\"hello\"}],\"next\":null}",
        ),
        _ => http_response("404 Not Found", "{\"message\":\"Not found\"}"),
    })
    .await;
    let found = api.entities(&plugin()).await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].id, "7");
    assert_eq!(found[0].workspace, "");
}

#[tokio::test]
async fn a_forbidden_workspace_is_an_error_and_not_a_missing_path() {
    let api = fake_api(|path| match path.split('?').next() {
        Some("/workspaces") => http_response(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"}],\"next\":null}",
        ),
        Some("/default/plugins") => {
            http_response("403 Forbidden", "{\"message\":\"no permission\"}")
        }
        _ => http_response("200 OK", "{\"data\":[],\"next\":null}"),
    })
    .await;
    assert_eq!(
        api.entities(&plugin()).await.unwrap_err().code,
        Code::ADMIN_API_REFUSED
    );
}

#[tokio::test]
async fn inconsistent_pages_are_errors() {
    for page in [
        // The same offset for ever, with and without rows.
        r#"{"data":[{"id":"1","name":"x"}],"next":"/plugins?offset=a","offset":"a"}"#,
        r#"{"data":[],"next":"/plugins?offset=a","offset":"a"}"#,
        // The same id twice.
        r#"{"data":[{"id":"1","name":"x"},{"id":"1","name":"x"}],"next":null}"#,
        // A missing id, missing data, and a missing offset.
        r#"{"data":[{"name":"hello"}],"next":null}"#,
        r#"{"next":null}"#,
        r#"{"data":[],"next":"/plugins?offset=a"}"#,
    ] {
        let api = fake_api(move |path| {
            if path.starts_with("/workspaces") {
                http_response("404 Not Found", "{}")
            } else {
                http_response("200 OK", page)
            }
        })
        .await;
        assert_eq!(
            api.entities(&plugin()).await.unwrap_err().code,
            Code::ADMIN_API_BAD_ANSWER,
            "{page}"
        );
    }
}

#[tokio::test]
async fn permanent_and_temporary_put_errors_have_different_codes() {
    let route_is_gone =
        r#"{"message":"the foreign key does not reference an existing 'routes' entity.","code":4}"#;
    let duplicate = r#"{"message":"UNIQUE violation detected","code":5}"#;
    let not_enabled =
        r#"{"message":"schema violation (name: plugin 'hello' not enabled; add it)","code":2}"#;
    for (code, text) in [
        (None, http_response("200 OK", "{}")),
        (
            Some("ENTITY_REFUSED"),
            http_response("400 Bad Request", route_is_gone),
        ),
        (
            Some("ENTITY_REFUSED"),
            http_response("409 Conflict", duplicate),
        ),
        (
            Some("ENTITY_REFUSED"),
            http_response("404 Not Found", r#"{"message":"Not found"}"#),
        ),
        (
            Some("ADMIN_API_BAD_ANSWER"),
            http_response("400 Bad Request", not_enabled),
        ),
        (
            Some("ADMIN_API_REFUSED"),
            http_response("401 Unauthorized", "{}"),
        ),
        (
            Some("ADMIN_API_BROKEN"),
            http_response("500 Internal Server Error", "<html>"),
        ),
    ] {
        let case = text.clone();
        let api = fake_api(move |path| {
            let is_expected_path = path == "/a%20team/plugins/11111111-1111-4111-8111-111111111111";
            if is_expected_path {
                text.clone()
            } else {
                http_response("503 Elsewhere", path)
            }
        })
        .await;
        let mut entity = Entity {
            id: "11111111-1111-4111-8111-111111111111".into(),
            scope: "global".into(),
            target: String::new(),
            body: String::new(),
            workspace: "a team".into(),
        };
        assert_eq!(
            api.put(&entity)
                .await
                .err()
                .map(|failure| failure.code.to_string())
                .as_deref(),
            code,
            "{case}"
        );

        // An id must not lead to another path.
        entity.id = "../services/s".into();
        assert_eq!(
            api.put(&entity).await.unwrap_err().code,
            Code::BAD_ENTITY_ID
        );
    }
}

#[tokio::test]
async fn incomplete_counters_are_errors() {
    let counters =
        "kong_http_requests_total{code=\"500\"} 3\nkong_http_requests_total{code=\"200\"} 4\n";
    let truncated = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{counters}",
        2 * counters.len()
    );
    let oversized = format!("{counters}{}", "x".repeat(MAX_METRICS));
    // A success is the number of all responses, and of those with 5xx.
    for (expected, text) in [
        (Ok(Some((7, 3))), http_response("200 OK", counters)),
        (
            Ok(None),
            http_response("200 OK", "kong_datastore_reachable 1\n"),
        ),
        (
            Err("ADMIN_API_BAD_ANSWER"),
            http_response("404 Not Found", counters),
        ),
        (
            Err("ADMIN_API_BROKEN"),
            http_response("500 Internal Server Error", counters),
        ),
        (Err("ADMIN_API_BAD_ANSWER"), truncated),
        (
            Err("ADMIN_API_BAD_ANSWER"),
            http_response("200 OK", &oversized),
        ),
        (Err("ADMIN_API_UNREACHABLE"), String::new()),
    ] {
        let api = fake_api(move |_| text.clone()).await;
        let answers = api.scrape_responses().await;
        let answers = answers
            .map(|counters| counters.map(|counters| counters.sum()))
            .map(|counts| counts.map(|counts| (counts.answers(), counts.server_errors)))
            .map_err(|failure| failure.code);
        assert_eq!(answers, expected.map_err(Code::parse));
    }
}

#[test]
fn plugins_loaded_without_the_list_are_recognized() {
    let kong_listing = |name_in_list: &str| AdminRoot {
        available: ["streamed", "key-auth"]
            .map(|name| (name.to_owned(), None))
            .into(),
        configured_plugins: Some(vec![name_in_list.to_owned()]),
        ..AdminRoot::default()
    };
    let with_bundled = true;
    let without_bundled = false;
    assert!(kong_listing("bundled").loads_implicitly("key-auth", with_bundled));
    assert!(!kong_listing("bundled").loads_implicitly("key-auth", without_bundled));
    assert!(kong_listing("mine").loads_implicitly("streamed", without_bundled));
    assert!(!kong_listing("streamed").loads_implicitly("streamed", without_bundled));
    assert!(!kong_listing("bundled").loads_implicitly("gone", with_bundled));
}

#[tokio::test]
async fn a_comparison_needs_neither_all_consumers_nor_consumer_groups() {
    // Listing all consumers or the groups fails. Only single lookups work.
    let api = fake_api(|path| {
        match path
            .split_once("?size")
            .map_or(path, |(collection, _)| collection)
        {
            "/plugins" => http_response(
                "200 OK",
                r#"{"data": [{"id": "p", "name": "acl", "consumer": {"id": "c1"}}]}"#,
            ),
            "/consumers/c1" => http_response("200 OK", r#"{"id": "c1"}"#),
            "/consumers/ana" => http_response("200 OK", r#"{"id": "c2", "username": "ana"}"#),
            "/consumers?custom_id=k" => {
                http_response("200 OK", r#"{"data": [{"id": "c3", "custom_id": "k"}]}"#)
            }
            "/consumers" => http_response("500 Internal Server Error", "too many"),
            "/consumer_groups" => http_response("403 Forbidden", "{}"),
            _ => http_response("404 Not Found", "{}"),
        }
    });
    let consumers = ["ana", "custom_id=k"].map(str::to_owned).into();
    let needs = kctl_kong_config::exchange::RequiredData {
        consumers,
        plugins: BTreeSet::new(),
        wants_suggestions: false,
    };

    let found = api
        .await
        .configuration(&needs)
        .await
        .unwrap()
        .objects
        .consumers;
    assert_eq!(
        found
            .iter()
            .map(|consumer| &consumer.id)
            .collect::<Vec<_>>(),
        ["c1", "c2", "c3"]
    );
}

#[tokio::test]
async fn a_refusal_quotes_no_value_not_even_its_beginning() {
    // The secret is longer than a quotation may be. `3429` only contains the pin, so it stays.
    let secret = "opensesame".repeat(30);
    let error_body = format!(
        r#"{{"message":"schema violation (config.key: invalid value: {secret}; pin: 42; 3429)"}}"#
    );
    let api = fake_api(move |_| http_response("400 Bad Request", &error_body)).await;
    let entity = Entity {
        id: "11111111-1111-4111-8111-111111111111".into(),
        scope: "global".into(),
        target: String::new(),
        body: format!(r#"{{"name":"hello","config":{{"key":"{secret}","pin":42}}}}"#),
        workspace: String::new(),
    };
    let refusal = api.put(&entity).await.unwrap_err().message;
    assert_eq!(
        refusal,
        "schema violation (config.key: invalid value: ****; pin: ****; 3429)"
    );
}
