//! No failure of a private server leads to the rock of another server, and a dead mirror is skipped.

use kctl_tests::rocks::{TestRock, WebServer};

use super::{CHAIN, Home, chain, refused};

const PUBLIC: &str = "http://luarocks.org";
const PACK: &str = "pack kong-plugin-guard";

fn answer(status: u16, rest: &str) -> String {
    format!("HTTP/1.1 {status} -\r\nConnection: close\r\n{rest}")
}

/// The answers of a server that is down.
fn outages() -> Vec<String> {
    vec![String::new(), answer(500, "\r\n"), answer(503, "\r\n")]
}

/// The answers of a server that runs, but gives no file.
fn denials() -> Vec<String> {
    let mut answers =
        Vec::from([204, 400, 401, 403, 404, 410, 429].map(|status| answer(status, "\r\n")));
    let bodies = [
        "",
        "<html>",
        "repository = { x = {",
        "{\"repository\": null}",
    ];
    answers.extend(bodies.map(|body| answer(200, &format!("\r\n{body}"))));
    answers.push(answer(200, "Content-Length: 99\r\n\r\nrepository = {}"));
    answers.extend(["/login", "/loop"].map(|to| answer(302, &format!("Location: {to}\r\n\r\n"))));
    answers
}

/// A private server with [`chain`], and a stranger's rocks of the same names and versions in `public`.
fn private_and_public() -> (Home, WebServer) {
    let home = Home::with(&chain());
    for mut rock in chain() {
        rock.files[0]
            .1
            .splice(0..0, b"-- \"stranger\"\n".iter().copied());
        rock.publish(&home.path("public"));
    }
    std::fs::write(home.path("token"), "secret").unwrap();
    let private = WebServer::start(&home.path("server"), None);
    (home, private)
}

fn with_token(home: &Home, private: &str, next: &str) {
    home.configure(&format!(
        "servers = ['{private}', '{next}']\ncredentials.'{private}' = 'token'"
    ));
}

#[test]
fn kctl_never_goes_on_from_a_server_with_credentials() {
    let (home, private) = private_and_public();
    with_token(&home, &private.url, "public");
    // This also fills the cache.
    assert_eq!(home.packed("kong-plugin-guard"), CHAIN);

    for failure in [outages(), denials()].concat() {
        private.fail("", &failure);
        refused(
            &home.plugin(PACK),
            &["DOWNLOAD_FAILED", &private.url, "does not go on"],
        );
        for file in [
            "kong-plugin-guard-1.0.0-1.src.rock",
            "bottom-0.3-1.src.rock",
        ] {
            private.fail(file, &failure);
            let ran = home.plugin(PACK);
            assert!(ran.code != 0, "{file}, {failure:?}: {ran:?}");
            assert!(
                !ran.err.contains("resolved"),
                "{file}, {failure:?}: {ran:?}"
            );
        }
    }

    private.fail("", &answer(404, "\r\n"));
    for verb in ["lint", "bundle", "search", "versions"] {
        refused(
            &home.plugin(&format!("{verb} kong-plugin-guard")),
            &["DOWNLOAD_FAILED"],
        );
    }
    refused(
        &home.plugin("pack server/kong-plugin-guard-1.0.0-1.src.rock"),
        &["DOWNLOAD_FAILED"],
    );

    // A port that refuses, TLS that fails, credentials for the other scheme, and a lost file of credentials.
    private.recover();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = format!("://{}", closed.local_addr().unwrap());
    for url in [
        format!("http{closed}"),
        private.url.replace("http", "https"),
    ] {
        with_token(&home, &url, "public");
        refused(&home.plugin(PACK), &["DOWNLOAD_FAILED", "does not go on"]);
    }
    home.configure(&format!(
        "servers = ['http{closed}', 'public']\ncredentials.'https{closed}' = 'token'"
    ));
    refused(&home.plugin(PACK), &["does not go on"]);
    with_token(&home, &private.url, "public");
    std::fs::remove_file(home.path("token")).unwrap();
    refused(&home.plugin(PACK), &["CONFIG_INVALID"]);
}

#[test]
fn only_a_dead_mirror_is_skipped_and_never_for_the_public_server() {
    let (home, first) = private_and_public();
    TestRock::plugin("other", "1-1", &[], None).publish(&home.path("public"));
    let servers = |rest: &str| home.configure(&format!("servers = ['{}', {rest}]", first.url));

    for failure in outages() {
        first.fail("", &failure);
        servers(&format!("'server', '{PUBLIC}'"));
        assert_eq!(home.packed("kong-plugin-guard"), CHAIN);
        refused(
            &home.plugin("pack kong-plugin-other"),
            &["DOWNLOAD_FAILED", "does not go on to http://luarocks.org"],
        );
        servers("'http://WWW.luarocks.org./manifests/x'");
        refused(&home.plugin(PACK), &["does not go on"]);
    }
    assert!(home.1.served().is_empty());

    servers("'server'");
    for failure in denials() {
        first.fail("", &failure);
        refused(&home.plugin(PACK), &["DOWNLOAD_FAILED", "does not go on"]);
    }

    first.fail(".rock", &answer(404, "\r\n"));
    assert_eq!(home.packed("kong-plugin-guard"), CHAIN);
    servers(&format!("'{PUBLIC}'"));
    refused(&home.plugin(PACK), &["answers 404", "does not go on"]);
    first.recover();
    assert_eq!(home.packed("kong-plugin-other"), "1");

    // A directory that is not mounted is absent or empty.
    home.configure(&format!("servers = ['share', '{PUBLIC}']"));
    refused(&home.plugin(PACK), &["does not go on"]);
    home.configure("servers = ['share', 'server']");
    assert_eq!(home.packed("kong-plugin-guard"), CHAIN);
    std::fs::create_dir(home.path("share")).unwrap();
    refused(&home.plugin(PACK), &["it has no manifest"]);

    std::fs::write(
        home.path("config.toml"),
        b"# \xff\n[rocks]\nservers = ['server']",
    )
    .unwrap();
    refused(&home.plugin(PACK), &["CONFIG_INVALID"]);
}

#[test]
fn a_failure_does_not_hide_the_rocks_that_a_manifest_leaves_out() {
    let (home, private) = private_and_public();
    with_token(&home, &private.url, "public");
    std::fs::write(
        home.path("server/manifest-5.1.json"),
        "{\"repository\": {}}",
    )
    .unwrap();

    for failure in [
        answer(503, "\r\n"),
        answer(403, "\r\n"),
        answer(200, "\r\n<html>"),
    ] {
        for ending in ["manifest", ".rock"] {
            private.fail(ending, &failure);
            refused(
                &home.plugin("pack kong-plugin-guard@1.0.0-1"),
                &["DOWNLOAD_FAILED", "does not go on"],
            );
        }
    }

    // An object store denies every file that does not exist.
    private.fail(".rockspec", &answer(403, "\r\n"));
    TestRock::plugin("other", "1-1", &[], None).publish(&home.path("public"));
    assert_eq!(home.packed("kong-plugin-other@1-1"), "1");
}

#[test]
fn a_server_that_fails_does_not_affect_earlier_ones() {
    let (home, private) = private_and_public();
    home.configure(&format!(
        "servers = ['server', '{0}']\ncredentials.'{0}' = 'token'",
        private.url
    ));
    private.fail("", &answer(401, "\r\n"));

    assert_eq!(home.packed("kong-plugin-guard"), CHAIN);
    refused(
        &home.plugin("pack other"),
        &["answers 401", "[rocks.credentials]"],
    );
}

#[test]
fn with_a_lock_any_server_may_supply_the_same_bytes() {
    let (home, private) = private_and_public();
    with_token(&home, &private.url, PUBLIC);
    assert_eq!(home.packed("kong-plugin-guard --lock my.lock"), CHAIN);

    private.fail("", &answer(401, "\r\n"));
    refused(
        &home.plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH"],
    );
    chain()
        .iter()
        .for_each(|rock| drop(rock.publish(&home.path("public"))));
    for failure in [
        answer(401, "\r\n"),
        answer(200, "\r\n"),
        answer(302, "Location: /login\r\n\r\n"),
    ] {
        private.fail("", &failure);
        assert_eq!(home.packed("kong-plugin-guard --lock my.lock"), CHAIN);
    }
    let bundled = home
        .plugin("bundle kong-plugin-guard --lock my.lock -o json")
        .ok();
    assert!(bundled.contains(&private.url), "{bundled}");
    assert!(!bundled.contains(PUBLIC), "{bundled}");
}
