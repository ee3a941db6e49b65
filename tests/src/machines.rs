//! Empty machines without systemd: simulated hosts with their own processes, host name and system
//! directories.
//!
//! kctl uses its real default paths there, and nothing of this machine changes. If this machine
//! does not allow namespaces, the tests are skipped, unless `KCTL_TESTS_STRICT` is 1.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::cluster::{KctlOutput, kctl_binary};
use crate::hosts::{HostProcess, Hosts};
use crate::skip;

/// The script of a machine's process 1. `$1` is kctl, `$2` the host name and `$3` the shared
/// directory. It ends, with all other processes, when its input closes.
///
/// Each machine gets its own /tmp. Their Kongs have the same prefix, and an agent deletes all
/// scratch directories of its prefix.
const BOOT_SCRIPT: &str = r#"
mount -t tmpfs -o mode=755 run /run
touch /run/kctl && mount --bind "$1" /run/kctl
mkdir /run/shared && mount --bind "$3" /run/shared
mount -t tmpfs -o mode=1777 empty /tmp
mkdir "$3" && mount --bind /run/shared "$3"

cp -a /etc /run/etc
rm -rf /run/etc/kctl /run/etc/kong /run/etc/kong.conf
sed -i '/^kctl:/d' /run/etc/passwd /run/etc/group /run/etc/*shadow
mount --rbind /run/etc /etc
for directory in /var/lib /var/log /opt /usr/local; do mount -t tmpfs -o mode=755 empty $directory; done
mount -t tmpfs -o mode=700 empty ~root

mkdir /usr/local/bin
echo "$2" >/proc/sys/kernel/hostname
echo up
cat >/dev/null
"#;

/// What root's shell begins with. `HOME` is not exported, as under cloud-init.
const SHELL_PROFILE: &str = "umask 077; HOME=~root; PATH=$HOME/.cargo/bin:$PATH";

const KONG_CONF: &str = "database = postgres
pg_host = $SHARED/datastore
pg_database = kong
proxy_listen = 127.0.0.1:8000
admin_listen = 127.0.0.1:8001
status_listen = 127.0.0.1:8007
admin_gui_listen = off
nginx_main_worker_processes = 1
plugins = bundled";

/// Where a machine's kctl came from.
#[derive(Clone, Copy, Debug)]
pub enum Source {
    Archive,
    CargoInstall,
}

#[derive(Debug)]
pub struct Machines {
    /// Process 1 of each machine.
    inits: Vec<HostProcess>,
    pub hosts: Hosts,
    /// A directory that all machines see, as `$SHARED`.
    pub shared: TempDir,
}

impl Machines {
    /// Boots the machines `m1`, `m2`, …, one for each source.
    pub fn boot(sources: &[Source]) -> Option<Self> {
        let hosts = Hosts::new(u8::try_from(sources.len()).unwrap())
            .map_err(skip)
            .ok()?;
        let shared = tempfile::Builder::new()
            .prefix("kctl-machines-")
            .tempdir_in("/tmp")
            .unwrap();
        let mut machines = Self {
            inits: Vec::new(),
            hosts,
            shared,
        };

        for (number, source) in (1..).zip(sources) {
            let Some(init) = machines.spawn_init(number) else {
                skip("cannot create mount and process namespaces");
                return None;
            };
            machines.inits.push(init);
            machines.install_kctl(number, *source);
        }
        machines
            .sh(1, "chmod 755 \"$SHARED\"; mkdir \"$SHARED/datastore\"")
            .ok();
        Some(machines)
    }

    /// Runs [`BOOT_SCRIPT`] in new namespaces, and waits until the machine is up. Returns `None` if
    /// the script ends before that.
    fn spawn_init(&self, number: u8) -> Option<HostProcess> {
        let mut command = self.hosts.command(number, Path::new("unshare"));
        command.args(["--mount", "--uts", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-ec", BOOT_SCRIPT, "boot"]);
        command
            .arg(kctl_binary())
            .arg(format!("m{number}"))
            .arg(self.shared.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut init = HostProcess(command.spawn().unwrap());

        // The script prints a line once the machine is up.
        let stdout = init.0.stdout.take().unwrap();
        let is_up = BufReader::new(stdout).lines().next().is_some();
        is_up.then_some(init)
    }

    /// Mounts kctl at the path where an installation from `source` would put it.
    fn install_kctl(&self, number: u8, source: Source) {
        let bin = match source {
            Source::Archive => "/usr/local/bin",
            Source::CargoInstall => "$HOME/.cargo/bin",
        };
        let line = format!("mkdir -p {bin}; touch {bin}/kctl; mount --bind /run/kctl {bin}/kctl");
        self.sh(number, &line).ok();
    }

    /// Runs a command line as root on machine `number`, with a strict umask. Calling
    /// [`KctlOutput::ok`] on the result asserts that the command succeeded.
    pub fn sh(&self, number: u8, line: &str) -> KctlOutput {
        let init = self.inits[usize::from(number) - 1].0.id();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--uts", "--net", &format!("--target={init}")]);
        command.arg(format!("--pid=/proc/{init}/ns/pid_for_children"));
        command
            .args(["sh", "-ec", &format!("{SHELL_PROFILE}; {line}")])
            .env_clear()
            .stdin(Stdio::null());
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
            .env("SHARED", self.shared.path())
            .output()
            .unwrap()
            .into()
    }

    /// Installs kctl's simulated Kong, with its settings in the file `conf`. The Kongs of all
    /// machines share one database.
    pub fn install_kong(&self, number: u8, conf: &str) {
        self.sh(
            number,
            "umask 022; ln -s /run/kctl /usr/local/bin/kong; mkdir /etc/kong /usr/local/kong",
        )
        .ok();
        self.sh(number, &format!("umask 022; echo \"{KONG_CONF}\" >{conf}"))
            .ok();
    }

    /// Installs Kong and starts it from a shell.
    pub fn start_kong(&self, number: u8, conf: &str) {
        self.install_kong(number, conf);
        let start = format!("umask 022; kong start -c {conf} >/var/log/kong 2>&1");
        self.sh(
            number,
            &format!("{start} || {{ cat /var/log/kong; exit 1; }}"),
        )
        .ok();
    }

    /// Names, owners and modes of all files that kctl's `init` could create, and its configuration.
    pub fn footprint(&self, number: u8) -> String {
        // Leave out `admin-token`: a member deletes it at some time after the first login.
        let names = "find /etc /var/lib /var/log /usr/local/bin /opt ~ -maxdepth 2 \
            ! -name admin-token -printf '%p %u %m\\n' | sort";
        self.sh(
            number,
            &format!("{names}; cat /etc/passwd; cat /etc/kctl/*.toml 2>/dev/null || true"),
        )
        .ok()
    }

    /// The ids of the processes on machine `number` that run `program`.
    pub fn processes(&self, number: u8, program: &str) -> Vec<String> {
        let paths = self
            .sh(
                number,
                &format!("grep -las '^/usr/local/bin/{program}' /proc/[0-9]*/cmdline || true"),
            )
            .ok();
        paths
            .lines()
            .map(|path| path.split('/').nth(2).unwrap().to_owned())
            .collect()
    }
}
