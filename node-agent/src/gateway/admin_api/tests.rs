//! The client with broken and unusual answers.

use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::metrics::MAX_METRICS;
use super::*;

/// A server that answers every request with `answer(path)`.
async fn api(answer: impl Fn(&str) -> String + Send + Sync + 'static) -> AdminApi {
    api_by_head(move |head| answer(head.split_whitespace().nth(1).unwrap_or_default())).await
}

/// A server that answers every request with `answer(head)`, the head being the request line and headers.
async fn api_by_head(answer: impl Fn(&str) -> String + Send + Sync + 'static) -> AdminApi {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let answer = Arc::new(answer);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = answer.clone();
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await?);
                }
                let text = answer(&String::from_utf8_lossy(&head));
                stream.write_all(text.as_bytes()).await
            });
        }
    });
    AdminApi::new(Endpoint::plain(address), Duration::from_secs(10))
}

fn answer(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn plugin() -> PluginName {
    PluginName::parse("hello").unwrap()
}

#[tokio::test]
async fn broken_answers_map_to_codes() {
    for (code, text) in [
        (
            "ADMIN_API_REFUSED",
            answer("401 Unauthorized", "{\"message\":\"Unauthorized\"}"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            answer("404 Not Found", "{\"message\":\"Not found\"}"),
        ),
        (
            "ADMIN_API_BROKEN",
            answer("500 Internal Server Error", "<html>"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            answer("200 OK", "<html><body>hello</body></html>"),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            answer("200 OK", "{\"version\": \"3.9"),
        ),
        ("ADMIN_API_BAD_ANSWER", answer("200 OK", "[]")),
        (
            "ADMIN_API_BAD_ANSWER",
            "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{".to_owned(),
        ),
        (
            "ADMIN_API_BAD_ANSWER",
            answer("301 Moved\r\nlocation: http://127.0.0.1:1/", ""),
        ),
        ("ADMIN_API_UNREACHABLE", String::new()),
    ] {
        let shown = text.clone();
        let api = api(move |_| text.clone()).await;
        assert_eq!(
            api.root().await.unwrap_err().code,
            Code::parse(code),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn the_token_file_is_read_for_each_request() {
    let api = api_by_head(|head| {
        let right = head.contains("kong-admin-token: second\r\n");
        answer(
            if right {
                "404 Not Found"
            } else {
                "401 Unauthorized"
            },
            "{}",
        )
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    let api = AdminApi {
        credentials: Credentials::new(Some(file.path().to_owned()), None, None),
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
    assert_eq!(
        (
            failure.code.as_str(),
            failure.message.contains("no answer in time")
        ),
        ("ADMIN_API_UNREACHABLE", true)
    );
}

#[tokio::test]
async fn pages_are_followed_to_their_end() {
    let api = api(|path| {
        if path.starts_with("/workspaces") {
            return answer("404 Not Found", "{}");
        }
        let page = if path.contains("offset=b%2F2") {
            ("2", "hello", "null", "")
        } else {
            ("1", "other", "\"/plugins?offset=b%2F2\"", ",\"offset\":\"b/2\"")
        };
        answer(
            "200 OK",
            &format!(
                "{{\"data\":[{{\"id\":\"{}\",\"name\":\"{}\",\"route\":{{\"id\":\"r\"}}}}],\"next\":{}{}}}",
                page.0, page.1, page.2, page.3
            ),
        )
    })
    .await;
    let found = api.entities(&plugin()).await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(
        (
            found[0].id.as_str(),
            found[0].scope.as_str(),
            found[0].target.as_str()
        ),
        ("2", "route", "route=r")
    );
}

#[tokio::test]
async fn entities_of_all_workspaces_are_found() {
    let api = api(|path| match path.split('?').next() {
        Some("/workspaces") => answer(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"},{\"name\":\"a b\"}],\"next\":null}",
        ),
        Some("/a%20b/plugins") => answer(
            "200 OK",
            "{\"data\":[{\"id\":\"7\",\"name\":\"hello\"}],\"next\":null}",
        ),
        _ => answer("200 OK", "{\"data\":{},\"next\":null}"),
    })
    .await;
    assert_eq!(api.entities(&plugin()).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_workspace_without_paths_is_read_at_the_root() {
    let api = api(|path| match path.split('?').next() {
        Some("/workspaces") => answer(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"}],\"next\":null}",
        ),
        Some("/plugins") => answer(
            "200 OK",
            "{\"data\":[{\"id\":\"7\",\"name\":\"hello\"}],\"next\":null}",
        ),
        _ => answer("404 Not Found", "{\"message\":\"Not found\"}"),
    })
    .await;
    let found = api.entities(&plugin()).await.unwrap();
    assert_eq!(
        found
            .iter()
            .map(|e| (e.id.as_str(), e.workspace.as_str()))
            .collect::<Vec<_>>(),
        [("7", "")]
    );
}

#[tokio::test]
async fn a_forbidden_workspace_is_an_error_and_not_a_missing_path() {
    let api = api(|path| match path.split('?').next() {
        Some("/workspaces") => answer(
            "200 OK",
            "{\"data\":[{\"name\":\"default\"}],\"next\":null}",
        ),
        Some("/default/plugins") => answer("403 Forbidden", "{\"message\":\"no permission\"}"),
        _ => answer("200 OK", "{\"data\":[],\"next\":null}"),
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
        "{\"data\":[{\"id\":\"1\",\"name\":\"x\"}],\"next\":\"/plugins?offset=a\",\"offset\":\"a\"}",
        "{\"data\":[],\"next\":\"/plugins?offset=a\",\"offset\":\"a\"}",
        "{\"data\":[{\"id\":\"1\",\"name\":\"x\"},{\"id\":\"1\",\"name\":\"x\"}],\"next\":null}",
        "{\"data\":[{\"name\":\"hello\"}],\"next\":null}",
        "{\"next\":null}",
        "{\"data\":[],\"next\":\"/plugins?offset=a\"}",
    ] {
        let api = api(move |path| {
            if path.starts_with("/workspaces") {
                answer("404 Not Found", "{}")
            } else {
                answer("200 OK", page)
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
    let gone =
        r#"{"message":"the foreign key does not reference an existing 'routes' entity.","code":4}"#;
    let taken = r#"{"message":"UNIQUE violation detected","code":5}"#;
    let absent =
        r#"{"message":"schema violation (name: plugin 'hello' not enabled; add it)","code":2}"#;
    for (code, text) in [
        (None, answer("200 OK", "{}")),
        (Some("ENTITY_REFUSED"), answer("400 Bad Request", gone)),
        (Some("ENTITY_REFUSED"), answer("409 Conflict", taken)),
        (
            Some("ENTITY_REFUSED"),
            answer("404 Not Found", r#"{"message":"Not found"}"#),
        ),
        (
            Some("ADMIN_API_BAD_ANSWER"),
            answer("400 Bad Request", absent),
        ),
        (Some("ADMIN_API_REFUSED"), answer("401 Unauthorized", "{}")),
        (
            Some("ADMIN_API_BROKEN"),
            answer("500 Internal Server Error", "<html>"),
        ),
    ] {
        let shown = text.clone();
        let api = api(move |path| {
            let known = path == "/a%20team/plugins/11111111-1111-4111-8111-111111111111";
            if known {
                text.clone()
            } else {
                answer("503 Elsewhere", path)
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
                .map(|f| f.code.to_string())
                .as_deref(),
            code,
            "{shown}"
        );
        entity.id = "../services/s".into();
        assert_eq!(
            api.put(&entity).await.unwrap_err().code,
            Code::BAD_ENTITY_ID
        );
    }
}

#[tokio::test]
async fn incomplete_counters_are_errors() {
    let counted =
        "kong_http_requests_total{code=\"500\"} 3\nkong_http_requests_total{code=\"200\"} 4\n";
    let half = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{counted}",
        2 * counted.len()
    );
    let long = format!("{counted}{}", "x".repeat(MAX_METRICS));
    for (expected, text) in [
        (Ok(Some((7, 3))), answer("200 OK", counted)),
        (Ok(None), answer("200 OK", "kong_datastore_reachable 1\n")),
        (
            Err("ADMIN_API_BAD_ANSWER"),
            answer("404 Not Found", counted),
        ),
        (
            Err("ADMIN_API_BROKEN"),
            answer("500 Internal Server Error", counted),
        ),
        (Err("ADMIN_API_BAD_ANSWER"), half),
        (Err("ADMIN_API_BAD_ANSWER"), answer("200 OK", &long)),
        (Err("ADMIN_API_UNREACHABLE"), String::new()),
    ] {
        let api = api(move |_| text.clone()).await;
        let answers = api.answers().await;
        let answers = answers
            .map(|a| a.map(|a| (a.answers(), a.server_errors)))
            .map_err(|f| f.code);
        assert_eq!(answers, expected.map_err(Code::parse));
    }
}

#[test]
fn plugins_loaded_without_the_list_are_recognized() {
    let root = |told: &str| Root {
        available: ["streamed", "key-auth"]
            .map(|name| (name.to_owned(), None))
            .into(),
        configured_plugins: Some(vec![told.to_owned()]),
        ..Root::default()
    };
    assert!(root("bundled").has_untold("key-auth", true));
    assert!(!root("bundled").has_untold("key-auth", false));
    assert!(root("mine").has_untold("streamed", false));
    assert!(!root("streamed").has_untold("streamed", false));
    assert!(!root("bundled").has_untold("gone", true));
}

#[tokio::test]
async fn a_comparison_needs_neither_all_consumers_nor_consumer_groups() {
    let api = api(|path| {
        match path
            .split_once("?size")
            .map_or(path, |(collection, _)| collection)
        {
            "/plugins" => answer(
                "200 OK",
                r#"{"data": [{"id": "p", "name": "acl", "consumer": {"id": "c1"}}]}"#,
            ),
            "/consumers/c1" => answer("200 OK", r#"{"id": "c1"}"#),
            "/consumers/ana" => answer("200 OK", r#"{"id": "c2", "username": "ana"}"#),
            "/consumers?custom_id=k" => {
                answer("200 OK", r#"{"data": [{"id": "c3", "custom_id": "k"}]}"#)
            }
            "/consumers" => answer("500 Internal Server Error", "too many"),
            "/consumer_groups" => answer("403 Forbidden", "{}"),
            _ => answer("404 Not Found", "{}"),
        }
    });
    let consumers = ["ana", "custom_id=k"].map(str::to_owned).into();
    let needs = kctl_kong_config::exchange::Needs {
        consumers,
        plugins: BTreeSet::new(),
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
    let secret = "opensesame".repeat(30);
    let said = format!(
        r#"{{"message":"schema violation (config.key: invalid value: {secret}; pin: 42; 3429)"}}"#
    );
    let api = api(move |_| answer("400 Bad Request", &said)).await;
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
