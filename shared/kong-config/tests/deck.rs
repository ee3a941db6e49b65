//! decK files as users write them, and what kctl makes of them.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod deck {
    mod editing;
    mod hostile;
    mod laws;
    mod mistakes;
    mod reading;
    mod shapes;
    mod templates;
    mod writing;

    use kctl_kong_config::deck::{DeckContents, DeckProblem, Source, read};
    use proptest::prelude::ProptestConfig;

    /// Many more in release builds, for a thorough run.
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
        let sources: Vec<Source> = files
            .iter()
            .map(|(name, text)| Source {
                name,
                bytes: text.as_bytes(),
            })
            .collect();
        read(&sources, &env)
    }

    pub fn read_one(text: &str) -> Result<DeckContents, Vec<DeckProblem>> {
        read_all(&[("kong.yml", text)])
    }

    /// Reads plugins in a list at the top, below the first line.
    pub fn read_plugins(text: &str) -> Result<DeckContents, Vec<DeckProblem>> {
        read_one(&format!("_format_version: \"3.0\"\nplugins:\n{text}"))
    }

    /// The code, place and message of each problem.
    pub fn told(result: Result<DeckContents, Vec<DeckProblem>>) -> Vec<String> {
        result
            .unwrap_err()
            .iter()
            .map(|problem| format!("{} {problem}", problem.code))
            .collect()
    }
}
