//! Sends random requests to every public RPC of a real member, over gRPC and REST, and to its
//! pages. No request may end a member or an agent, make one panic, or stay unanswered.
//!
//! A seed chooses the requests of one round, and each round gets a new cluster.

mod archives;
mod generator;
mod texts;
mod transport;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kctl_protocol::codes::Code;
use kctl_protocol::proto::DESCRIPTORS;
use kctl_tests::random::{SeededRng, env_number};
use kctl_tests::{Cluster, plugins, until};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use serde_json::Value;

use generator::Generator;
use transport::{Answer, Member};

const QUICK_SEED: u64 = 1;
const QUICK_REQUESTS: usize = 700;
const REQUESTS_OF_LONG_ROUND: usize = 3_000;
/// The generator then gets the ids of the newest operations.
const REQUESTS_BETWEEN_LOOKS: usize = 50;
/// The output names requests that take longer. That is no failure, because the machine may be busy.
const SLOW: Duration = Duration::from_secs(5);

/// These can take the node or the caller's access away. So they end a round, in this order.
const FINAL_METHODS: [&str; 3] = ["Decommission", "RotateAuthority", "Logout"];
const CALLS_OF_FINAL_METHOD: usize = 10;
/// These read nested data or start changes, so they get more requests than the others.
const FAVOURED_METHODS: [&str; 9] = [
    "Compare", "Forecast", "Rehearse", "Apply", "Start", "Install", "Set", "Upload", "Import",
];
const WEIGHT_OF_FAVOURED: usize = 5;

/// Codes which mean that a request broke something, or that the member waited for a timeout.
const FAILURES: [Code; 6] = [
    Code::INTERNAL,
    Code::UNREACHABLE,
    Code::NO_QUORUM,
    Code::AGENT_UNREACHABLE,
    Code::NODE_DEADLINE,
    Code::BAD_MESSAGE,
];

/// How often each method gave each code, or "OK".
type Tally = BTreeMap<String, BTreeMap<String, usize>>;

/// With `KCTL_TEST_FUZZ_SECONDS`, further rounds follow until that time has passed.
#[test]
fn random_requests_end_no_member_and_are_all_answered() {
    let duration = Duration::from_secs(env_number("KCTL_TEST_FUZZ_SECONDS", 0));
    let first_seed = env_number("KCTL_TEST_SEED", QUICK_SEED);
    let count = if duration.is_zero() {
        QUICK_REQUESTS
    } else {
        REQUESTS_OF_LONG_ROUND
    };

    let started = Instant::now();
    let mut tally = Tally::new();
    for seed in first_seed.. {
        println!("to replay: KCTL_TEST_SEED={seed} KCTL_TEST_FUZZ_SECONDS=1");
        Round::start(seed, &mut tally).run(count);
        let total: usize = tally.values().flat_map(BTreeMap::values).sum();
        println!("{total} requests answered in {:.0?}", started.elapsed());
        if started.elapsed() >= duration {
            break;
        }
    }

    for (method, codes) in &tally {
        println!("{method}: {codes:?}");
    }
    // Requests that never pass admission would test little.
    for method in ["ConfigService/Apply", "ArtifactService/Upload"] {
        assert!(tally[method].contains_key("OK"), "{method}");
    }
}

struct Round<'a> {
    cluster: Cluster,
    member: Member,
    generator: Generator,
    tally: &'a mut Tally,
    failures: Vec<String>,
}

impl<'a> Round<'a> {
    fn start(seed: u64, tally: &'a mut Tally) -> Self {
        let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
        for version in ["1.0.0", "1.1.0"] {
            let plugin = plugins::working(cluster.temp(), texts::PLUGIN, version);
            cluster.install_with(&plugin, &["--no-traffic-check"]).ok();
        }
        let member = Member::connect(&cluster);
        let mut generator = Generator::new(SeededRng(seed), &cluster);
        generator.learn(&cluster.json(&["plugin", "list"]));
        Self {
            cluster,
            member,
            generator,
            tally,
            failures: Vec::new(),
        }
    }

    fn run(mut self, count: usize) {
        let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
        let methods: Vec<MethodDescriptor> = pool
            .services()
            .filter(|service| service.package_name() == "kctl.v1")
            .flat_map(|service| Vec::from_iter(service.methods()))
            .collect();
        let weighted: Vec<_> = methods
            .iter()
            .flat_map(|method| std::iter::repeat_n(method, weight_of(method)))
            .collect();

        for sent in 0..count {
            if sent % REQUESTS_BETWEEN_LOOKS == 0 {
                self.generator
                    .learn(&self.cluster.json(&["operation", "list"]));
            }
            if self.generator.rng.below(10) == 0 {
                self.visit_page();
            } else {
                let method = *self.generator.rng.pick(&weighted);
                self.call(method);
            }
        }
        // The member and the agent still work together.
        until("the agent to answer", || {
            self.cluster
                .try_json(&["config", "list"])?
                .as_array()
                .cloned()
        });

        for name in FINAL_METHODS {
            let method = methods.iter().find(|method| method.name() == name);
            for _ in 0..CALLS_OF_FINAL_METHOD {
                self.call(method.unwrap());
            }
        }
        self.assert_no_panic();
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }

    fn call(&mut self, method: &MethodDescriptor) {
        let messages = self.generator.build_request(method);
        let started = Instant::now();
        // Once the authority is retired, only the open connection still trusts the member.
        let may_connect = !matches!(method.name(), "RotateAuthority" | "Logout");
        let answer = if may_connect && self.generator.rng.below(2) == 0 {
            self.member.call_rest(method, &messages)
        } else {
            let mut encoded = transport::encode(method, &messages);
            let is_corrupt = self.generator.maybe_corrupt(method, &mut encoded);
            match self.member.call_grpc(method, encoded) {
                // gRPC has this status for a message that cannot be decoded.
                Answer::Rejection(fault) if is_corrupt && fault.code == Code::INTERNAL => {
                    Answer::HttpError(400)
                }
                answer => answer,
            }
        };
        let name = format!("{}/{}", method.parent_service().name(), method.name());
        let request = Value::Array(messages);
        if started.elapsed() > SLOW {
            println!(
                "{name} took {:.0?}: {:.1000}",
                started.elapsed(),
                texts::abridge(&request).to_string()
            );
        }
        self.judge(name, &request, answer);
    }

    fn visit_page(&mut self) {
        let (path, form) = self.generator.build_visit();
        let answer = self.member.visit(&path, &form);
        self.judge("pages".into(), &serde_json::json!([path, form]), answer);
    }

    fn judge(&mut self, name: String, request: &Value, answer: Answer) {
        let describe = || format!("{name} {:.3000}", texts::abridge(request).to_string());
        let dev = self.cluster.dev_json();
        assert_ne!(dev["members"][0]["pid"], 0, "ended: {}", describe());
        assert_ne!(dev["nodes"][0]["agent_pid"], 0, "ended: {}", describe());

        let code = match answer {
            Answer::Success(body) => {
                self.generator.learn(&body);
                "OK".to_owned()
            }
            Answer::Rejection(fault) => {
                if FAILURES.contains(&fault.code) {
                    self.failures
                        .push(format!("{:.300}: {}", fault.to_string(), describe()));
                }
                fault.code.to_string()
            }
            Answer::HttpError(status) => {
                if status >= 500 {
                    self.failures.push(format!("{status}: {}", describe()));
                }
                status.to_string()
            }
            Answer::Missing(why) => panic!("no answer, {why}: {}", describe()),
        };
        *self.tally.entry(name).or_default().entry(code).or_default() += 1;
    }

    /// A panic in a task leaves its process running, so only the log shows it.
    fn assert_no_panic(&self) {
        for entry in std::fs::read_dir(self.cluster.dir.join("log")).unwrap() {
            let path = entry.unwrap().path();
            let log = String::from_utf8_lossy_owned(std::fs::read(&path).unwrap());
            let panic = log.find("panicked at").map(|start| &log[start..]);
            assert!(panic.is_none(), "{path:?}: {:.500}", panic.unwrap());
        }
    }
}

fn weight_of(method: &MethodDescriptor) -> usize {
    match method.name() {
        name if FINAL_METHODS.contains(&name) => 0,
        name if FAVOURED_METHODS.contains(&name) => WEIGHT_OF_FAVOURED,
        _ => 1,
    }
}
