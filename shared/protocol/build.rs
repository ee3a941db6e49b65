//! Generates the enum `Code` and the table `CATALOGUE` from the text files in `src/errors/codes`.
//!
//! Each line of these files defines one code. The topic is optional:
//!
//! ```text
//! CODE | class, topic | what it means | why it happens | what to do
//! ```

use std::collections::BTreeSet;
use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

/// In the order in which `kctl explain` lists them.
const FAMILIES: [&str; 7] = [
    "kong", "agent", "package", "lint", "cluster", "config", "cli",
];

/// The word in the catalogue for each variant of `Class`.
const CLASSES: [(&str, &str); 9] = [
    ("general", "General"),
    ("not-found", "NotFound"),
    ("conflict", "Conflict"),
    ("unavailable", "Unavailable"),
    ("temporary", "Temporary"),
    ("unauthenticated", "Unauthenticated"),
    ("denied", "Denied"),
    ("exhausted", "Exhausted"),
    ("internal", "Internal"),
];

/// The word in the catalogue for each variant of `Topic`.
const TOPICS: [(&str, &str); 5] = [
    ("certificate", "Some(Topic::Certificate)"),
    ("conf-file", "Some(Topic::ConfFile)"),
    ("configs", "Some(Topic::Configs)"),
    ("rockspec", "Some(Topic::Rockspec)"),
    ("token", "Some(Topic::Token)"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("codes.rs"), generate()?)?;
    Ok(())
}

/// Returns the Rust source, or the file and line of the first mistake.
fn generate() -> Result<String, String> {
    let mut variants = String::new();
    let mut entries = String::new();
    let mut seen = BTreeSet::new();
    for family in FAMILIES {
        let path = format!("src/errors/codes/{family}.txt");
        println!("cargo:rerun-if-changed={path}");
        let text = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;

        for (number, line) in (1..).zip(text.lines()) {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let CatalogueLine {
                code,
                class,
                topic,
                means,
                why,
                todo,
            } = parse_line(line).map_err(|why| format!("{path}:{number}: {why}"))?;
            if !seen.insert(code.to_owned()) {
                return Err(format!("{path}:{number}: {code} is in the catalogue twice"));
            }

            variants += &format!("#[doc = {means:?}] {code} = {code:?},\n");
            entries += &format!(
                "CodeEntry {{ code: Code::{code}, class: Class::{class}, topic: {topic}, \
                 family: {family:?}, means: {means:?}, why: {why:?}, todo: {todo:?} }},\n"
            );
        }
    }

    Ok(format!(
        "open_enum! {{
            /// The stable code of an error, a warning or a reason to wait.
            #[allow(non_camel_case_types, reason = \"users and scripts know the codes in this form\")]
            pub enum Code {{ {variants} }}
        }}
        static CATALOGUE: &[CodeEntry] = &[{entries}];"
    ))
}

struct CatalogueLine<'a> {
    code: &'a str,
    /// The name of a variant of `Class`.
    class: &'static str,
    /// A Rust expression of type `Option<Topic>`.
    topic: &'static str,
    means: &'a str,
    why: &'a str,
    todo: &'a str,
}

fn parse_line(line: &str) -> Result<CatalogueLine<'_>, String> {
    let fields: Vec<&str> = line.split(" | ").map(str::trim).collect();
    let [code, class, means, why, todo] = fields[..] else {
        return Err("expected CODE | class | what it means | why it happens | what to do".into());
    };

    if !code
        .bytes()
        .all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_')
    {
        return Err(format!("{code} is not in SCREAMING_SNAKE_CASE"));
    }
    if let Some(text) = [means, why, todo].iter().find(|text| !text.ends_with('.')) {
        return Err(format!("no full stop ends: {text}"));
    }
    let (class, topic) = match class.split_once(", ") {
        Some((class, topic)) => (class, look_up_variant(&TOPICS, "topic", topic)?),
        None => (class, "None"),
    };
    Ok(CatalogueLine {
        code,
        class: look_up_variant(&CLASSES, "class", class)?,
        topic,
        means,
        why,
        todo,
    })
}

fn look_up_variant(
    known: &[(&str, &'static str)],
    what: &str,
    word: &str,
) -> Result<&'static str, String> {
    known
        .iter()
        .find(|(known, _)| *known == word)
        .map(|(_, variant)| *variant)
        .ok_or_else(|| {
            let words: Vec<&str> = known.iter().map(|(word, _)| *word).collect();
            format!("unknown {what} {word}; use one of: {}", words.join(", "))
        })
}
