//! Locks and bundles, and rockspecs that lead to their sources.

use kctl_package::rock::{md5, source_rock};
use kctl_shared::digest::Digest;
use kctl_tests::rocks::{TestRock, WebServer, publish, write_files};

use super::{CHAIN, Home, chain, refused};

#[test]
fn a_lock_gives_the_same_bytes_or_fails_with_its_name() {
    let home = Home::with(&chain());
    let server = home.path("server");
    let digest = Digest::of(&std::fs::read(server.join("bottom-0.3-1.src.rock")).unwrap()).hex();

    let first = home.plugin("pack kong-plugin-guard --lock my.lock");
    let row = first
        .err
        .lines()
        .find(|line| line.contains(&digest))
        .unwrap()
        .split_whitespace();
    assert_eq!(
        Vec::from_iter(row),
        [
            "bottom",
            "0.3-1",
            &format!("file://{}", server.display()),
            "MIT",
            &digest
        ]
    );

    TestRock::library("middle", "2.2-1", &[]).publish(&server);
    TestRock::plugin("guard", "1.1.0-1", &["middle"], None).publish(&server);
    assert_eq!(home.packed("kong-plugin-guard"), "1.1.0, middle 2.2-1");
    // Without a named server, that of the lock counts.
    home.configure("");
    assert_eq!(home.packed("kong-plugin-guard --lock my.lock"), CHAIN);

    let lock = std::fs::read(home.path("my.lock")).unwrap();
    for line in [
        "kong-plugin-guard 1.1.0",
        "other",
        "kong-plugin-guard --provided bottom",
    ] {
        refused(
            &home.plugin(&format!("pack {line} --lock my.lock")),
            &["LOCK_MISMATCH", "my.lock"],
        );
    }
    TestRock::library("bottom", "0.3-1", &["lua"]).publish(&server);
    refused(
        &home.plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH", "my.lock", &digest],
    );
    assert_eq!(std::fs::read(home.path("my.lock")).unwrap(), lock);
    refused(
        &home.plugin("pack kong-plugin-guard --lock config.toml"),
        &["config.toml cannot be read"],
    );
}

#[test]
fn a_command_that_wrote_a_lock_or_bundle_passes_it() {
    let home = Home::with(&chain());
    let guard = &chain()[0];
    TestRock::library("penlight", "1.14.0-1", &[]).publish(&home.path("server"));
    write_files(
        &home.path("local"),
        &[guard.files.clone(), vec![guard.rockspec()]].concat(),
    );

    refused(
        &home.plugin("pack ./absent --lock a.lock"),
        &["SOURCE_UNREADABLE"],
    );
    home.plugin("bundle kong-plugin-guard penlight --file x.tar --lock a.lock")
        .ok();
    assert_eq!(home.packed("x.tar"), CHAIN);
    assert_eq!(
        home.packed("kong-plugin-guard penlight --lock a.lock"),
        CHAIN
    );

    home.configure("");
    for _ in 0..2 {
        assert_eq!(home.packed("local --lock b.lock"), "1.0.0");
    }
}

#[test]
fn a_rockspec_is_followed_to_an_archive() {
    let home = Home::with(&chain()[1..]);
    let web = WebServer::start(&home.path("server"), None);
    let mut guard = chain().remove(0);
    let archive = source_rock(&guard.sources()).unwrap();
    publish(&home.path("server"), "v1.zip", &archive);
    let mut with_source = |source: String| {
        guard.source = source;
        let (file, text) = guard.rockspec();
        write_files(&home.path("downloads"), &[guard.rockspec()]);
        publish(&home.path("server"), &file, &text);
        file
    };

    with_source(format!(
        "url = '{}/v1.zip', md5 = '{}'",
        web.url,
        md5(b"other")
    ));
    refused(
        &home.plugin("pack kong-plugin-guard"),
        &["SHA256_MISMATCH", "MD5"],
    );
    with_source(format!(
        "url = 'file://{}'",
        home.path("server/v1.zip").display()
    ));
    refused(
        &home.plugin(&format!(
            "pack kong-plugin-guard --rocks-server {}",
            web.url
        )),
        &["is a local file"],
    );

    let file = with_source(format!("url = '{}/login'", web.url));
    refused(
        &home.plugin("pack kong-plugin-guard"),
        &[
            &file,
            "source.url",
            "web page",
            &format!("git+{}/login", web.url),
        ],
    );
    with_source(format!("url = '{}/manifest-5.1.json'", web.url));
    refused(
        &home.plugin("pack kong-plugin-guard"),
        &["NOT_AN_ARCHIVE", &file, "source.url"],
    );

    let file = with_source(format!("url = '{}/v1.zip'", web.url));
    let stranger = TestRock::plugin("guard", "0.1-1", &[], None);
    write_files(&home.path("downloads/other-project"), &stranger.files);
    assert_eq!(home.packed(&format!("downloads/{file}")), CHAIN);
    assert!(
        home.plugin(&format!("pack downloads/{file}"))
            .err
            .contains("/v1.zip")
    );
    assert_eq!(home.packed(&format!("{}/{file}", web.url)), CHAIN);
    assert_eq!(home.packed("kong-plugin-guard --lock my.lock"), CHAIN);
    publish(&home.path("server"), "v1.zip", &[archive, vec![0]].concat());
    refused(
        &home.plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH", "v1.zip", "my.lock"],
    );
}

#[test]
fn a_lock_keeps_the_commit_of_a_tag_and_a_bundle_needs_no_server() {
    let home = Home::with(&chain()[..2]);
    if !home.has("git") || !home.has("luarocks") {
        return;
    }
    let commit = |version: &str| {
        write_files(
            &home.path("bottom"),
            &TestRock::library("bottom", version, &[]).files,
        );
        for line in [
            "init",
            "add .",
            "-c user.name=a -c user.email=a@b commit -m a",
            "tag -f v1",
        ] {
            home.run("git", &format!("-C bottom {line}")).ok();
        }
    };
    commit("0.3-1");
    let source = format!(
        "url = 'git+file://{}', tag = 'v1'",
        home.path("bottom").display()
    );
    let (file, text) = TestRock {
        source,
        ..chain().remove(2)
    }
    .rockspec();
    publish(&home.path("server"), &file, &text);

    assert_eq!(home.packed("kong-plugin-guard --lock my.lock"), CHAIN);
    commit("moved");
    assert_eq!(
        home.packed("kong-plugin-guard"),
        "1.0.0, bottom moved, middle 2.1-1"
    );
    for file in ["a.tar", "b.tar", "c.tar.gz"] {
        home.plugin(&format!(
            "bundle kong-plugin-guard 1.0.0 --lock my.lock --file {file}"
        ))
        .ok();
    }
    let bundle = std::fs::read(home.path("a.tar")).unwrap();
    assert_eq!(bundle, std::fs::read(home.path("b.tar")).unwrap());

    ["server", "bottom"]
        .iter()
        .for_each(|name| std::fs::remove_dir_all(home.path(name)).unwrap());
    assert_eq!(home.packed("a.tar"), CHAIN);
    assert_eq!(home.packed("c.tar.gz --lock my.lock"), CHAIN);
    home.run("tar", "-xf a.tar --one-top-level=unpacked").ok();
    let install = format!(
        "install kong-plugin-guard --tree tree --only-server {}",
        home.path("unpacked").display()
    );
    home.run("luarocks", &install).ok();
    let installed = home.run("luarocks", "list --porcelain --tree tree").ok();
    assert_eq!(installed.lines().count(), 3, "{installed}");

    TestRock::library("middle", "2.1-1", &[]).publish(&home.path("unpacked"));
    home.run("tar", "-cf changed.tar -C unpacked .").ok();
    refused(
        &home.plugin("pack changed.tar"),
        &["SHA256_MISMATCH", "the lock in changed.tar"],
    );
}
