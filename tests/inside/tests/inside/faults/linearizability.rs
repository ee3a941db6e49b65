//! Clients call members concurrently while members stop and restart. Afterwards the test checks
//! that the history of the calls is linearizable. `KCTL_TEST_SEED` chooses the calls, and
//! `KCTL_TEST_ROUNDS` the number of histories (default 5).
//!
//! Events have Jepsen's names: a call is invoked, and ends as `Ok` (with a result), `Fail` (without
//! effect) or `Info` (with an unknown effect). A *process* is a number in the history under which a
//! client makes one call at a time.

mod invalid_histories;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use kctl_inside_tests::history::{Call, CallResult, Event, Kind, Verdict, check, to_call_result};
use kctl_inside_tests::raft_members::Members;
use kctl_raft::{Consensus, ProposeError};
use kctl_tests::daemon::free_addresses;
use kctl_tests::random::{SeededRng, env_number};
use serde_json::json;
use tempfile::TempDir;

const CLIENTS: u64 = 6;
/// Minimum number of tries of each client, including tries without a running member.
const MIN_TRIES: u64 = 100;
/// Minimum number of answered calls of each client. On a busy machine most tries find no leader.
const MIN_ANSWERS: u64 = 20;
/// Log entries between two snapshots.
const SNAPSHOT_EVERY: u64 = 50;
const PLUGINS: u64 = 3;
const NODES: u64 = 3;
/// The process number of the reads that end a history. No client reaches this number.
const FINAL_READER: u64 = u64::MAX;

/// The members that are running now.
type RunningMembers = Arc<RwLock<Vec<Consensus>>>;

/// Collects the events of all clients, in the order in which they happen.
#[derive(Default)]
struct Recorder {
    events: Mutex<Vec<Event>>,
    /// The next free process number. A client takes a new one after a call with an unknown result,
    /// because that call may never end.
    next_process: AtomicU64,
}

impl Recorder {
    fn push(&self, process: u64, kind: Kind) {
        self.events.lock().unwrap().push(Event { process, kind });
    }
}

/// Picks a call. Of ten, four write a node's boot counter and three read it. One starts an
/// operation, which locks a plugin; one registers a release; and one reads who holds the lock.
fn random_call(rng: &mut SeededRng, unique_id: &str) -> Call {
    let node = |rng: &mut SeededRng| format!("n{}", rng.below(NODES)).parse().unwrap();
    let plugin = |rng: &mut SeededRng| format!("p{}", rng.below(PLUGINS)).parse().unwrap();
    match rng.below(10) {
        0..=3 => Call::Register {
            node: node(rng),
            boot: rng.below(30),
        },
        4..=6 => Call::Read { node: node(rng) },
        7 => Call::Start {
            operation: unique_id.into(),
            plugin: plugin(rng),
            request: unique_id.into(),
        },
        8 => Call::Release {
            plugin: plugin(rng),
        },
        _ => Call::Holder {
            plugin: plugin(rng),
        },
    }
}

/// Performs a call. Returns its result, or that it had no effect, or that this is unknown.
async fn perform_call(member: &Consensus, call: &Call) -> Kind {
    let Some(command) = call.command() else {
        return match member.ensure_linearizable().await {
            Ok(()) => Kind::Ok {
                told: member.with_state(|s| call.read_from(s)),
            },
            Err(_) => Kind::Fail,
        };
    };
    match member.propose(vec![command]).await {
        Ok(outcomes) => Kind::Ok {
            told: to_call_result(&outcomes[0]),
        },
        Err(ProposeError::NotLeader) => Kind::Fail,
        Err(_) => Kind::Info,
    }
}

/// Mostly picks the leader, and sometimes any member, which may still believe that it leads.
fn pick_member(members: &[Consensus], rng: &mut SeededRng) -> Option<Consensus> {
    if rng.below(8) == 0 {
        return members.get(rng.below(3) as usize).cloned();
    }
    members
        .iter()
        .find(|member| member.watch_leadership().borrow().is_leader)
        .cloned()
}

/// Makes random calls, one at a time, and records the start and the end of each.
async fn run_client(
    running_members: RunningMembers,
    recorder: Arc<Recorder>,
    mut rng: SeededRng,
    name: u64,
) {
    let mut process = recorder.next_process.fetch_add(1, Ordering::Relaxed);
    let mut tries = 0;
    let mut answers = 0;
    while tries < MIN_TRIES || answers < MIN_ANSWERS {
        let call = random_call(&mut rng, &format!("o-{name}-{tries}"));
        tries += 1;
        let member = pick_member(&running_members.read().unwrap(), &mut rng);
        let Some(member) = member else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        recorder.push(process, Kind::Invoke { call: call.clone() });

        // A stopped member may never answer.
        let answer =
            tokio::time::timeout(Duration::from_secs(2), perform_call(&member, &call)).await;
        let is_write = call.command().is_some();
        let kind = match answer {
            Ok(kind) => kind,
            // A write that timed out may still take effect. A read never has an effect.
            Err(_) if is_write => Kind::Info,
            Err(_) => Kind::Fail,
        };
        let is_effect_unknown = kind == Kind::Info;
        if matches!(kind, Kind::Ok { .. }) {
            answers += 1;
        }
        recorder.push(process, kind);
        if is_effect_unknown {
            process = recorder.next_process.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(rng.below(25))).await;
    }
}

fn list_running(members: &Members) -> Vec<Consensus> {
    members
        .ids()
        .iter()
        .filter_map(|id| members.get(*id).cloned())
        .collect()
}

/// Stops some members for a moment, and keeps `running_members` up to date for the clients. Of four
/// calls, one stops all members, one stops a random member, and two stop the leader.
async fn restart_random_members(
    members: &mut Members,
    running_members: &RunningMembers,
    rng: &mut SeededRng,
) {
    let leader = members.current_leader().map(|(id, _)| id);
    let victims = match (rng.below(4), leader) {
        (0, _) => members.ids(),
        (2 | 3, Some(leader)) => vec![leader],
        // The members have the ids 1 to 3.
        _ => vec![1 + rng.below(3)],
    };
    for id in &victims {
        members.stop(*id).await;
    }
    *running_members.write().unwrap() = list_running(members);

    tokio::time::sleep(Duration::from_millis(rng.below(300))).await;
    for id in victims {
        members.start(id).await.unwrap();
    }
    *running_members.write().unwrap() = list_running(members);
}

/// Runs the clients to their end while members stop and restart, and returns their events.
async fn record_history(seed: u64) -> Vec<Event> {
    let dir = TempDir::new().unwrap();
    let mut rng = SeededRng(seed);
    let mut members = Members::new(dir.path(), &free_addresses(3), SNAPSHOT_EVERY);
    members.start_all().await.unwrap();
    members.leader().await;

    let running_members = RunningMembers::new(RwLock::new(list_running(&members)));
    let recorder = Arc::new(Recorder::default());
    let clients: Vec<_> = (0..CLIENTS)
        .map(|n| {
            tokio::spawn(run_client(
                running_members.clone(),
                recorder.clone(),
                SeededRng(rng.below(u64::MAX)),
                n,
            ))
        })
        .collect();
    let done = Arc::new(AtomicBool::new(false));
    let all_clients = tokio::spawn({
        let done = done.clone();
        async move {
            for client in clients {
                client.await.unwrap();
            }
            done.store(true, Ordering::Relaxed);
        }
    });

    while !done.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(200 + rng.below(400))).await;
        restart_random_members(&mut members, &running_members, &mut rng).await;

        // Mostly wait for a leader before the next stop. Otherwise a busy machine would have none
        // for a long time.
        if rng.below(4) > 0 {
            members.leader().await;
        }
    }
    all_clients.await.unwrap();

    // Every acknowledged write must still be there at the end.
    let leader = members.confirmed_leader().await;
    for n in 0..NODES {
        let call = Call::Read {
            node: format!("n{n}").parse().unwrap(),
        };
        let result: CallResult = leader.with_state(|s| call.read_from(s));
        recorder.push(FINAL_READER, Kind::Invoke { call });
        recorder.push(FINAL_READER, Kind::Ok { told: result });
    }
    drop(members);
    std::mem::take(&mut recorder.events.lock().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_histories_are_linearizable() {
    let (mut rng, seed) = SeededRng::from_env();
    let rounds = env_number("KCTL_TEST_ROUNDS", 5);
    let replay_command = format!(
        "KCTL_TEST_ROUNDS={rounds} KCTL_TEST_SEED={seed} ./tests/run -P long -E \
         'test(/^faults::linearizability::/)'"
    );
    let mut ok = 0;
    let mut fail = 0;
    let mut info = 0;

    for _ in 0..rounds {
        let history = record_history(rng.below(u64::MAX)).await;
        for event in &history {
            match event.kind {
                Kind::Ok { .. } => ok += 1,
                Kind::Fail => fail += 1,
                Kind::Info => info += 1,
                Kind::Invoke { .. } => {}
            }
        }
        if let Verdict::NotLinearizable { stuck, .. } = check(&history).unwrap() {
            let path = std::env::temp_dir().join(format!("kctl-history-{seed}.jsonl"));
            let lines: Vec<_> = history.iter().map(|e| json!(e).to_string()).collect();
            std::fs::write(&path, lines.join("\n")).unwrap();
            panic!(
                "not linearizable: no order can continue with the calls of lines {stuck:?} of \
                 {0}\n\
                 see: cargo run -p kctl-inside-tests --bin history -- {0}\n\
                 again: {replay_command}",
                path.display()
            );
        }
    }

    println!("{ok} calls with a result, {fail} without effect, {info} unknown; {replay_command}");
    // Without enough results, and some failures, the histories would prove little.
    assert!(ok > 100, "too few results; {replay_command}");
    assert!(fail + info > 0, "no call failed; {replay_command}");
}
