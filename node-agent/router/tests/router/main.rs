//! Compares the attribution of logged requests with the routes that a real Kong has chosen.
//!
//! A *recording* is a text with tables of routes, each followed by its lines of Kong's access log.
#![allow(clippy::unwrap_used)]

mod examples;
mod kong;
mod random;
mod replay;

use std::io::Write as _;
use std::{env, fs};

use kong::Kong;
use random::Generator;
use replay::replay;

const FLAVORS: [&str; 3] = ["traditional", "traditional_compatible", "expressions"];
const REQUESTS_PER_TABLE: usize = 50;
/// How many attributions of `recorded.txt` name a single route, in all formats together.
const EXACT_IN_SAMPLE: usize = 1_005;

#[test]
fn recorded_requests_count_for_their_routes() {
    let mut exact = 0;
    for (log, tally) in replay(include_str!("recorded.txt")) {
        assert!(tally.wrong.is_empty(), "{log}:\n{}", tally.wrong.join("\n"));
        exact += tally.exact;
    }
    // Counting every request for all routes would never be wrong either.
    assert!(exact >= EXACT_IN_SAMPLE, "only {exact} are exact");
}

#[test]
#[ignore = "needs a real Kong 3 in KCTL_TEST_KONG"]
fn random_requests_count_for_the_routes_that_kong_chooses() {
    let executable = env::var("KCTL_TEST_KONG").expect("KCTL_TEST_KONG names Kong's executable");
    let first_seed = read_number("KCTL_TEST_SEED", 0);
    let seeds = first_seed..first_seed + read_number("KCTL_TEST_TABLES", 200);
    let mut wrong = Vec::new();
    for flavor in FLAVORS {
        let mut kong = Kong::start(&executable, flavor);
        let recording: String = seeds
            .clone()
            .map(|seed| record_table(&mut kong, flavor, seed))
            .collect();
        if let Ok(path) = env::var("KCTL_TEST_RECORD") {
            let mut file = fs::File::options()
                .create(true)
                .append(true)
                .open(path)
                .unwrap();
            file.write_all(recording.as_bytes()).unwrap();
        }
        for (log, tally) in replay(&recording) {
            println!("{flavor}, {log}: {tally}");
            wrong.extend(tally.wrong.into_iter().take(5));
        }
    }
    assert!(
        wrong.is_empty(),
        "replay with KCTL_TEST_TABLES=1 and KCTL_TEST_SEED:\n{}",
        wrong.join("\n")
    );
}

fn record_table(kong: &mut Kong, flavor: &str, seed: u64) -> String {
    let mut generator = Generator::new(seed);
    let routes = generator.invent_routes(flavor, kong.version);
    kong.load(&routes, seed);

    let (major, minor) = kong.version;
    let mut lines = vec![format!("kong {major} {minor} {flavor} seed {seed}")];
    lines.extend(routes.iter().map(ToString::to_string));
    for _ in 0..REQUESTS_PER_TABLE {
        lines.push(kong.log_request(&generator.invent_request()));
    }
    lines.join("\n") + "\n\n"
}

fn read_number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| text.parse().unwrap())
}
