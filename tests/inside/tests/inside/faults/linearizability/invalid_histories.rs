//! Tests the linearizability checker itself, on histories that no correct control plane produces.
//!
//! Each line of a history is an event of a client, whose number comes first:
//!
//! | Line | Meaning |
//! |---|---|
//! | `0? register n1 5` | Client 0 begins a call: node n1 registers with the boot counter 5 |
//! | `0! "accepted"` | Its call ends with this result |
//! | `0.` | Its call ends, and the effect is unknown |
//! | `0-` | Its call ends without effect |
//!
//! | Call | Meaning |
//! |---|---|
//! | `register NODE BOOT` | Stores the boot counter; `SUPERSEDED` if a higher one is stored |
//! | `read NODE` | Returns the stored boot counter, or `null` |
//! | `release PLUGIN` | Registers a release of the plugin |
//! | `start ID PLUGIN REQUEST` | Starts an operation that locks the plugin, or gets `PLUGIN_BUSY` |
//! | `holder PLUGIN` | Returns the id of the operation that locks the plugin |

use kctl_inside_tests::history::{Verdict, check, parse};

struct BrokenHistory {
    description: &'static str,
    lines: &'static [&'static str],
    /// The index of the wrong line.
    wrong_line: usize,
    /// The replacement for that line that makes the history linearizable.
    correction: &'static str,
}

/// Expands the short notation to the JSON lines that the checker reads.
fn expand_history(lines: &[&str]) -> String {
    lines.iter().map(|line| expand_event(line) + "\n").collect()
}

fn expand_event(line: &str) -> String {
    let process = &line[..1];
    let marker = &line[1..2];
    let words: Vec<_> = line[2..].split_whitespace().collect();
    match (marker, &words[..]) {
        ("!", [result]) => format!(r#"{{"process":{process},"type":"ok","told":{result}}}"#),
        (".", []) => format!(r#"{{"process":{process},"type":"info"}}"#),
        ("-", []) => format!(r#"{{"process":{process},"type":"fail"}}"#),
        ("?", [function, args @ ..]) => {
            let value = match (*function, args) {
                ("register", [node, boot]) => format!(r#"{{"node":"{node}","boot":{boot}}}"#),
                ("read", [node]) => format!(r#"{{"node":"{node}"}}"#),
                ("release" | "holder", [plugin]) => format!(r#"{{"plugin":"{plugin}"}}"#),
                ("start", [id, plugin, request]) => {
                    format!(r#"{{"operation":"{id}","plugin":"{plugin}","request":"{request}"}}"#)
                }
                _ => panic!("{line}"),
            };
            format!(r#"{{"process":{process},"type":"invoke","f":"{function}","value":{value}}}"#)
        }
        _ => panic!("{line}"),
    }
}

const BROKEN: [BrokenHistory; 12] = [
    BrokenHistory {
        description: "an acknowledged write is lost",
        lines: &[
            "0? register n1 5",
            r#"0! "accepted""#,
            "1? read n1",
            "1! null",
        ],
        wrong_line: 3,
        correction: "1! 5",
    },
    BrokenHistory {
        description: "a later read returns an older value",
        lines: &[
            "0? register n1 5",
            "1? read n1",
            "1! 5",
            "1? read n1",
            "1! null",
            r#"0! "accepted""#,
        ],
        wrong_line: 4,
        correction: "1! 5",
    },
    BrokenHistory {
        description: "a read returns a value before it is written",
        lines: &["1? read n1", "1! 5", "0? register n1 5", r#"0! "accepted""#],
        wrong_line: 1,
        correction: "1! null",
    },
    BrokenHistory {
        description: "a read returns a value that was never written",
        lines: &["0? register n1 5", r#"0! "accepted""#, "1? read n1", "1! 6"],
        wrong_line: 3,
        correction: "1! 5",
    },
    BrokenHistory {
        description: "a call without effect is visible",
        lines: &["0? register n1 5", "0-", "1? read n1", "1! 5"],
        wrong_line: 1,
        correction: "0.",
    },
    BrokenHistory {
        description: "an older boot is accepted after a newer one",
        lines: &[
            "0? register n1 5",
            r#"0! "accepted""#,
            "1? register n1 4",
            r#"1! "accepted""#,
        ],
        wrong_line: 3,
        correction: r#"1! "SUPERSEDED""#,
    },
    BrokenHistory {
        description: "an older boot is rejected before a newer one is registered",
        lines: &[
            "1? register n1 4",
            r#"1! "SUPERSEDED""#,
            "0? register n1 5",
            r#"0! "accepted""#,
        ],
        wrong_line: 1,
        correction: r#"1! "accepted""#,
    },
    BrokenHistory {
        description: "two operations lock one plugin",
        lines: &[
            "0? release p",
            r#"0! "accepted""#,
            "0? start a p ra",
            "1? start b p rb",
            r#"0! "accepted""#,
            r#"1! "accepted""#,
        ],
        wrong_line: 5,
        correction: r#"1! "PLUGIN_BUSY""#,
    },
    BrokenHistory {
        description: "a rejected operation locks the plugin",
        lines: &[
            "0? release p",
            r#"0! "accepted""#,
            "0? start a p ra",
            r#"0! "accepted""#,
            "1? start b p rb",
            r#"1! "PLUGIN_BUSY""#,
            "1? holder p",
            r#"1! "b""#,
        ],
        wrong_line: 7,
        correction: r#"1! "a""#,
    },
    BrokenHistory {
        description: "a repeated request is rejected",
        lines: &[
            "0? release p",
            r#"0! "accepted""#,
            "0? start a p ra",
            "0.",
            "1? start a p ra",
            r#"1! "PLUGIN_BUSY""#,
        ],
        wrong_line: 5,
        correction: r#"1! "accepted""#,
    },
    BrokenHistory {
        description: "an unknown call takes effect, is undone, and takes effect again",
        lines: &[
            "0? register n1 5",
            "0.",
            "1? read n1",
            "1! 5",
            "1? read n1",
            "1! null",
            "1? read n1",
            "1! 5",
        ],
        wrong_line: 5,
        correction: "1! 5",
    },
    BrokenHistory {
        description: "two readers see two writes in different orders",
        lines: &[
            "0? register n1 1",
            "1? register n2 1",
            "2? read n1",
            "2! 1",
            "2? read n2",
            "2! null",
            "3? read n2",
            "3! 1",
            "3? read n1",
            "3! null",
            r#"0! "accepted""#,
            r#"1! "accepted""#,
        ],
        wrong_line: 9,
        correction: "3! 1",
    },
];

#[test]
fn broken_histories_are_detected_and_corrected_ones_pass() {
    for broken in &BROKEN {
        let judge = |lines: &[&str]| check(&parse(&expand_history(lines)).unwrap()).unwrap();
        let verdict = judge(broken.lines);
        assert!(
            matches!(verdict, Verdict::NotLinearizable { .. }),
            "{}: {verdict:?}",
            broken.description
        );

        let mut corrected_lines = broken.lines.to_vec();
        corrected_lines[broken.wrong_line] = broken.correction;
        let verdict = judge(&corrected_lines);
        assert!(
            matches!(verdict, Verdict::Linearizable(_)),
            "corrected, {}: {verdict:?}",
            broken.description
        );
    }
}

#[test]
fn concurrent_and_unknown_calls_may_take_effect_or_not() {
    for read in ["null", "5", "7"] {
        let result = format!("2! {read}");
        let lines = [
            "0? register n1 5",
            "0.",
            "1? register n1 7",
            "2? read n1",
            &result,
        ];
        let verdict = check(&parse(&expand_history(&lines)).unwrap()).unwrap();
        assert!(
            matches!(verdict, Verdict::Linearizable(_)),
            "{read}: {verdict:?}"
        );
    }

    // One order fits all reads, but the search has to backtrack to find it.
    let lines = [
        "0? register n1 5",
        "1? register n1 7",
        "2? read n1",
        "2! 5",
        "2? read n1",
        "2! 7",
        "1! \"accepted\"",
        "0! \"accepted\"",
    ];
    assert!(matches!(
        check(&parse(&expand_history(&lines)).unwrap()),
        Ok(Verdict::Linearizable(_))
    ));
}

#[test]
fn malformed_histories_are_rejected() {
    for (lines, expected_text) in [
        (&["0! 1"][..], "has no call"),
        (&["0? read n1", "0? read n1"], "has a call already"),
        (
            &["0? register n1 1", "0.", "0? read n1"],
            "has a call already",
        ),
    ] {
        let error = check(&parse(&expand_history(lines)).unwrap()).unwrap_err();
        assert!(error.contains(expected_text), "{error}");
    }
    assert!(parse("{\"process\": 0}").unwrap_err().starts_with("line 1"));
    assert!(parse("\nnot json").unwrap_err().starts_with("line 2"));
}
