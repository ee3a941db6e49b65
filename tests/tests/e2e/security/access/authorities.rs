//! Authorities as companies have them, made by OpenSSL, and clients other than kctl.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, prepend};
use kctl_tests::until;

pub const EC: &str = "ecparam -name prime256v1 -genkey -out";
const RSA: &str = "genrsa -traditional -out";

fn openssl(desk: &Workstation, words: &str) -> KctlOutput {
    Command::new("openssl")
        .args(words.split_whitespace())
        .current_dir(desk.dir())
        .output()
        .unwrap()
        .into()
}

/// Writes `NAME.pem` and `NAME.key`. `key`: the command that makes the key. `more`: options of `openssl req`.
pub fn authority(desk: &Workstation, name: &str, key: &str, more: &str) {
    openssl(desk, &format!("{key} {name}.key")).ok();
    let subject = format!("/DC=com/DC=example/OU=a/OU=b/CN={name}");
    openssl(
        desk,
        &format!("req -x509 -key {name}.key -out {name}.pem -days 100 -subj {subject} {more}"),
    )
    .ok();
}

/// An authority below `root` that may certify no other one. Its file ends with the root.
fn intermediate(desk: &Workstation, name: &str, root: &str) {
    let more = format!(
        "-CA {root}.pem -CAkey {root}.key -addext basicConstraints=critical,CA:true,pathlen:0"
    );
    authority(desk, name, EC, &more);
    let read = |name: &str| fs::read_to_string(desk.dir().join(format!("{name}.pem"))).unwrap();
    fs::write(
        desk.dir().join(format!("{name}.pem")),
        read(name) + &read(root),
    )
    .unwrap();
}

pub fn member_with(desk: &Workstation, id: u64, name: &str) -> MemberFile {
    let [certificate, key] =
        ["pem", "key"].map(|ending| desk.dir().join(format!("{name}.{ending}")));
    let keys = format!("tls.ca_file = {certificate:?}\ntls.ca_key_file = {key:?}");
    MemberFile::write(desk.dir(), id, "https", &keys)
}

/// Whether OpenSSL, which trusts only `root`, gets the member's health check. `more`: options of `openssl s_client`.
fn is_healthy(desk: &Workstation, member: &MemberFile, root: &str, host: &str, more: &str) -> bool {
    let address = member.http.trim_start_matches("https://");
    let words = format!(
        "s_client -connect {address} -CAfile {root}.pem -verify_return_error -quiet {more}"
    );
    let mut client = Command::new("openssl");
    client
        .args(words.split_whitespace())
        .current_dir(desk.dir());
    let mut client = client
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _closed = write!(
        client.stdin.take().unwrap(),
        "GET /healthz HTTP/1.0\r\nHost: {host}\r\n\r\n"
    );
    String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).contains("alive")
}

#[test]
fn names_keys_and_constraints_of_other_tools_work() {
    let constrained = "-addext nameConstraints=critical,permitted;DNS:example.com,permitted;IP:127.0.0.0/255.0.0.0";
    for (key, more) in [
        (RSA, ""),
        (EC, constrained),
        ("genpkey -algorithm ed25519 -out", ""),
    ] {
        let desk = Workstation::default();
        authority(&desk, "ca", key, more);
        let member = member_with(&desk, 1, "ca");
        let _running = Daemon::member(&member.path);
        desk.login(&member);
        desk.kctl(&["status"]).ok();
        assert!(
            is_healthy(&desk, &member, "ca", "127.0.0.1", "-verify_ip 127.0.0.1"),
            "{key} {more}"
        );
    }
}

#[test]
fn an_authority_that_cannot_work_is_refused_with_the_reason() {
    for (more, then, reason) in [
        (
            "-addext basicConstraints=CA:false",
            "version",
            "is not a certificate authority",
        ),
        (
            "-addext keyUsage=digitalSignature",
            "version",
            "keyCertSign",
        ),
        (
            "-addext extendedKeyUsage=serverAuth",
            "version",
            "clientAuth",
        ),
        (
            "-addext nameConstraints=permitted;IP:10.0.0.0/255.0.0.0",
            "version",
            "do not permit 127.0.0.1",
        ),
        (
            "",
            "x509 -in ca.pem -key ca.key -days -1 -out ca.pem",
            "the clock here says",
        ),
        ("", "genrsa -out ca.key", "does not belong"),
        (
            "",
            "genrsa -aes256 -passout pass:secret -out ca.key",
            "has a password",
        ),
    ] {
        let desk = Workstation::default();
        authority(&desk, "ca", EC, more);
        openssl(&desk, then).ok();
        let member = member_with(&desk, 1, "ca");
        Daemon::member(&member.path).fails_with(reason);
        assert_eq!(
            fs::read_dir(&member.data_dir).unwrap().count(),
            0,
            "{reason}"
        );
    }
}

#[test]
fn an_intermediate_is_replaced_only_by_one_that_its_clients_accept() {
    let desk = Workstation::default();
    authority(&desk, "root", RSA, "");
    authority(&desk, "foreign", EC, "");
    ["first", "second"]
        .iter()
        .for_each(|name| intermediate(&desk, name, "root"));
    let member = member_with(&desk, 1, "first");
    let running = Daemon::member(&member.path);
    desk.login(&member);
    let rotate = |more: &str| {
        desk.kctl(
            &["cluster", "ca", "rotate"]
                .into_iter()
                .chain(more.split_whitespace())
                .collect::<Vec<_>>(),
        )
    };

    rotate("").fails_with("a path length of 0");
    rotate("--ca-file foreign.pem --ca-key-file foreign.key").fails_with("different roots");
    rotate("--ca-file second.pem --ca-key-file second.key").ok();
    running.until_said("renewed this member's certificate");
    rotate("--retire").ok();
    desk.kctl(&["status"]).ok();
    assert!(is_healthy(&desk, &member, "root", "localhost", ""));

    let token = desk
        .kctl(&["auth", "token", "create", "--role", "admin"])
        .ok();
    rotate("--ca-file foreign.pem --ca-key-file foreign.key --force").ok();
    until("the new root", || {
        is_healthy(&desk, &member, "foreign", "localhost", "").then_some(())
    });
    desk.kctl(&[
        "auth",
        "login",
        &member.grpc,
        "--ca-file",
        "foreign.pem",
        "--token",
        token.trim(),
    ])
    .ok();
}

#[test]
fn a_new_name_counts_from_the_next_start_also_with_tls_1_2() {
    let desk = Workstation::default();
    authority(&desk, "ca", EC, "");
    let member = member_with(&desk, 1, "ca");
    let running = Daemon::member(&member.path);
    desk.login(&member);
    let by_name = || {
        is_healthy(
            &desk,
            &member,
            "ca",
            "kctl.example.com",
            "-verify_hostname kctl.example.com",
        )
    };
    assert!(is_healthy(&desk, &member, "ca", "localhost", "-tls1_2"));
    assert!(!by_name());

    drop(running);
    prepend(&member.path, "tls.names = [\"kctl.example.com\"]");
    let _running = Daemon::member(&member.path);
    until("the name", || by_name().then_some(()));
}
