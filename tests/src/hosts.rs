//! Simulates several hosts on this machine: network namespaces with an address each, joined by a
//! bridge in another namespace. Nothing outside these namespaces changes.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// A set of hosts. Dropping it deletes the namespaces and kills every process in them.
#[derive(Debug)]
pub struct Hosts {
    namespace_prefix: String,
    count: u8,
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|e| format!("{command:?}: {e}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{command:?}: {}", stderr.trim()))
    }
}

fn ip(words: &str) -> Result<(), String> {
    run(Command::new("ip").args(words.split_whitespace()))
}

impl Hosts {
    /// Creates hosts 1 to `count`.
    ///
    /// # Errors
    /// If this machine does not allow it: no root, no iproute2, or no network namespaces. The text
    /// says why.
    pub fn new(count: u8) -> Result<Self, String> {
        // Tests of one executable can run in the same process.
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let namespace_prefix = format!(
            "kctl{}-{}",
            std::process::id(),
            NEXT_ID.fetch_add(1, Ordering::Relaxed)
        );
        let hosts = Self {
            namespace_prefix,
            count,
        };

        let switch = hosts.switch_namespace();
        ip(&format!("netns add {switch}"))?;
        ip(&format!(
            "-n {switch} link add br0 type bridge forward_delay 0"
        ))?;
        ip(&format!("-n {switch} link set br0 up"))?;

        // Each host gets a veth pair: `eth0` in its namespace, and a port on the bridge.
        for number in 1..=count {
            let host = hosts.namespace(number);
            ip(&format!("netns add {host}"))?;
            ip(&format!(
                "link add p{number} netns {switch} type veth peer name eth0 netns {host}"
            ))?;
            ip(&format!("-n {switch} link set p{number} master br0 up"))?;
            ip(&format!(
                "-n {host} addr add {}/24 dev eth0",
                hosts.address(number)
            ))?;
            ip(&format!("-n {host} link set eth0 up"))?;
            ip(&format!("-n {host} link set lo up"))?;
        }
        Ok(hosts)
    }

    fn switch_namespace(&self) -> String {
        format!("{}-sw", self.namespace_prefix)
    }

    fn namespace(&self, number: u8) -> String {
        format!("{}-{number}", self.namespace_prefix)
    }

    pub fn address(&self, number: u8) -> String {
        format!("10.99.0.{number}")
    }

    /// A command that runs on host `number`.
    pub fn command(&self, number: u8, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.namespace(number)])
            .arg(program);
        command
    }

    /// Disconnects host `number`. Open connections are not closed.
    pub fn disconnect(&self, number: u8) {
        ip(&format!(
            "-n {} link set p{number} down",
            self.switch_namespace()
        ))
        .unwrap();
    }

    /// Connects host `number` again.
    pub fn reconnect(&self, number: u8) {
        ip(&format!(
            "-n {} link set p{number} up",
            self.switch_namespace()
        ))
        .unwrap();
    }

    /// Drops everything that `from` sends to `to`; the other direction still works.
    pub fn drop_packets(&self, to: u8, from: u8) {
        let host = self.namespace(from);
        let address = self.address(to);
        // The sender gets a wrong MAC address for the receiver, so that no packet arrives.
        ip(&format!(
            "-n {host} neigh replace {address} lladdr 02:00:00:00:00:99 dev eth0 nud permanent"
        ))
        .unwrap();
    }

    pub fn restore_packets(&self, to: u8, from: u8) {
        ip(&format!(
            "-n {} neigh del {} dev eth0",
            self.namespace(from),
            self.address(to)
        ))
        .unwrap();
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for name in (1..=self.count)
            .map(|number| self.namespace(number))
            .chain([self.switch_namespace()])
        {
            if let Ok(pids) = Command::new("ip").args(["netns", "pids", &name]).output() {
                let pids = String::from_utf8_lossy(&pids.stdout);
                let _ = Command::new("kill")
                    .arg("-9")
                    .args(pids.split_whitespace())
                    .output();
            }
            let _ = ip(&format!("netns del {name}"));
        }
    }
}

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct HostProcess(pub Child);

impl Drop for HostProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
