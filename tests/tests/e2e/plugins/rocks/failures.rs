//! What kctl does when a rocks server fails.
//!
//! Anyone can publish a rock with a private rock's name on a public server. So a failure of a
//! private server must not make kctl fall back to the next one. It skips only a mirror that is
//! down.
//!
//! `server.fail(suffix, response)` sends `response` for every path that ends with `suffix`.
//!
//! A [`Home`] is a working directory whose rocks server is the folder `server`. Its
//! `packed_versions` runs `kctl plugin pack`, and returns `PLUGIN_VERSION, MODULE VERSION, …`. The
//! usual test plugin, `guard`, needs the library `middle`, which needs `bottom`.

use kctl_tests::rocks::{TestRock, WebServer};

use super::{GUARD_VERSIONS, Home, assert_fails_with, guard_with_libraries};

const PUBLIC: &str = "http://luarocks.org";
const PACK: &str = "pack kong-plugin-guard";
/// The suffix that every path has.
const EVERY_PATH: &str = "";

/// A raw HTTP response. `rest` has further headers, the empty line, and the body.
fn http_response(status: u16, rest: &str) -> String {
    format!("HTTP/1.1 {status} -\r\nConnection: close\r\n{rest}")
}

/// The answers of a server that is down.
fn outage_responses() -> Vec<String> {
    vec![
        // The server closes the connection without an answer.
        String::new(),
        http_response(500, "\r\n"),
        http_response(503, "\r\n"),
    ]
}

/// The answers of a server that runs, but gives no file.
fn unusable_responses() -> Vec<String> {
    let mut answers =
        Vec::from([204, 400, 401, 403, 404, 410, 429].map(|status| http_response(status, "\r\n")));

    // Bodies that are not a manifest.
    let bodies = [
        "",
        "<html>",
        "repository = { x = {",
        "{\"repository\": null}",
    ];
    answers.extend(bodies.map(|body| http_response(200, &format!("\r\n{body}"))));

    // A body that ends before its announced length.
    answers.push(http_response(
        200,
        "Content-Length: 99\r\n\r\nrepository = {}",
    ));
    answers.extend(
        ["/login", "/loop"].map(|to| http_response(302, &format!("Location: {to}\r\n\r\n"))),
    );
    answers
}

/// A private server with the test rocks. The directory `public` has impostors with the same names
/// and versions.
fn start_private_server() -> (Home, WebServer) {
    let home = Home::with_rocks(&guard_with_libraries());
    for mut rock in guard_with_libraries() {
        let (_, source) = &mut rock.files[0];

        // `packed_versions` reads a module's first string, so it would report "impostor".
        source.splice(0..0, b"-- \"impostor\"\n".iter().copied());
        rock.publish(&home.path("public"));
    }
    std::fs::write(home.path("token"), "secret").unwrap();
    let private = WebServer::start(&home.path("server"), None);
    (home, private)
}

/// Configures two servers, with credentials for the first.
fn configure_with_token(home: &Home, private: &str, next: &str) {
    home.configure(&format!(
        "servers = ['{private}', '{next}']\ncredentials.'{private}' = 'token'"
    ));
}

#[test]
fn kctl_never_falls_back_from_a_server_with_credentials() {
    let (home, private) = start_private_server();
    configure_with_token(&home, &private.url, "public");
    // This also fills the cache.
    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);

    // Each failure ends the command, whether it hits every path, the plugin or a library.
    for failure in [outage_responses(), unusable_responses()].concat() {
        private.fail(EVERY_PATH, &failure);
        assert_fails_with(
            &home.kctl_plugin(PACK),
            &["DOWNLOAD_FAILED", &private.url, "does not go on"],
        );
        for file in [
            "kong-plugin-guard-1.0.0-1.src.rock",
            "bottom-0.3-1.src.rock",
        ] {
            private.fail(file, &failure);
            let output = home.kctl_plugin(PACK);
            assert_ne!(output.code, 0, "{file}, {failure:?}: {output:?}");
            assert!(
                !output.stderr.contains("resolved"),
                "{file}, {failure:?}: {output:?}"
            );
        }
    }

    // The other commands behave the same.
    private.fail(EVERY_PATH, &http_response(404, "\r\n"));
    for verb in ["lint", "bundle", "search", "versions"] {
        assert_fails_with(
            &home.kctl_plugin(&format!("{verb} kong-plugin-guard")),
            &["DOWNLOAD_FAILED"],
        );
    }
    assert_fails_with(
        &home.kctl_plugin("pack server/kong-plugin-guard-1.0.0-1.src.rock"),
        &["DOWNLOAD_FAILED"],
    );

    // A refused connection and a failed TLS handshake end the command too.
    private.recover();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = format!("://{}", closed.local_addr().unwrap());
    for url in [
        format!("http{closed}"),
        private.url.replace("http", "https"),
    ] {
        configure_with_token(&home, &url, "public");
        assert_fails_with(
            &home.kctl_plugin(PACK),
            &["DOWNLOAD_FAILED", "does not go on"],
        );
    }

    // Credentials for the HTTPS address also mark its HTTP address as private.
    home.configure(&format!(
        "servers = ['http{closed}', 'public']\ncredentials.'https{closed}' = 'token'"
    ));
    assert_fails_with(&home.kctl_plugin(PACK), &["does not go on"]);

    // A missing file of credentials is an error.
    configure_with_token(&home, &private.url, "public");
    std::fs::remove_file(home.path("token")).unwrap();
    assert_fails_with(&home.kctl_plugin(PACK), &["CONFIG_INVALID"]);
}

#[test]
fn only_a_dead_mirror_is_skipped_and_never_for_the_public_server() {
    let (home, first_server) = start_private_server();
    TestRock::plugin("other", "1-1", &[], None).publish(&home.path("public"));
    let set_later_servers =
        |rest: &str| home.configure(&format!("servers = ['{}', {rest}]", first_server.url));

    // A server that is down is skipped for a local mirror, but not for luarocks.org.
    for failure in outage_responses() {
        first_server.fail(EVERY_PATH, &failure);
        set_later_servers(&format!("'server', '{PUBLIC}'"));
        assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
        assert_fails_with(
            &home.kctl_plugin("pack kong-plugin-other"),
            &["DOWNLOAD_FAILED", "does not go on to http://luarocks.org"],
        );
        set_later_servers("'http://WWW.luarocks.org./manifests/x'");
        assert_fails_with(&home.kctl_plugin(PACK), &["does not go on"]);
    }
    assert!(home.proxy.take_requests().is_empty());

    // A server that answers with anything but a manifest is not skipped.
    set_later_servers("'server'");
    for failure in unusable_responses() {
        first_server.fail(EVERY_PATH, &failure);
        assert_fails_with(
            &home.kctl_plugin(PACK),
            &["DOWNLOAD_FAILED", "does not go on"],
        );
    }

    // A rock that is listed but missing may come from a mirror, but not from luarocks.org.
    first_server.fail(".rock", &http_response(404, "\r\n"));
    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
    set_later_servers(&format!("'{PUBLIC}'"));
    assert_fails_with(&home.kctl_plugin(PACK), &["answers 404", "does not go on"]);
    first_server.recover();
    assert_eq!(home.packed_versions("kong-plugin-other"), "1");

    // A missing directory, such as an unmounted share, counts as a server that is down. An empty
    // directory is an error.
    home.configure(&format!("servers = ['share', '{PUBLIC}']"));
    assert_fails_with(&home.kctl_plugin(PACK), &["does not go on"]);
    home.configure("servers = ['share', 'server']");
    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
    std::fs::create_dir(home.path("share")).unwrap();
    assert_fails_with(&home.kctl_plugin(PACK), &["it has no manifest"]);

    // An unreadable configuration does not fall back to the default server.
    std::fs::write(
        home.path("config.toml"),
        b"# \xff\n[rocks]\nservers = ['server']",
    )
    .unwrap();
    assert_fails_with(&home.kctl_plugin(PACK), &["CONFIG_INVALID"]);
}

/// A server can have rocks that its manifest does not list. If it fails while kctl looks for such a
/// rock, kctl must not conclude that the rock is absent and take the public one.
#[test]
fn a_failure_does_not_hide_the_rocks_that_a_manifest_leaves_out() {
    let (home, private) = start_private_server();
    configure_with_token(&home, &private.url, "public");
    std::fs::write(
        home.path("server/manifest-5.1.json"),
        "{\"repository\": {}}",
    )
    .unwrap();

    for failure in [
        http_response(503, "\r\n"),
        http_response(403, "\r\n"),
        http_response(200, "\r\n<html>"),
    ] {
        for ending in ["manifest", ".rock"] {
            private.fail(ending, &failure);
            assert_fails_with(
                &home.kctl_plugin("pack kong-plugin-guard@1.0.0-1"),
                &["DOWNLOAD_FAILED", "does not go on"],
            );
        }
    }

    // An object store answers 403 for a file that does not exist. So that answer to a guessed
    // rockspec does not keep kctl from the next server.
    private.fail(".rockspec", &http_response(403, "\r\n"));
    TestRock::plugin("other", "1-1", &[], None).publish(&home.path("public"));
    assert_eq!(home.packed_versions("kong-plugin-other@1-1"), "1");
}

#[test]
fn a_server_that_fails_does_not_affect_earlier_ones() {
    let (home, private) = start_private_server();
    home.configure(&format!(
        "servers = ['server', '{0}']\ncredentials.'{0}' = 'token'",
        private.url
    ));
    private.fail(EVERY_PATH, &http_response(401, "\r\n"));

    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
    assert_fails_with(
        &home.kctl_plugin("pack other"),
        &["answers 401", "[rocks.credentials]"],
    );
}

#[test]
fn with_a_lock_any_server_may_supply_the_same_bytes() {
    let (home, private) = start_private_server();
    configure_with_token(&home, &private.url, PUBLIC);
    assert_eq!(
        home.packed_versions("kong-plugin-guard --lock my.lock"),
        GUARD_VERSIONS
    );

    private.fail(EVERY_PATH, &http_response(401, "\r\n"));
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH"],
    );

    // Once the public server has the genuine rocks, they match the lock.
    for rock in &guard_with_libraries() {
        rock.publish(&home.path("public"));
    }
    for failure in [
        http_response(401, "\r\n"),
        http_response(200, "\r\n"),
        http_response(302, "Location: /login\r\n\r\n"),
    ] {
        private.fail(EVERY_PATH, &failure);
        assert_eq!(
            home.packed_versions("kong-plugin-guard --lock my.lock"),
            GUARD_VERSIONS
        );
    }

    let report = home
        .kctl_plugin("bundle kong-plugin-guard --lock my.lock -o json")
        .ok();
    assert!(report.contains(&private.url), "{report}");
    assert!(!report.contains(PUBLIC), "{report}");
}

#[test]
fn plain_http_needs_a_digest_and_carries_no_credentials() {
    let home = Home {
        trusts_network: false,
        ..Home::with_rocks(&[])
    };
    let rock = TestRock::plugin("guard", "1.0-1", &[], None).publish(&home.path("public"));
    let file = rock.file_name().unwrap().to_str().unwrap();
    let digest = kctl_protocol::digest::Digest::of(&std::fs::read(&rock).unwrap());
    let pack = |source: &str| home.kctl_plugin(&format!("pack {source} --file packed.rock"));

    for source in [
        format!("{PUBLIC}/{file}"),
        format!("kong-plugin-guard --rocks-server {PUBLIC}"),
        format!("http://me:secret@luarocks.org/{file} --sha256 {digest}"),
    ] {
        assert_fails_with(&pack(&source), &["INSECURE_ADDRESS", "--insecure"]);
    }
    assert!(home.proxy.take_requests().is_empty());
    pack(&format!("{PUBLIC}/{file} --sha256 {digest}")).ok();
}
