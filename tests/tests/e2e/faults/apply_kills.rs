//! Kills the command, the leader or an agent at each step of an `apply` that upgrades, configures
//! and removes. The change must end whole, or name what is missing.

use kctl_tests::pipeline::{Job, Pipeline};
use kctl_tests::process::kill;
use kctl_tests::{Cluster, exit_code, until};
use serde_json::{Value, json};

const STEPS: [&str; 3] = ["install", "configure", "remove"];

/// `strike` kills a process, and returns the command if that lives on.
fn kill_at_each_step(cluster: &Cluster, strike: impl Fn(Job) -> Option<Job>) {
    let pipeline = Pipeline(cluster);
    pipeline.commit(1);
    pipeline.apply(&[]).ok();
    for (index, kind) in STEPS.into_iter().enumerate() {
        let commit = index + 2;
        let id = cluster.json(&["status"])["changes"][0]["id"]
            .as_u64()
            .unwrap() as usize
            + 1;
        pipeline.commit(commit);
        let job = pipeline.spawn(&[]);
        let change =
            pipeline.wait_for_change(id, |change| change["steps"][index]["state"] != "pending");
        assert_eq!(change["steps"][index]["kind"], kind);
        let survivor = strike(job);

        let change = pipeline.wait_for_change(id, |change| change["outcome"] != "running");
        println!("killed at {kind}: {}", change["outcome"]);
        if let Some(job) = survivor {
            assert_reports_outcome(job, &change);
        }
        wait_for_restarts(cluster);
        if change["outcome"] != "succeeded" {
            assert_ne!(change["missing"], json!([]), "{change:#}");
            pipeline.apply(&[]).ok();
        }
        pipeline.assert_deployed(commit);
    }
}

fn assert_reports_outcome(job: Job, change: &Value) {
    let output = job.finish();
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(
        document["change"]["outcome"], change["outcome"],
        "{output:?}"
    );
    assert_eq!(
        output.code == exit_code::SUCCESS,
        change["outcome"] == "succeeded",
        "{output:?}"
    );
}

fn wait_for_restarts(cluster: &Cluster) {
    until("all processes to run", || {
        let members_run = cluster.members().iter().all(|member| member["pid"] != 0);
        let agents_run = cluster.nodes().iter().all(|node| node.agent_pid != 0);
        (members_run && agents_run).then_some(())
    });
    cluster.settle();
}

#[test]
fn a_change_outlives_its_command_at_each_step() {
    kill_at_each_step(&Cluster::start(1, 1), |job| {
        drop(job);
        None
    });
}

#[test]
fn a_change_and_its_command_outlive_the_leader_at_each_step() {
    let cluster = Cluster::start(3, 1);
    kill_at_each_step(&cluster, |job| {
        kill(&cluster.leader()["pid"]);
        Some(job)
    });
}

#[test]
fn a_change_outlives_an_agent_at_each_step() {
    let cluster = Cluster::start(1, 1);
    kill_at_each_step(&cluster, |job| {
        kill(&cluster.node("kong-1").agent_pid);
        Some(job)
    });
}
