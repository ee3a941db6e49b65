//! kctl orders rock versions, and evaluates constraints on them, exactly as LuaRocks does.

use std::io::Write as _;
use std::process::{Command, Stdio};

use kctl_rocks::{Requirement, RockVersion};
use proptest::prelude::*;

fn satisfies(version: &str, constraint: &str) -> bool {
    Requirement::parse(&format!("x {constraint}"))
        .unwrap()
        .matches(&RockVersion::parse(version).unwrap())
}

#[test]
fn constraints_hold_as_in_luarocks() {
    for (version, constraint, expected) in [
        ("1.0.0-1", "== 1.0", false),
        ("1.2.0-3", "1.2.0", true),
        ("1.2.0-3", "1.2.0-1", false),
        ("1.2.0-3", "!= 1.2", true),
        ("1.2.0-3", "> 1.2.0", false),
        ("1.2.0-1", ">= 1.2.0-2", false),
        ("3.0rc1-2", "== 3.0-rc1", true),
        ("5.1-1", "== 5.1.0", false),
        ("1.7.6-1", "~> 1.7.5-1", false),
        ("1.7.5-2", "~> 1.7.5-1", false),
        ("1.7.6-3", "~> 1.7", true),
        ("1.8.0-1", "~> 1.7", false),
        ("3.0rc1-2", "~> 3.0", true),
        ("3.0rc1-2", ">= 3.0", false),
        ("scm-1", ">= 9", true),
        ("1.0b-1", "> 1.0", true),
        ("1.5-1", "@>=1, <2 ~= 1.4", true),
    ] {
        assert_eq!(
            satisfies(version, constraint),
            expected,
            "{version} {constraint}"
        );
    }
}

#[test]
fn a_requirement_is_normalized_and_an_invalid_one_is_rejected() {
    assert_eq!(
        Requirement::parse("User/Lua-X = 1").unwrap().to_string(),
        "user/lua-x == 1"
    );
    for text in ["x ^1.2", "x => 1", "x >=", "", "a/../x"] {
        assert_eq!(Requirement::parse(text), None, "{text}");
    }
}

const OPERATORS: [&str; 7] = ["<", "<=", "==", "~=", ">=", ">", "~>"];

/// Prints for each line `A B` a digit for each operator: whether `A` satisfies the constraint with
/// `B`.
const COMPARE_SCRIPT: &str = r#"
local vers = require "luarocks.core.vers"
for line in io.lines() do
  local a, b = line:match "(%S+) (%S+)"
  for _, op in ipairs { "<", "<=", "==", "~=", ">=", ">", "~>" } do
    io.write(vers.match_constraints(vers.parse_version(a), { { op = op, version = b } }) and 1 or 0)
  end
  io.write "\n"
end"#;

/// Runs [`COMPARE_SCRIPT`] on the pairs. Returns its lines, or `None` if this Lua cannot run it.
fn ask_luarocks(lua: &str, pairs: &[(String, String)]) -> Option<Vec<String>> {
    let mut command = Command::new(lua);
    command
        .args(["-e", COMPARE_SCRIPT])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let lines: String = pairs.iter().map(|(a, b)| format!("{a} {b}\n")).collect();
    child.stdin.take()?.write_all(lines.as_bytes()).ok()?;
    let output = child
        .wait_with_output()
        .ok()
        .filter(|output| output.status.success())?;
    Some(
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(str::to_owned)
            .collect(),
    )
}

#[test]
fn versions_compare_as_in_the_real_luarocks() {
    // Few digits, so that many pairs are equal in their first parts.
    const VERSION: &str = "(0|1|2|10|scm|dev|v1)([._-]?(0|1|2|01|rc|pre|beta|alpha|cvs|b|RC)){0,3}";
    let Some(lua) = ["lua5.1", "lua", "luajit"]
        .into_iter()
        .find(|lua| ask_luarocks(lua, &[]).is_some())
    else {
        return kctl_tests::skip("there is no Lua with LuaRocks");
    };

    // On a server every version has a revision; in a constraint it may have one.
    let pair = (VERSION, "-[0-2]", VERSION, "(-[0-2])?")
        .prop_map(|(a, revision_a, b, revision_b)| (a + &revision_a, b + &revision_b));

    proptest!(ProptestConfig::with_cases(20), |(pairs in prop::collection::vec(pair, 1..500))| {
        let expected = ask_luarocks(lua, &pairs).unwrap();
        prop_assert_eq!(expected.len(), pairs.len());
        for ((a, b), expected) in pairs.iter().zip(expected) {
            let actual = OPERATORS.map(|operator| {
                let is_satisfied = satisfies(a, &format!("{operator} {b}"));
                if is_satisfied { "1" } else { "0" }
            });
            prop_assert_eq!(actual.concat(), expected, "{} and {}", a, b);

            // `compare` is LuaRocks' order, in which different versions can be equal. `Ord` must
            // agree with it for all other pairs.
            let a = RockVersion::parse(a).unwrap();
            let b = RockVersion::parse(b).unwrap();
            prop_assert!(a.compare(&b).is_eq() || a.compare(&b) == a.cmp(&b));
        }
    });
}
