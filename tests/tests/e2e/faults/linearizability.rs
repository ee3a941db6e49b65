//! Clients call members concurrently while members stop and restart. Afterwards the test checks that the history of the
//! calls is linearizable. `KCTL_TEST_SEED` chooses the calls, and `KCTL_TEST_ROUNDS` the number of histories (default
//! 5).

mod invalid_histories;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use kctl_control_plane::raft::{Consensus, ProposeError};
use kctl_tests::dice::{Dice, number};
use kctl_tests::history::{Call, CallResult, Event, Kind, Verdict, check, told};
use kctl_tests::members::Members;
use serde_json::json;
use tempfile::TempDir;

const CLIENTS: u64 = 6;
/// Minimum number of tries of each client, including tries without a running member.
const TRIES: u64 = 100;
/// Minimum number of answered calls of each client. On a busy machine most tries find no leader.
const ANSWERS: u64 = 20;
const PLUGINS: u64 = 3;
const NODES: u64 = 3;

/// The members that are running now.
type Doors = Arc<RwLock<Vec<Consensus>>>;

#[derive(Default)]
struct Record {
    events: Mutex<Vec<Event>>,
    /// The next free process number. A client takes a new one after a call with an unknown result, because that call
    /// may never end.
    processes: AtomicU64,
}

impl Record {
    fn push(&self, process: u64, kind: Kind) {
        self.events.lock().unwrap().push(Event { process, kind });
    }
}

fn some_call(dice: &mut Dice, unique: &str) -> Call {
    let node = |dice: &mut Dice| format!("n{}", dice.below(NODES)).parse().unwrap();
    let plugin = |dice: &mut Dice| format!("p{}", dice.below(PLUGINS)).parse().unwrap();
    match dice.below(10) {
        0..=3 => Call::Register {
            node: node(dice),
            boot: dice.below(30),
        },
        4..=6 => Call::Read { node: node(dice) },
        7 => Call::Start {
            operation: unique.into(),
            plugin: plugin(dice),
            request: unique.into(),
        },
        8 => Call::Release {
            plugin: plugin(dice),
        },
        _ => Call::Holder {
            plugin: plugin(dice),
        },
    }
}

/// Performs a call. Returns its result, or that it had no effect, or that this is unknown.
async fn ask(door: &Consensus, call: &Call) -> Kind {
    let Some(command) = call.command() else {
        return match door.linearizable().await {
            Ok(()) => Kind::Ok {
                told: door.with_state(|s| call.find(s)),
            },
            Err(_) => Kind::Fail,
        };
    };
    match door.propose(vec![command]).await {
        Ok(outcomes) => Kind::Ok {
            told: told(&outcomes[0]),
        },
        Err(ProposeError::NotLeader) => Kind::Fail,
        Err(_) => Kind::Info,
    }
}

async fn client(doors: Doors, record: Arc<Record>, mut dice: Dice, name: u64) {
    let mut process = record.processes.fetch_add(1, Ordering::Relaxed);
    let mut tries = 0;
    let mut answers = 0;
    while tries < TRIES || answers < ANSWERS {
        let call = some_call(&mut dice, &format!("o-{name}-{tries}"));
        tries += 1;
        // Mostly call the leader, and sometimes any member, which may still believe that it leads.
        let door = {
            let doors = doors.read().unwrap();
            match dice.below(8) {
                0 => doors.get(dice.below(3) as usize).cloned(),
                _ => doors
                    .iter()
                    .find(|d| d.watch_leadership().borrow().is_leader)
                    .cloned(),
            }
        };
        let Some(door) = door else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        record.push(process, Kind::Invoke { call: call.clone() });
        // A stopped member may never answer.
        let told = tokio::time::timeout(Duration::from_secs(2), ask(&door, &call)).await;
        let kind = told.unwrap_or(if call.command().is_some() {
            Kind::Info
        } else {
            Kind::Fail
        });
        let lost = kind == Kind::Info;
        answers += u64::from(matches!(kind, Kind::Ok { .. }));
        record.push(process, kind);
        if lost {
            process = record.processes.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(dice.below(25))).await;
    }
}

async fn history(seed: u64) -> Vec<Event> {
    let dir = TempDir::new().unwrap();
    let mut dice = Dice(seed);
    let mut members = Members::at(dir.path(), &Members::free_addresses(3), 50);
    members.start_all().await.unwrap();
    members.leader().await;
    let open = |members: &Members| {
        members
            .ids()
            .iter()
            .filter_map(|id| members.get(*id).cloned())
            .collect()
    };
    let doors = Doors::new(RwLock::new(open(&members)));
    let record = Arc::new(Record::default());
    let clients: Vec<_> = (0..CLIENTS)
        .map(|n| {
            tokio::spawn(client(
                doors.clone(),
                record.clone(),
                Dice(dice.below(u64::MAX)),
                n,
            ))
        })
        .collect();
    let done = Arc::new(AtomicBool::new(false));
    let all = tokio::spawn({
        let done = done.clone();
        async move {
            for client in clients {
                client.await.unwrap();
            }
            done.store(true, Ordering::Relaxed);
        }
    });
    while !done.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(200 + dice.below(400))).await;
        // Stop one member, mostly the leader, or sometimes all. Then start them again.
        let leader = members.leading().map(|(id, _)| id);
        let victims = match (dice.below(4), leader) {
            (0, _) => members.ids(),
            (1, _) | (_, None) => vec![1 + dice.below(3)],
            (_, Some(leader)) => vec![leader],
        };
        for id in &victims {
            members.stop(*id).await;
        }
        *doors.write().unwrap() = open(&members);
        tokio::time::sleep(Duration::from_millis(dice.below(300))).await;
        for id in victims {
            members.start(id).await.unwrap();
        }
        *doors.write().unwrap() = open(&members);
        // Mostly wait for a leader before the next stop. Otherwise a busy machine would have none for a long time.
        if dice.below(4) > 0 {
            members.leader().await;
        }
    }
    all.await.unwrap();
    // Every acknowledged write must still be there at the end.
    let leader = members.confirmed_leader().await;
    for n in 0..NODES {
        let call = Call::Read {
            node: format!("n{n}").parse().unwrap(),
        };
        let told: CallResult = leader.with_state(|s| call.find(s));
        record.push(u64::MAX, Kind::Invoke { call });
        record.push(u64::MAX, Kind::Ok { told });
    }
    drop(members);
    std::mem::take(&mut record.events.lock().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_histories_are_linearizable() {
    let (mut dice, seed) = Dice::seeded();
    let rounds = number("KCTL_TEST_ROUNDS", 5);
    let again = format!(
        "KCTL_TEST_ROUNDS={rounds} KCTL_TEST_SEED={seed} ./tests/run -P long -E 'test(/^faults::linearizability::/)'"
    );
    let mut ok = 0;
    let mut fail = 0;
    let mut info = 0;
    for _ in 0..rounds {
        let history = history(dice.below(u64::MAX)).await;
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
                "not linearizable: no order can continue with the calls of lines {stuck:?} of {0}\nsee: cargo run -p kctl-tests --bin history -- {0}\nagain: {again}",
                path.display()
            );
        }
    }
    println!("{ok} calls with a result, {fail} without effect, {info} unknown; {again}");
    assert!(ok > 100, "too few results, or no call failed; {again}");
    assert!(
        fail + info > 0,
        "too few results, or no call failed; {again}"
    );
}
