//! Tests reading and writing decK files, and editing Kong's declarative files. This file has the
//! helpers that the modules share.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod deck {
    mod editing;
    mod gateway;
    mod hostile;
    mod mistakes;
    mod properties;
    mod reading;
    mod shapes;
    mod templates;
    mod writing;

    use kctl_kong_config::deck::{DeckContents, DeckProblem, DeckSource, read};
    use proptest::prelude::ProptestConfig;

    /// Runs `number` cases of a property, and 100 times as many in a release build.
    pub fn cases(number: u32) -> ProptestConfig {
        let cases = if cfg!(debug_assertions) {
            number
        } else {
            number * 100
        };
        ProptestConfig {
            cases,
            failure_persistence: None,
            ..ProptestConfig::default()
        }
    }

    /// Variables of the environment that the files of the tests use.
    pub fn env(name: &str) -> Option<String> {
        let values = [
            ("DECK_KEY", "s3cr3t"),
            ("DECK_PORT", "6379"),
            ("DECK_TLS", "true"),
            ("DECK_CERT", "-----BEGIN-----\nMIIB\n-----END-----\n"),
            ("DECK_EMPTY", ""),
            ("DECK_QUOTE", "it's"),
        ];
        values
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| (*value).to_owned())
    }

    pub fn read_all(files: &[(&str, &str)]) -> Result<DeckContents, Vec<DeckProblem>> {
        let sources: Vec<DeckSource> = files
            .iter()
            .map(|(name, text)| DeckSource {
                name,
                bytes: text.as_bytes(),
            })
            .collect();
        read(&sources, &env)
    }

    pub fn read_one(text: &str) -> Result<DeckContents, Vec<DeckProblem>> {
        read_all(&[("kong.yml", text)])
    }

    /// Reads `text` as the elements of a top-level `plugins` list. It begins in line 3 of the file.
    pub fn read_plugins(text: &str) -> Result<DeckContents, Vec<DeckProblem>> {
        read_one(&format!("_format_version: \"3.0\"\nplugins:\n{text}"))
    }

    /// The code, place and message of each problem.
    pub fn problem_lines(result: Result<DeckContents, Vec<DeckProblem>>) -> Vec<String> {
        result
            .unwrap_err()
            .iter()
            .map(|problem| format!("{} {problem}", problem.code))
            .collect()
    }
}
