//! Input that is meant to crash or stall a reader.

use std::time::{Duration, Instant};

use kctl_kong_config::deck::{DeckContents, DeckProblem, DeckSource, read};
use proptest::collection::vec;
use proptest::prelude::*;

use super::{cases, env};

/// Far more than any of these needs on a busy machine, and far less than a reader takes that
/// repeats its work.
const TIME_LIMIT: Duration = Duration::from_mins(1);

fn read_within_time_limit(bytes: &[u8]) -> Result<DeckContents, Vec<DeckProblem>> {
    let start = Instant::now();
    let result = read(&[DeckSource { name: "f", bytes }], &env);
    let beginning = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]);
    assert!(
        start.elapsed() < TIME_LIMIT,
        "{beginning}… took {:?}",
        start.elapsed()
    );
    result
}

#[test]
fn bombs_of_anchors_and_shared_configurations_are_rejected() {
    // Each anchor repeats the previous one ten times.
    let mut nested_anchors = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..20 {
        let before = format!("*a{}, ", level - 1).repeat(10);
        nested_anchors += &format!("a{level}: &a{level} [{before}]\n");
    }

    // 5,000 plugins share a configuration of 5,000 values.
    let shared_config = format!(
        "_format_version: \"3.0\"\n_plugin_configs: {{p: {{x: [{}]}}}}\nplugins:\n",
        "1, ".repeat(5000)
    );
    let shared_config = shared_config + &"- {name: x, _config: p}\n".repeat(5000);

    // 5,000 maps merge a map of 5,000 keys.
    let merge_keys = format!(
        "a: &a {{{}}}\nb:\n",
        (0..5000).map(|i| format!("k{i}: 1, ")).collect::<String>()
    );
    let merge_keys = merge_keys + &"- <<: *a\n".repeat(5000);

    for text in [nested_anchors, shared_config, merge_keys] {
        let problems = read_within_time_limit(text.as_bytes()).unwrap_err();
        assert!(
            problems[0].message.contains("a million copies"),
            "{problems:?}"
        );
    }
}

#[test]
fn deep_nesting_is_rejected_without_overflowing_the_stack() {
    let mut chain = String::from("a0: &a0 [x]\n");
    for level in 1..200 {
        chain += &format!("a{level}: &a{level} [*a{}]\n", level - 1);
    }
    let block: String = (0..2000)
        .map(|depth| format!("{:depth$}a:\n", ""))
        .collect();
    for text in [
        "a: ".to_owned() + &"[".repeat(100_000),
        "{a: ".repeat(100_000),
        "- ".repeat(100_000),
        block,
        chain,
    ] {
        let problems = read_within_time_limit(text.as_bytes()).unwrap_err();
        assert!(problems[0].message.contains("100 levels"), "{problems:?}");
    }
}

#[test]
fn long_repetitions_end_quickly() {
    for piece in [
        "a: 1\n",
        "- a\n",
        "\"",
        "'",
        "a ",
        ":",
        "? ",
        "#",
        "\n",
        " ",
        "\t",
        "&a ",
        "*a ",
        "!a ",
        "|\n ",
        "[a, ",
        "{a: 1}, ",
        "${{ ",
        "${{ \"",
        "${{ `",
        "${{ env \"DECK_CERT\" | indent 900 }}",
        "# ${{\n",
        "%TAG ! a\n",
        "---\n",
        "<<: {a: 1}\n",
    ] {
        let _ = read_within_time_limit(piece.repeat(10_000).as_bytes());
        let _ = read_within_time_limit(
            format!(
                "_format_version: \"3.0\"\nplugins:\n{}",
                piece.repeat(10_000)
            )
            .as_bytes(),
        );
    }
}

#[test]
fn a_file_with_a_mistake_in_every_line_gives_a_readable_number_of_problems() {
    let text = format!(
        "_format_version: \"3.0\"\nplugins:\n{}",
        "- nme: x\n".repeat(1000)
    );
    assert_eq!(
        read_within_time_limit(text.as_bytes()).unwrap_err().len(),
        100
    );
}

/// Pieces of real files in any order get further into the reader than random bytes.
fn pieces() -> impl Strategy<Value = String> {
    let pieces = prop::sample::select(vec![
        "_format_version: \"3.0\"\n",
        "plugins:\n",
        "- name: x\n",
        "  config:\n",
        "    a: 1\n",
        "services:\n",
        "  plugins:\n",
        "  - name: y\n",
        "_plugin_configs:\n",
        "  p: {a: 1}\n",
        "  _config: p\n",
        "&a ",
        "*a\n",
        "<<: ",
        "${{ env \"DECK_KEY\" }}",
        "${{",
        "}}",
        "[",
        "]",
        "{",
        "}",
        ": ",
        "\n",
        "  ",
        "'",
        "\"",
        "|\n",
        "é",
        "_info:\n",
        "_kctl: {plugins: [{name: x}]}\n",
        "  service: {id: 1}\n",
        "  id: x\n",
        "---\n",
        "!!str ",
        "? ",
        "\t",
        "\r",
    ]);
    vec(pieces, 0..40).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(cases(2000))]

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = read_within_time_limit(&bytes);
    }

    #[test]
    fn random_pieces_of_files_never_panic(text in pieces()) {
        if let Err(problems) = read_within_time_limit(text.as_bytes()) {
            prop_assert!(!problems.is_empty());
            let lines = text.replace('\r', "\n").split('\n').count();
            for problem in &problems {
                prop_assert!((1..=lines).contains(&problem.place.line), "{:?}", problems);
            }
        }
    }
}
