//! Checks that a rockspec has the fields that LuaRocks accepts in its format.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use self::Shape::{Bool, Fields, Open, Table, Text, Texts};
use super::value::{Key, RockspecGlobals, RockspecValue};
use crate::error::{packing_error, quote_name};

/// What a field may hold.
#[derive(Clone, Copy)]
enum Shape {
    Text,
    Bool,
    /// Strings, under any key.
    Texts,
    /// These fields and no others.
    Fields(&'static [(&'static str, Shape)]),
    /// These fields, and any other.
    Open(&'static [(&'static str, Shape)]),
    /// Any table.
    Table,
}

/// (field, what it holds, the first format that has it)
const TOP_LEVEL_FIELDS: &[(&str, Shape, Format)] = &[
    ("rockspec_format", Text, V1_0),
    ("package", Text, V1_0),
    ("version", Text, V1_0),
    ("description", Fields(DESCRIPTION), V1_0),
    ("dependencies", Texts, V1_0),
    ("supported_platforms", Texts, V1_0),
    ("external_dependencies", Table, V1_0),
    ("source", Fields(SOURCE), V1_0),
    ("build", Open(BUILD), V1_0),
    (
        "hooks",
        Fields(&[("platforms", Table), ("post_install", Text)]),
        V1_0,
    ),
    ("deploy", Fields(&[("wrap_bin_scripts", Bool)]), V1_1),
    ("build_dependencies", Texts, V3_0),
    ("test_dependencies", Texts, V3_0),
    ("test", Open(&[("platforms", Table), ("type", Text)]), V3_0),
];
const DESCRIPTION: &[(&str, Shape)] = &[
    ("summary", Text),
    ("detailed", Text),
    ("homepage", Text),
    ("license", Text),
    ("maintainer", Text),
    ("labels", Texts),
    ("issues_url", Text),
];
const SOURCE: &[(&str, Shape)] = &[
    ("platforms", Table),
    ("url", Text),
    ("md5", Text),
    ("file", Text),
    ("dir", Text),
    ("tag", Text),
    ("branch", Text),
    ("module", Text),
    ("cvs_tag", Text),
    ("cvs_module", Text),
];
const BUILD: &[(&str, Shape)] = &[
    ("platforms", Table),
    ("type", Text),
    (
        "install",
        Fields(&[
            ("lua", Table),
            ("lib", Table),
            ("conf", Table),
            ("bin", Table),
        ]),
    ),
    ("copy_directories", Texts),
];

/// The major and minor number of `rockspec_format`.
type Format = (u32, u32);
const V1_0: Format = (1, 0);
const V1_1: Format = (1, 1);
const V3_0: Format = (3, 0);
const NEWEST: Format = (3, 1);

/// Checks the globals that `{stem}.rockspec` has set.
///
/// # Errors
/// `ROCKSPEC_INVALID`, in LuaRocks's terms.
pub(super) fn check_fields(stem: &str, globals: &RockspecGlobals) -> Result<(), Fault> {
    let file = format!("{stem}.rockspec");
    check_globals(globals).map_err(|why| {
        packing_error(
            Code::ROCKSPEC_INVALID,
            format!("{}: {why}", quote_name(&file)),
        )
    })
}

fn check_globals(globals: &RockspecGlobals) -> Result<(), String> {
    let format = read_format(globals)?;
    check_known_fields(globals, format)?;
    check_required_fields(globals, format)?;

    let version = globals
        .get("version")
        .and_then(RockspecValue::text)
        .unwrap_or_default();
    if !is_rock_version(version) {
        return Err(format!(
            "{} is not VERSION-REVISION, such as 1.0.0-1",
            quote_name(version)
        ));
    }
    Ok(())
}

fn read_format(globals: &RockspecGlobals) -> Result<Format, String> {
    let Some(value) = globals.get("rockspec_format") else {
        return Ok(V1_0);
    };
    let format = value
        .text()
        .and_then(parse_format)
        .ok_or("rockspec_format is not the version of a rockspec format, such as \"3.0\"")?;
    if format > NEWEST {
        let (major, minor) = format;
        return Err(format!("rockspec format {major}.{minor} is not known"));
    }
    Ok(format)
}

/// The shape of a top-level field; `None` if this format has no such field.
fn find_shape(name: &str, format: Format) -> Option<Shape> {
    TOP_LEVEL_FIELDS
        .iter()
        .find(|(field, _, since)| *field == name && *since <= format)
        .map(|(_, shape, _)| *shape)
}

/// Checks that the rockspec reads and sets only fields of its format, with the right types.
fn check_known_fields(globals: &RockspecGlobals, format: Format) -> Result<(), String> {
    // These are the globals that the rockspec has read without setting them.
    for name in &globals.undefined {
        if find_shape(name, format).is_none() {
            return Err(format!(
                "it reads {}, which is not defined in a rockspec",
                quote_name(name)
            ));
        }
    }

    for (name, value) in &globals.globals {
        let Some(shape) = find_shape(name, format) else {
            let (major, minor) = format;
            return Err(format!(
                "unknown field {} in rockspec format {major}.{minor}",
                quote_name(name)
            ));
        };
        check_shape(name, value, shape)?;
    }
    Ok(())
}

fn check_required_fields(globals: &RockspecGlobals, format: Format) -> Result<(), String> {
    let missing = |field: &str| format!("the field {field} is missing");
    for field in ["package", "version", "source"] {
        globals.get(field).ok_or_else(|| missing(field))?;
    }
    // Since format 3.0, LuaRocks has a default for `build`.
    if format < V3_0 {
        globals.get("build").ok_or_else(|| missing("build"))?;
    }
    globals
        .get("source")
        .and_then(|source| source.get("url"))
        .ok_or_else(|| missing("source.url"))?;
    Ok(())
}

fn parse_format(text: &str) -> Option<Format> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Whether the text is `VERSION-REVISION`, by LuaRocks's pattern `[%w.]+-[%d]+`.
fn is_rock_version(text: &str) -> bool {
    text.rsplit_once('-').is_some_and(|(version, revision)| {
        let is_word = !version.is_empty()
            && version
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'.');
        is_word && !revision.is_empty() && revision.bytes().all(|b| b.is_ascii_digit())
    })
}

fn check_shape(name: &str, value: &RockspecValue, shape: Shape) -> Result<(), String> {
    let wrong_type = |wanted: &str| Err(format!("{name} is a {}, not a {wanted}", value.kind()));
    match (shape, value) {
        (Text, RockspecValue::Text(_))
        | (Bool, RockspecValue::Bool(_))
        | (Table, RockspecValue::Table(_)) => Ok(()),
        (Text, _) => wrong_type("string"),
        (Bool, _) => wrong_type("boolean"),
        (Texts, RockspecValue::Table(entries)) => check_strings(name, entries),
        (Fields(fields) | Open(fields), RockspecValue::Table(entries)) => {
            let allows_unknown = matches!(shape, Open(_));
            check_table(name, entries, fields, allows_unknown)
        }
        _ => wrong_type("table"),
    }
}

/// Only `platforms`, which holds overrides for each system, may be something other than a string.
fn check_strings(name: &str, entries: &[(Key, RockspecValue)]) -> Result<(), String> {
    for (key, value) in entries {
        if value.text().is_none() && *key != Key::Name("platforms".into()) {
            return Err(format!(
                "{name} contains a {}, but only strings are allowed",
                value.kind()
            ));
        }
    }
    Ok(())
}

fn check_table(
    name: &str,
    entries: &[(Key, RockspecValue)],
    fields: &[(&str, Shape)],
    allows_unknown: bool,
) -> Result<(), String> {
    for (key, value) in entries {
        let field = match key {
            Key::Name(field) => field.clone(),
            Key::Index(at) => at.to_string(),
        };
        match fields.iter().find(|(f, _)| *f == field) {
            Some((_, shape)) => check_shape(&format!("{name}.{field}"), value, *shape)?,
            None if allows_unknown => {}
            None => return Err(format!("unknown field {} in {name}", quote_name(&field))),
        }
    }
    Ok(())
}
