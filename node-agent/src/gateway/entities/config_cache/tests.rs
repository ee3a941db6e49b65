use serde_json::json;

use super::*;

const PAGE: usize = 512;

fn text(text: &str) -> Vec<u8> {
    [&[0x20 + u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

fn table(pairs: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let fields = pairs
        .iter()
        .flat_map(|(key, value)| [text(key), value.clone()].concat());
    [9, u8::try_from(pairs.len()).unwrap()]
        .into_iter()
        .chain(fields)
        .collect()
}

fn plugin(id: &str, name: &str, config: Vec<u8>) -> Vec<u8> {
    table(&[
        ("ws_id", text("w")),
        ("config", config),
        ("id", text(id)),
        ("name", text(name)),
    ])
}

/// A page with these nodes: key, size or child, flags, and value.
fn page(flags: u16, nodes: &[(&str, usize, u16, &[u8])]) -> Vec<u8> {
    let short = |number: usize| u16::try_from(number).unwrap().to_ne_bytes();
    let start = 16 + 2 * nodes.len();
    let mut head = [&[0; 10][..], &flags.to_ne_bytes(), &short(start), &[0; 2]].concat();
    let mut body = Vec::new();
    for (key, size, flags, value) in nodes {
        head.extend(short(start + body.len()));
        let size = u32::try_from(*size).unwrap().to_ne_bytes();
        body.extend(
            [
                &size[..],
                &flags.to_ne_bytes(),
                &short(key.len()),
                key.as_bytes(),
                value,
            ]
            .concat(),
        );
    }
    [head, body].concat()
}

fn meta(transaction: u64, root: u64) -> Vec<u8> {
    let mut page = vec![0; 152];
    for (at, number) in [
        (16, 0xBEEF_C0DE),
        (20, 1),
        (40, u32::try_from(PAGE).unwrap()),
    ] {
        page[at..at + 4].copy_from_slice(&number.to_ne_bytes());
    }
    page[128..136].copy_from_slice(&root.to_ne_bytes());
    page[144..].copy_from_slice(&transaction.to_ne_bytes());
    page
}

/// A file whose plugins are in two leaves and an overflow page. Its last page is left from a former configuration.
fn cache() -> Vec<u8> {
    let small = plugin("1", "cors", table(&[("name", text("not-a-plugin"))]));
    let large = plugin(
        "2",
        "hello",
        table(&[("list", vec![12, 3, 2, 7, 0, 0, 0, 0, 0, 0, 0x14, 0x40])]),
    );
    let route = plugin("3", "a-route", vec![8]);
    let former = plugin("4", "deleted", vec![8]);
    let database = [&[0; 40][..], &3_u64.to_ne_bytes()].concat();
    let pages = [
        meta(6, u64::MAX),
        meta(7, 2),
        page(2, &[(DATABASE, database.len(), 2, &database)]),
        page(1, &[("", 4, 0, &[]), ("plugins|w|*|2", 5, 0, &[])]),
        page(
            2,
            &[
                ("plugins|*|*|1", 13, 0, b"plugins|w|*|1"),
                ("plugins|w|*|1", small.len(), 0, &small),
            ],
        ),
        page(
            2,
            &[
                ("plugins|w|*|2", large.len(), 1, &6_u64.to_ne_bytes()),
                ("routes|w|*|3", route.len(), 0, &route),
            ],
        ),
        [vec![0; 16], large].concat(),
        page(2, &[("plugins|w|*|4", former.len(), 0, &former)]),
    ];
    pages
        .into_iter()
        .flat_map(|page| page.into_iter().chain([0; PAGE]).take(PAGE))
        .collect()
}

fn read(bytes: &[u8]) -> Option<Vec<Value>> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    Some(rows(file.path())?.1.into_values().collect())
}

#[test]
fn only_the_plugins_of_the_newest_configuration_are_found() {
    let expected = [
        json!({"id": "1", "name": "cors", "config": {"name": "not-a-plugin"}}),
        json!({"id": "2", "name": "hello", "config": {"list": [true, 5]}}),
    ];
    assert_eq!(read(&cache()).unwrap(), expected);
}

#[test]
fn a_damaged_file_causes_no_panic() {
    let whole = cache();
    assert_eq!(read(&whole[..3 * PAGE]), None);
    for at in (0..whole.len()).filter(|at| at % PAGE < 160) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0xf3;
        read(&damaged);
    }
}
