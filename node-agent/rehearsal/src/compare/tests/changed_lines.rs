//! Which lines count as changed, and how many of them ran.

use kctl_protocol::rehearsal::{ChangedLines, LineRange};
use proptest::prelude::*;

use super::*;
use crate::compare::find_changed_lines;
use crate::run::SourceFile;

/// A `>` marks the lines that can run.
const HANDLER: &str = "\
>local methods = {
   GET = 1,
   PUT = 2,
 }
 local function unused()
>  wait()
>end
 function access(conf)
>  check()
>  if conf.debug then
>    log('a -- b')
>    flush()
   end
>end
>return methods
";

fn load(name: &str, marked: &str) -> Run {
    let lines = (1_u32..).zip(marked.lines());
    let file = SourceFile {
        text: marked.replace('>', " "),
        code_lines: lines
            .filter(|(_, text)| text.starts_with('>'))
            .map(|(number, _)| number)
            .collect(),
        ..SourceFile::default()
    };
    Run {
        sources: [("guard".into(), [(name.into(), file)].into())].into(),
        ..Run::default()
    }
}

fn list_changes(name: &str, text: &str) -> Vec<u32> {
    let changed = find_changed_lines(&load("handler.lua", HANDLER), &load(name, text), "guard");
    changed.into_values().flatten().collect()
}

#[test]
fn layout_and_comments_change_no_line() {
    for (from, to) in [
        ("\n", "\r\n"),
        (" = ", "="),
        ("check()", "check() -- it's new"),
        ("check()", "check() --[=[ a\n]] b ]=]"),
        ("check()", "check(\n)"),
    ] {
        assert!(
            list_changes("handler.lua", &HANDLER.replace(from, to)).is_empty(),
            "{to}"
        );
    }
}

#[test]
fn an_edit_counts_for_a_line_that_can_run_even_in_a_renamed_file() {
    for (from, to, line) in [
        ("a -- b", "a --  b", 11_u32),
        ("PUT", "POST", 1),
        ("access(conf)", "access(_, conf)", 9),
    ] {
        for name in ["handler.lua", "access.lua"] {
            assert_eq!(
                list_changes(name, &HANDLER.replace(from, to)),
                [line],
                "{from}"
            );
        }
    }
}

#[test]
fn removed_lines_count_as_run_only_if_the_former_release_ran_them() {
    let mut former = load("handler.lua", HANDLER);
    former.background_lines = [(
        "guard".into(),
        [("handler.lua".into(), [1, 9, 10].into())].into(),
    )]
    .into();
    for (from, ran, not_run) in [
        ("   PUT = 2,\n", 1, None),
        (">  check()\n", 1, None),
        (">    flush()\n", 0, Some(12)),
    ] {
        let new = load("handler.lua", &HANDLER.replace(from, ""));
        let lines = crate::compare::lines::measure(&former, &new, "guard").unwrap();
        assert_eq!((lines.total, lines.ran), (1, ran), "{from}");
        let removed = lines.not_run.iter().find(|range| range.is_removed);
        assert_eq!(removed.map(|range| range.first), not_run, "{from}");
    }
}

#[test]
fn the_report_names_the_changed_lines_that_did_not_run() {
    let ran = |line: u32| {
        Lines::from([(
            "guard".into(),
            [("handler.lua".into(), [line].into())].into(),
        )])
    };
    let mut scene = Scene::of(
        generated(),
        Exchange {
            lines: ran(9),
            ..answer(200)
        },
        Exchange {
            lines: ran(9),
            ..answer(200)
        },
    );
    assert_eq!(scene.report().changed_lines, None);

    let edited = ["GET", "check", "log", "flush"]
        .into_iter()
        .fold(HANDLER.to_owned(), |text, name| text.replace(name, "other"));
    scene.former[0].sources = load("handler.lua", HANDLER).sources;
    scene.new[0].sources = load("handler.lua", &edited).sources;
    scene.former[0].background_lines = ran(1);
    scene.new[0].background_lines = ran(1);
    let not_run = vec![LineRange {
        file: "handler.lua".into(),
        first: 11,
        last: 12,
        count: 2,
        is_removed: false,
        is_beyond_probes: true,
    }];
    assert_eq!(
        scene.report().changed_lines,
        Some(ChangedLines {
            total: 4,
            ran: 2,
            not_run
        })
    );
}

proptest! {
    #[test]
    fn only_lines_of_code_count_in_any_text(text in r#"(\n>|\n| end | do |--|[\[\]=(){}'"\\é])*"#) {
        let lines: Vec<_> = text.lines().collect();
        for number in list_changes("handler.lua", &text) {
            prop_assert!(lines[number as usize - 1].starts_with('>'));
        }
    }
}
