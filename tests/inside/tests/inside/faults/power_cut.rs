//! Cuts the power of all members again and again, and checks that every acknowledged write
//! survives.
//!
//! The members' disk is an image behind a loop device. To simulate a cut, the test freezes the
//! members' process and copies the image. The copy has what reached the disk, but nothing that was
//! still on the way. The next members start from the copy.
//!
//! Each write raises the *start counter* (`boot`) of a node, so a lost write shows as a counter
//! that has fallen.
//!
//! `KCTL_TEST_CUTS` sets the number of cuts (default 20). A build with debug assertions also tests
//! a store that does not wait for its disk, to prove that the cuts find lost writes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kctl_inside_tests::raft_members::Members;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_state::state::Command as Change;
use kctl_state::state::model::NodeFacts;
use kctl_tests::daemon::free_addresses;
use kctl_tests::process::freeze;
use kctl_tests::random::env_number;
use kctl_tests::skip;
use kctl_tests::wait::record_observation;

// The environment variables that configure the members' process.
const DIR_VARIABLE: &str = "KCTL_POWER_DIR";
const ADDRESSES_VARIABLE: &str = "KCTL_POWER_ADDRESSES";
/// Nodes whose start counters are written again and again.
const NODES: u64 = 60;
const WRITERS: u64 = 8;
/// Acknowledged writes between two cuts.
const WRITES_BETWEEN_CUTS: usize = 150;

/// The highest start counter of each node.
type Counters = BTreeMap<String, u64>;

fn sh(command: &str) -> Result<(), String> {
    let output = Command::new("sh")
        .arg("-c")
        .arg(command)
        .output()
        .map_err(|e| e.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{command}: {stderr}"))
    }
}

/// A disk whose power can be cut.
struct Disk {
    dir: tempfile::TempDir,
}

impl Disk {
    fn new() -> Result<Self, String> {
        let disk = Self {
            dir: tempfile::Builder::new()
                .prefix("kctl-power-")
                .tempdir()
                .unwrap(),
        };
        let image = disk.image();
        fs::File::create(&image)
            .unwrap()
            .set_len(512 << 20)
            .unwrap();
        sh(&format!("mkfs.ext4 -q -F {}", image.display()))?;
        fs::create_dir(disk.mount_point()).unwrap();
        disk.mount()?;
        Ok(disk)
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("disk.img")
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    fn mount(&self) -> Result<(), String> {
        sh(&format!(
            "mount -o loop {} {}",
            self.image().display(),
            self.mount_point().display()
        ))
    }

    /// Copies the disk as it is at one moment. The kernel can write even while the writer is
    /// frozen, and a copy takes time. If the disk equals the finished copy, the copy shows the
    /// state of one moment.
    fn take_snapshot(&self) {
        let image = self.image().display().to_string();
        kctl_tests::until("the disk to stop changing", || {
            sh(&format!("cp --sparse=always {image} {image}.cut")).unwrap();
            sh(&format!("cmp -s {image} {image}.cut")).ok()
        });
    }

    /// Replaces the disk by the copy.
    fn restore_snapshot(&self) {
        // Any program that looks at all mounts makes this one busy for a moment.
        kctl_tests::until("the disk to be unmounted", || {
            record_observation(sh(&format!("umount {}", self.mount_point().display()))).ok()
        });
        fs::rename(self.dir.path().join("disk.img.cut"), self.image()).unwrap();
        self.mount().unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = sh(&format!("umount -l {}", self.mount_point().display()));
    }
}

/// Members in a process of their own. It prints `found NODE COUNTER` for each counter on the disk,
/// then `ready`, and then `acknowledged NODE COUNTER` for each write.
struct MemberProcess {
    process: Child,
    lines: Arc<Mutex<Vec<String>>>,
    reader: Option<std::thread::JoinHandle<()>>,
}

fn collect_lines(stdout: ChildStdout, lines: Arc<Mutex<Vec<String>>>) {
    for line in BufReader::new(stdout).lines().map_while(Result::ok) {
        lines.lock().unwrap().push(line);
    }
}

impl MemberProcess {
    /// `mutant` names a planted bug to switch on, or is empty.
    fn start(dir: &Path, addresses: &[String], mutant: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "--exact",
            "faults::power_cut::members_in_a_process_of_their_own",
            "--ignored",
            "--nocapture",
        ]);
        command
            .env(DIR_VARIABLE, dir)
            .env(ADDRESSES_VARIABLE, addresses.join(","))
            .env("KCTL_MUTANT", mutant);
        let mut process = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let stdout = process.stdout.take().unwrap();
        let lines = Arc::new(Mutex::new(Vec::new()));
        let shared_lines = lines.clone();
        let reader = Some(std::thread::spawn(move || {
            collect_lines(stdout, shared_lines)
        }));
        Self {
            process,
            lines,
            reader,
        }
    }

    fn has_ended(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    /// The counters in lines that begin with `word`.
    fn counters(&self, word: &str) -> Counters {
        let mut counters = Counters::new();
        for line in self.lines.lock().unwrap().iter() {
            let [first, node, boot] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };
            if first == word {
                let highest = counters.entry(node.to_owned()).or_default();
                *highest = boot.parse::<u64>().unwrap().max(*highest);
            }
        }
        counters
    }

    fn count_lines(&self, start: &str) -> usize {
        self.lines
            .lock()
            .unwrap()
            .iter()
            .filter(|l| l.starts_with(start))
            .count()
    }

    /// Kills the process, and returns the counters that it acknowledged.
    fn kill(mut self) -> Counters {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // Its last lines are still in the pipe.
        self.reader.take().unwrap().join().unwrap();
        self.counters("acknowledged")
    }
}

/// Cuts the power `cuts` times. Returns the number of acknowledged counters, or an error if one was
/// lost or the members did not start again.
fn run_power_cuts(disk: &Disk, cuts: u64, mutant: &str) -> Result<usize, String> {
    let addresses = free_addresses(3);
    let mut acknowledged = Counters::new();
    for cut in 0..=cuts {
        let mut members = MemberProcess::start(&disk.mount_point(), &addresses, mutant);
        kctl_tests::until("the members to start", || {
            (members.count_lines("ready") > 0 || members.has_ended()).then_some(())
        });
        if members.count_lines("ready") == 0 {
            let output = members.lines.lock().unwrap().join("\n");
            return Err(format!(
                "the members do not start after cut {cut}: {output}"
            ));
        }

        // Every write that was acknowledged before the last cut must be on the disk.
        let recovered = members.counters("found");
        let lost = acknowledged.iter().find(|(node, boot)| {
            recovered
                .get(*node)
                .is_none_or(|stored_boot| stored_boot < boot)
        });
        if let Some((node, boot)) = lost {
            members.kill();
            let now = recovered.get(node);
            return Err(format!(
                "{node} was acknowledged at {boot} and is at {now:?} after cut {cut}"
            ));
        }
        // The last round only checks the result of the last cut.
        if cut == cuts {
            members.kill();
            break;
        }

        // Let the members write for a while, then cut the power.
        kctl_tests::until("acknowledgements", || {
            assert!(!members.has_ended(), "{:?}", members.lines.lock().unwrap());
            (members.count_lines("acknowledged") >= WRITES_BETWEEN_CUTS).then_some(())
        });
        freeze(&members.process.id().into());
        disk.take_snapshot();
        acknowledged = members.kill();
        disk.restore_snapshot();
    }
    Ok(acknowledged.len())
}

fn disk_or_skip() -> Option<Disk> {
    match Disk::new() {
        Ok(disk) => Some(disk),
        Err(reason) => {
            skip(reason);
            None
        }
    }
}

#[test]
fn acknowledged_writes_survive_power_cuts_of_all_members() {
    let Some(disk) = disk_or_skip() else { return };
    let cuts = env_number("KCTL_TEST_CUTS", 20);
    let no_mutant = "";
    let counters = run_power_cuts(&disk, cuts, no_mutant).unwrap();
    println!("{cuts} cuts, {counters} counters acknowledged before the last one, none lost");
}

#[cfg(debug_assertions)]
#[test]
fn a_store_that_does_not_sync_loses_acknowledged_writes() {
    let Some(disk) = disk_or_skip() else { return };
    let outcome = run_power_cuts(
        &disk,
        env_number("KCTL_TEST_CUTS", 20),
        kctl_protocol::mutant::Mutant::NoFdatasync.name(),
    );
    println!("without syncing: {}", outcome.as_ref().unwrap_err());
}

/// Not a test, but the process that [`MemberProcess`] starts.
#[test]
#[ignore = "a part of the other tests here"]
fn members_in_a_process_of_their_own() {
    let Ok(dir) = std::env::var(DIR_VARIABLE) else {
        return;
    };
    let Ok(addresses) = std::env::var(ADDRESSES_VARIABLE) else {
        return;
    };
    let addresses: Vec<_> = addresses.split(',').map(str::to_owned).collect();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(run_members(Path::new(&dir), &addresses));
}

/// Prints a line with a single write, so that the pipe never has half a line.
fn print_line(line: &str) {
    std::io::stdout()
        .write_all(format!("{line}\n").as_bytes())
        .unwrap();
}

/// The write under test: it sets the node's start counter to `boot`.
fn register(node: u64, boot: u64) -> Change {
    let node = NodeId::parse(&format!("n{node}")).unwrap();
    let group = GroupName::parse("default").unwrap();
    Change::RegisterNode {
        node,
        group,
        nonce: "x".into(),
        boot,
        facts: NodeFacts::default(),
    }
}

/// Starts the members, prints the stored counters, and raises them until the process is killed.
async fn run_members(dir: &Path, addresses: &[String]) {
    // A snapshot every 100 entries, so that cuts also hit snapshots and purges.
    let mut members = Members::new(dir, addresses, 100);
    if let Err(fault) = members.start_all().await {
        return print_line(&format!("{fault}"));
    }

    let leader = members.confirmed_leader().await;
    let found: Vec<_> =
        leader.with_state(|s| s.nodes.iter().map(|(id, n)| (id.clone(), n.boot)).collect());
    for (node, boot) in &found {
        print_line(&format!("found {node} {boot}"));
    }
    print_line("ready");

    // Continue above all stored counters.
    let first = found.iter().map(|(_, boot)| *boot).max().unwrap_or(0) + 1;
    let members = Arc::new(members);
    let tasks = (0..WRITERS).map(|writer| {
        let members = members.clone();
        tokio::spawn(async move {
            for boot in first..u64::MAX {
                // Each node has one writer, so that its counters are acknowledged in order.
                for node in (writer..NODES).step_by(WRITERS as usize) {
                    // A busy machine may cause another election.
                    let leader = members.leader().await;
                    match leader.propose(vec![register(node, boot)]).await.as_deref() {
                        Ok([Ok(_)]) => print_line(&format!("acknowledged n{node} {boot}")),
                        other => print_line(&format!("refused n{node}: {other:?}")),
                    }
                }
            }
        })
    });
    let tasks: Vec<_> = tasks.collect();

    for task in tasks {
        drop(task.await);
    }
    tokio::time::sleep(Duration::from_mins(10)).await;
}
