//! Plugins that are given as a URL: redirects, size limits, checksums, proxies and signatures.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::digest::Digest;
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::plugins;

fn kctl(dir: &Path, args: &[&str]) -> KctlOutput {
    command(dir, args).output().unwrap().into()
}

/// A command without the proxy variables of this machine.
fn command(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(kctl_binary());
    command
        .args(args)
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir);
    command
}

/// Starts a server with a rock, a redirect to it, and URLs that fail. It ends with the test.
fn start_server(rock: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            // A client that has read enough closes the connection.
            let _ = answer_request(stream, &rock);
        }
    });
    address
}

fn answer_request(mut stream: TcpStream, rock: &[u8]) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let request_line = lines.next().transpose()?.unwrap_or_default();
    // Skip the headers.
    lines.map_while(Result::ok).find(String::is_empty);
    let head = |status: &str, headers: &str| {
        format!("HTTP/1.1 {status}\r\nConnection: close\r\n{headers}\r\n")
    };
    match request_line.split(' ').nth(1).unwrap_or_default() {
        "/latest" => {
            stream.write_all(head("302 Found", "Location: /probe-2.1.0-1.all.rock\r\n").as_bytes())
        }
        "/loop" => stream.write_all(head("302 Found", "Location: /loop\r\n").as_bytes()),
        "/endless.rock" => {
            stream.write_all(head("200 OK", "").as_bytes())?;
            // One MiB more than kctl accepts.
            let block = vec![b'x'; 1 << 20];
            (0..=MAX_ARTIFACT >> 20).try_for_each(|_| stream.write_all(&block))
        }
        "/probe-2.1.0-1.all.rock" => {
            stream.write_all(
                head("200 OK", &format!("Content-Length: {}\r\n", rock.len())).as_bytes(),
            )?;
            stream.write_all(rock)
        }

        // Only a proxy is asked for a whole URL.
        url if url.starts_with("http://") => {
            stream.write_all(head("502 Bad Gateway", "").as_bytes())
        }
        _ => stream.write_all(head("404 Not Found", "").as_bytes()),
    }
}

#[test]
fn a_plugin_can_be_given_as_a_url() {
    let temp = tempfile::tempdir().unwrap();
    let sources = plugins::working(temp.path(), "probe", "2.1.0");
    let packed = kctl(
        temp.path(),
        &["plugin", "pack", sources.to_str().unwrap(), "-o", "name"],
    );
    let rock = std::fs::read(temp.path().join(packed.stdout.trim())).unwrap();
    let digest = Digest::of(&rock).to_string();
    let server = start_server(rock);
    let lint = |path: &str, extra_args: &[&str]| {
        let url = format!("{server}{path}");
        kctl(
            temp.path(),
            &[&["plugin", "lint", &url], extra_args].concat(),
        )
    };

    for path in ["/probe-2.1.0-1.all.rock", "/latest"] {
        let output = lint(path, &["--sha256", &digest]);
        assert_eq!(output.code, 0, "{path}: {output:?}");
        assert!(output.stdout.contains("probe 2.1.0"), "{path}: {output:?}");
    }

    for (path, extra_args, code) in [
        (
            "/latest",
            &["--sha256", &Digest::of(b"other").to_string()][..],
            "SHA256_MISMATCH",
        ),
        ("/absent.rock", &[], "DOWNLOAD_FAILED"),
        ("/loop", &[], "DOWNLOAD_FAILED"),
        ("/endless.rock", &[], "ARCHIVE_TOO_LARGE"),
    ] {
        let output = lint(path, extra_args);
        assert_ne!(output.code, 0, "{path}: {output:?}");
        assert!(output.stderr.contains(code), "{path}: {output:?}");
        assert!(output.stdout.is_empty(), "{path}: {output:?}");
    }

    // `--sha256` applies to files too.
    let output = kctl(
        temp.path(),
        &[
            "plugin",
            "lint",
            packed.stdout.trim(),
            "--sha256",
            &Digest::of(b"other").to_string(),
        ],
    );
    assert!(output.stderr.contains("SHA256_MISMATCH"), "{output:?}");
}

#[test]
fn proxy_variables_follow_the_rules_of_curl() {
    struct Case<'a> {
        url: &'a str,
        variables: &'a [(&'a str, &'a str)],
        /// A part of kctl's error.
        expected: &'a str,
    }

    // The error shows who answered: the server lacks the file, and the proxy fails every request.
    const DIRECT: &str = "answers 404";
    const PROXIED: &str = "answers 502";
    let temp = tempfile::tempdir().unwrap();
    let server = start_server(Vec::new());
    let proxy = start_server(Vec::new());
    let proxy = proxy.as_str();
    let server_by_name = server.replace("127.0.0.1", "localhost");

    let cases = [
        Case {
            url: &server,
            variables: &[("http_proxy", proxy)],
            expected: PROXIED,
        },
        // An empty variable counts as unset, and a proxy needs no scheme.
        Case {
            url: &server,
            variables: &[
                ("http_proxy", ""),
                ("ALL_PROXY", proxy.trim_start_matches("http://")),
            ],
            expected: PROXIED,
        },
        // `HTTP_PROXY` in upper case is ignored, and `https_proxy` is only for HTTPS.
        Case {
            url: &server,
            variables: &[("HTTP_PROXY", proxy), ("https_proxy", proxy)],
            expected: DIRECT,
        },
        Case {
            url: &server,
            variables: &[("http_proxy", proxy), ("no_proxy", "*")],
            expected: DIRECT,
        },
        Case {
            url: &server,
            variables: &[("http_proxy", proxy), ("NO_PROXY", "repo.lan, 127.0.0.0/8")],
            expected: DIRECT,
        },
        // `no_proxy` takes precedence over `NO_PROXY`.
        Case {
            url: &server,
            variables: &[
                ("http_proxy", proxy),
                ("no_proxy", "10.0.0.0/8"),
                ("NO_PROXY", "*"),
            ],
            expected: PROXIED,
        },
        // Host names match in any case, and with a leading dot.
        Case {
            url: &server_by_name,
            variables: &[("http_proxy", proxy), ("no_proxy", "repo.lan .LocalHost")],
            expected: DIRECT,
        },
        // Neither a part of the name nor the address behind it matches.
        Case {
            url: &server_by_name,
            variables: &[("http_proxy", proxy), ("no_proxy", "host,127.0.0.1")],
            expected: PROXIED,
        },
        Case {
            url: &server,
            variables: &[("http_proxy", "me:secret@localhost:port")],
            expected: "http_proxy is not the address",
        },
    ];
    for Case {
        url,
        variables,
        expected,
    } in cases
    {
        let mut lint = command(
            temp.path(),
            &["plugin", "lint", &format!("{url}/absent.rock")],
        );
        let output: KctlOutput = lint
            .envs(variables.iter().copied())
            .output()
            .unwrap()
            .into();
        assert!(
            output.stderr.contains(expected),
            "{variables:?}: {output:?}"
        );
        assert!(
            !output.stderr.contains("secret"),
            "{variables:?}: {output:?}"
        );
    }
}

#[test]
fn an_install_finds_the_signature_that_was_made_for_its_url() {
    let cluster = Cluster::start(1, 1);
    let dir = cluster.temp();
    let output = kctl(
        dir,
        &[
            "plugin",
            "pack",
            plugins::working(dir, "probe", "2.1.0").to_str().unwrap(),
            "-o",
            "name",
        ],
    );
    let url = start_server(std::fs::read(dir.join(output.stdout.trim())).unwrap()) + "/latest";
    kctl(dir, &["plugin", "keygen", "--file", "ours"]).ok();
    cluster
        .kctl(&[
            "group",
            "set",
            "--signed-by",
            dir.join("ours.pub").to_str().unwrap(),
        ])
        .ok();

    kctl(dir, &["plugin", "sign", &url, "--key", "ours.key"]).ok();
    let mut install = command(dir, &["plugin", "install", &url, "--all-nodes"]);
    KctlOutput::from(
        install
            .env("KCTL_CONFIG", cluster.dir.join("kctl.toml"))
            .output()
            .unwrap(),
    )
    .ok();
}

#[test]
fn apply_installs_the_plugins_of_a_file_together_from_a_path_and_a_url() {
    let cluster = Cluster::start(1, 1);
    let dir = cluster.temp();
    let source = plugins::working(dir, "probe", "2.1.0");
    kctl(
        dir,
        &[
            "plugin",
            "pack",
            source.to_str().unwrap(),
            "--file",
            "served.rock",
        ],
    )
    .ok();
    let url = start_server(std::fs::read(dir.join("served.rock")).unwrap()) + "/latest";
    let apply = |version: &str| {
        let local = plugins::working(dir, "local", version);
        let file = dir.join("kong.yaml");
        let plugin_list = format!(
            "[{{name: probe, source: {url:?}}}, {{name: local, version: {version}, \
             source: {local:?}}}]"
        );
        std::fs::write(
            &file,
            format!("_format_version: \"3.0\"\n_kctl:\n  plugins: {plugin_list}\n"),
        )
        .unwrap();
        let mut apply = cluster.command(&["apply", "--yes", "-f"]);
        KctlOutput::from(
            apply
                .arg(file)
                .env("no_proxy", "127.0.0.1")
                .output()
                .unwrap(),
        )
        .ok();
    };
    let node = &cluster.nodes()[0];
    let reloads = cluster.sighup_count(node);

    apply("1.1.0");
    assert_eq!(cluster.loaded_versions("probe"), [Some("2.1.0".into())]);
    assert_eq!(cluster.loaded_versions("local"), [Some("1.1.0".into())]);
    assert_eq!(cluster.sighup_count(node), reloads + 1);

    apply("1.0.0");
    assert_eq!(cluster.loaded_versions("local"), [Some("1.0.0".into())]);
}
