//! Security headers, the check of `Host`, and caching.

use reqwest::StatusCode;
use reqwest::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, HOST, IF_NONE_MATCH, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};

use crate::fixture::{Server, client, view};

/// Value of the first `attribute="…"` that starts with `prefix`.
fn find_link<'a>(page: &'a str, prefix: &str) -> &'a str {
    let start = page.find(&format!("\"{prefix}")).unwrap() + 1;
    page[start..].split('"').next().unwrap()
}

#[tokio::test]
async fn every_response_has_security_headers() {
    let server = Server::start(view()).await;
    let page = server.text("/").await;
    for path in [
        "/",
        "/api/v1/status",
        "/events",
        "/nope",
        "/metrics",
        find_link(&page, "/assets/style-"),
    ] {
        let response = server.get(path).await;
        let csp = response.headers()[CONTENT_SECURITY_POLICY]
            .to_str()
            .unwrap();
        for directive in [
            "default-src 'none'",
            "script-src 'self'",
            "style-src 'self'",
            "connect-src 'self'",
            "img-src 'self'",
            "base-uri 'none'",
            "form-action 'self'",
            "frame-ancestors 'none'",
        ] {
            assert!(
                csp.split("; ").any(|p| p == directive),
                "{path}: {directive}"
            );
        }
        assert!(!csp.contains("unsafe"));
        assert_eq!(response.headers()[X_CONTENT_TYPE_OPTIONS], "nosniff");
        assert_eq!(response.headers()[REFERRER_POLICY], "no-referrer");
    }
}

#[tokio::test]
async fn the_page_works_under_its_content_security_policy() {
    let page = Server::start(view()).await.text("/").await;
    assert!(!page.contains(" style="));
    assert!(!page.contains("<style"));
    assert!(!page.contains(" onclick="));
    assert!(!page.contains("src=\"http"));
    assert!(!page.contains("src=\"//"));
}

#[tokio::test]
async fn assets_are_named_after_their_content_and_cached() {
    let server = Server::start(view()).await;
    let page = server.text("/").await;
    for (prefix, media) in [
        ("/assets/live-", "text/javascript"),
        ("/assets/style-", "text/css"),
        ("/assets/icon-", "image/svg+xml"),
    ] {
        let path = find_link(&page, prefix);
        let response = server.get(path).await;
        assert_eq!(response.status(), 200, "{path}");
        assert!(
            response.headers()["content-type"]
                .to_str()
                .unwrap()
                .starts_with(media)
        );
        assert!(
            response.headers()[CACHE_CONTROL]
                .to_str()
                .unwrap()
                .contains("immutable")
        );
        let etag = response.headers()[ETAG].clone();

        let revalidation = client()
            .get(format!("{}{path}", server.url))
            .header(IF_NONE_MATCH, etag);
        assert_eq!(
            revalidation.send().await.unwrap().status(),
            StatusCode::NOT_MODIFIED
        );
    }
    assert_eq!(server.get("/").await.headers()[CACHE_CONTROL], "no-store");
}

#[tokio::test]
async fn unknown_host_names_are_rejected_on_loopback() {
    let server = Server::start(view()).await;
    let client = client();
    for (host, status) in [
        ("localhost", 200),
        ("LOCALHOST:7000", 200),
        ("127.0.0.1:1", 200),
        ("[::1]:7000", 200),
        ("evil.example", 403),
        ("localhost.evil.example:80", 403),
        ("10.0.0.1", 403),
    ] {
        for path in ["/", "/api/v1/status", "/metrics"] {
            let response = client
                .get(format!("{}{path}", server.url))
                .header(HOST, host)
                .send()
                .await
                .unwrap();
            assert_eq!(response.status(), status, "{host} {path}");
            if status == 403 {
                assert!(response.text().await.unwrap().contains("HOST_NOT_ALLOWED"));
            }
        }
    }
}
