//! Scratch Kongs share the memory and the processors of a container with the serving Kong.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{use_on_route, wait_until_served};
use kctl_tests::output::assert_contains;
use kctl_tests::{plugins, skip};

const NAME: &str = "golden";
const FILLS_MEMORY: &str =
    "local kept = {} while true do kept[#kept + 1] = ('x'):rep(1e6) .. #kept end";

/// A control group with the agent, and so with all scratch Kongs.
struct Container(PathBuf);

impl Container {
    /// `limits` has the file and its content, for each version of cgroups.
    fn enter(cluster: &Cluster, controller: &str, limits: [(&str, &str); 2]) -> Option<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let of_version_1 = root.join(controller);
        let parent = if of_version_1.is_dir() {
            &of_version_1
        } else {
            root
        };
        let container = Self(parent.join(format!("kctl-test-{}", uuid::Uuid::now_v7())));
        let is_limited = fs::create_dir(&container.0).is_ok()
            && limits
                .iter()
                .any(|(file, limit)| fs::write(container.0.join(file), limit).is_ok());
        if !is_limited {
            skip("this user cannot limit a control group");
            return None;
        }
        let agent = cluster.node("kong-1").agent_pid;
        fs::write(container.0.join("cgroup.procs"), agent.to_string()).unwrap();
        Some(container)
    }

    fn has_seen_kill(&self) -> bool {
        let texts = ["memory.oom_control", "memory.events"]
            .map(|file| fs::read_to_string(self.0.join(file)).unwrap_or_default());
        !texts.concat().lines().any(|line| line == "oom_kill 0")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // Only an empty group can be deleted.
        let pids = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            let _has_ended = fs::write(self.0.with_file_name("cgroup.procs"), pid);
        }
        let _was_never_created = fs::remove_dir(&self.0);
    }
}

fn start_serving() -> Cluster {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, "1.0.0"))
        .ok();
    use_on_route(&cluster, NAME);
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
}

#[test]
fn a_release_that_allocates_without_end_fails_before_the_kernel_kills() {
    let cluster = start_serving();
    let limits = [("memory.limit_in_bytes", "400M"), ("memory.max", "400M")];
    let Some(container) = Container::enter(&cluster, "memory", limits) else {
        return;
    };

    let in_request = format!("function Handler:access() {FILLS_MEMORY} end");
    for (version, code, expected) in [
        ("2.0.0", in_request.as_str(), "REHEARSAL_FAILED"),
        ("3.0.0", FILLS_MEMORY, "PREFLIGHT_FAILED"),
    ] {
        let release = plugins::with_code(cluster.temp(), NAME, version, code);
        cluster.install_without_lint(&release).fails_with(expected);
    }
    assert!(!container.has_seen_kill());
}

#[test]
fn under_a_quota_scratch_kongs_have_a_low_priority_and_more_time() {
    let cluster = start_serving();
    let limits = [("cpu.cfs_quota_us", "25000"), ("cpu.max", "25000 100000")];
    let Some(_container) = Container::enter(&cluster, "cpu", limits) else {
        return;
    };

    // One request takes longer than a rehearsal allows on a whole processor. The 19th field of
    // `stat` is the niceness.
    let code = r#"function Handler:access()
        if not Handler.has_slept then Handler.has_slept = true; ngx.sleep(6) end
        local file = assert(io.open("/proc/self/stat"))
        local niceness = file:read("*a"):match("%) " .. ("%S+ "):rep(16) .. "(%S+)")
        file:close()
        assert(tonumber(niceness) > 0)
    end"#;
    let release = plugins::with_code(cluster.temp(), NAME, "2.0.0", code);
    let output = cluster.install_with(&release, &["--dry-run", "--rehearse", "--accept=slower"]);
    let report = output.ok();
    assert_contains(&report, "the request now waits 6 s");
}
