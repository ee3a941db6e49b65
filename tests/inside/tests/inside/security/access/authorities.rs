//! A member with a company's own certificate authority. OpenSSL creates the authorities, and also
//! plays a client other than kctl.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use kctl_tests::cluster::KctlOutput;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, prepend};
use kctl_tests::until;

// The OpenSSL commands that generate a key. The name of the file follows.
pub const GENERATE_EC_KEY: &str = "ecparam -name prime256v1 -genkey -out";
const GENERATE_RSA_KEY: &str = "genrsa -traditional -out";

fn openssl(workstation: &Workstation, command_line: &str) -> KctlOutput {
    Command::new("openssl")
        .args(command_line.split_whitespace())
        .current_dir(workstation.dir())
        .output()
        .unwrap()
        .into()
}

/// Writes an authority to `NAME.pem` and `NAME.key`. `options` are for `openssl req`.
pub fn write_authority(workstation: &Workstation, name: &str, key_command: &str, options: &str) {
    openssl(workstation, &format!("{key_command} {name}.key")).ok();
    let subject = format!("/DC=com/DC=example/OU=a/OU=b/CN={name}");
    openssl(
        workstation,
        &format!("req -x509 -key {name}.key -out {name}.pem -days 100 -subj {subject} {options}"),
    )
    .ok();
}

/// An authority below `root` that may certify no other one. Its file ends with the root.
fn write_intermediate(workstation: &Workstation, name: &str, root: &str) {
    let options = format!(
        "-CA {root}.pem -CAkey {root}.key -addext basicConstraints=critical,CA:true,pathlen:0"
    );
    write_authority(workstation, name, GENERATE_EC_KEY, &options);
    let read =
        |name: &str| fs::read_to_string(workstation.dir().join(format!("{name}.pem"))).unwrap();
    fs::write(
        workstation.dir().join(format!("{name}.pem")),
        read(name) + &read(root),
    )
    .unwrap();
}

/// Writes the configuration of a member that uses the authority `name`.
pub fn write_member_config(workstation: &Workstation, id: u64, name: &str) -> MemberFile {
    let [certificate, key] =
        ["pem", "key"].map(|ending| workstation.dir().join(format!("{name}.{ending}")));
    let keys = format!("tls.ca_file = {certificate:?}\ntls.ca_key_file = {key:?}");
    MemberFile::write(workstation.dir(), id, "https", &keys)
}

/// Whether OpenSSL, which trusts only `root`, gets the member's health check. `options` are for
/// `openssl s_client`.
fn is_healthy(
    workstation: &Workstation,
    member: &MemberFile,
    root: &str,
    host: &str,
    options: &str,
) -> bool {
    let address = member.http.trim_start_matches("https://");
    let command_line = format!(
        "s_client -connect {address} -CAfile {root}.pem -verify_return_error -quiet {options}"
    );
    let mut client = Command::new("openssl");
    client
        .args(command_line.split_whitespace())
        .current_dir(workstation.dir());
    let mut client = client
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _ = write!(
        client.stdin.take().unwrap(),
        "GET /healthz HTTP/1.0\r\nHost: {host}\r\n\r\n"
    );
    String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).contains("alive")
}

#[test]
fn names_keys_and_constraints_of_other_tools_work() {
    let constrained = "-addext nameConstraints=critical,\
        permitted;DNS:example.com,permitted;IP:127.0.0.0/255.0.0.0";
    for (key, options) in [
        (GENERATE_RSA_KEY, ""),
        (GENERATE_EC_KEY, constrained),
        ("genpkey -algorithm ed25519 -out", ""),
    ] {
        let workstation = Workstation::default();
        write_authority(&workstation, "ca", key, options);
        let member = write_member_config(&workstation, 1, "ca");
        let _running = Daemon::member(&member.path);
        workstation.login(&member);
        workstation.kctl(&["status"]).ok();
        assert!(
            is_healthy(
                &workstation,
                &member,
                "ca",
                "127.0.0.1",
                "-verify_ip 127.0.0.1"
            ),
            "{key} {options}"
        );
    }
}

#[test]
fn an_authority_that_cannot_work_is_refused_with_the_reason() {
    struct Case<'a> {
        /// Further options of `openssl req`, which creates the authority.
        options: &'a str,
        /// An OpenSSL command that then replaces the certificate or the key.
        damage: &'a str,
        /// A part of the member's error.
        reason: &'a str,
    }

    /// An OpenSSL command that changes no file.
    const NO_DAMAGE: &str = "version";

    let cases = [
        Case {
            options: "-addext basicConstraints=CA:false",
            damage: NO_DAMAGE,
            reason: "is not a certificate authority",
        },
        Case {
            options: "-addext keyUsage=digitalSignature",
            damage: NO_DAMAGE,
            reason: "keyCertSign",
        },
        Case {
            options: "-addext extendedKeyUsage=serverAuth",
            damage: NO_DAMAGE,
            reason: "clientAuth",
        },
        Case {
            options: "-addext nameConstraints=permitted;IP:10.0.0.0/255.0.0.0",
            damage: NO_DAMAGE,
            reason: "do not permit 127.0.0.1",
        },
        Case {
            options: "",
            damage: "x509 -in ca.pem -key ca.key -days -1 -out ca.pem",
            reason: "the clock here says",
        },
        Case {
            options: "",
            damage: "genrsa -out ca.key",
            reason: "does not belong",
        },
        Case {
            options: "",
            damage: "genrsa -aes256 -passout pass:secret -out ca.key",
            reason: "has a password",
        },
    ];
    for Case {
        options,
        damage,
        reason,
    } in cases
    {
        let workstation = Workstation::default();
        write_authority(&workstation, "ca", GENERATE_EC_KEY, options);
        openssl(&workstation, damage).ok();
        let member = write_member_config(&workstation, 1, "ca");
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
    let workstation = Workstation::default();
    write_authority(&workstation, "root", GENERATE_RSA_KEY, "");
    write_authority(&workstation, "foreign", GENERATE_EC_KEY, "");
    for name in ["first", "second"] {
        write_intermediate(&workstation, name, "root");
    }

    let member = write_member_config(&workstation, 1, "first");
    let member_process = Daemon::member(&member.path);
    workstation.login(&member);
    let rotate = |options: &str| {
        workstation.kctl(
            &["cluster", "ca", "rotate"]
                .into_iter()
                .chain(options.split_whitespace())
                .collect::<Vec<_>>(),
        )
    };

    // Only another intermediate below the same root is accepted.
    rotate("").fails_with("a path length of 0");
    rotate("--ca-file foreign.pem --ca-key-file foreign.key").fails_with("different roots");
    rotate("--ca-file second.pem --ca-key-file second.key").ok();
    member_process.wait_for_log("renewed this member's certificate");
    rotate("--retire").ok();
    workstation.kctl(&["status"]).ok();
    assert!(is_healthy(&workstation, &member, "root", "localhost", ""));

    // `--force` switches to another root, which clients must then be given.
    let token = workstation
        .kctl(&["auth", "token", "create", "--role", "admin"])
        .ok();
    rotate("--ca-file foreign.pem --ca-key-file foreign.key --force").ok();
    until("the new root", || {
        is_healthy(&workstation, &member, "foreign", "localhost", "").then_some(())
    });
    workstation
        .kctl(&[
            "auth",
            "login",
            &member.grpc,
            "--ca-file",
            "foreign.pem",
            "--token",
            token.trim(),
        ])
        .ok();
    // The token names the former root, so this login needs the stored authority.
    workstation
        .kctl(&["auth", "login", "--token", token.trim()])
        .ok();
}

#[test]
fn tls_1_2_works_and_a_new_host_name_is_served_after_a_restart() {
    let workstation = Workstation::default();
    write_authority(&workstation, "ca", GENERATE_EC_KEY, "");
    let member = write_member_config(&workstation, 1, "ca");
    let member_process = Daemon::member(&member.path);
    workstation.login(&member);
    let is_reachable_by_name = || {
        is_healthy(
            &workstation,
            &member,
            "ca",
            "kctl.example.com",
            "-verify_hostname kctl.example.com",
        )
    };
    assert!(is_healthy(
        &workstation,
        &member,
        "ca",
        "localhost",
        "-tls1_2"
    ));
    assert!(!is_reachable_by_name());

    drop(member_process);
    prepend(&member.path, "tls.names = [\"kctl.example.com\"]");
    let _running = Daemon::member(&member.path);
    until("the name", || is_reachable_by_name().then_some(()));
}
