//! Tests the reader with a small LMDB file that is built byte by byte.
//!
//! `lmdb.rs` and `lua_value.rs` describe the two formats.

use serde_json::json;

use super::*;

const PAGE_SIZE: usize = 512;
const PAGE_HEADER: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;

// Flags of a node.
const OVERFLOWS: u16 = 1;
const IS_DATABASE: u16 = 2;

// LuaJIT's serialization.
const EMPTY_TABLE: u8 = 8;
const HASH_TABLE: u8 = 9;
const STRING: u8 = 0x20;
/// `{true, 5}`: an array (12) that ends before index 3, `true` (2), and a float (7) of eight bytes.
const LIST_OF_TRUE_AND_5: [u8; 12] = [12, 3, 2, 7, 0, 0, 0, 0, 0, 0, 0x14, 0x40];

fn lua_string(text: &str) -> Vec<u8> {
    [
        &[STRING + u8::try_from(text.len()).unwrap()],
        text.as_bytes(),
    ]
    .concat()
}

fn lua_table(pairs: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let fields = pairs
        .iter()
        .flat_map(|(key, value)| [lua_string(key), value.clone()].concat());
    [HASH_TABLE, u8::try_from(pairs.len()).unwrap()]
        .into_iter()
        .chain(fields)
        .collect()
}

/// A serialized entity. The reader must drop its internal field `ws_id`.
fn plugin(id: &str, name: &str, config: Vec<u8>) -> Vec<u8> {
    lua_table(&[
        ("ws_id", lua_string("w")),
        ("config", config),
        ("id", lua_string(id)),
        ("name", lua_string(name)),
    ])
}

fn u16_bytes(number: usize) -> [u8; 2] {
    u16::try_from(number).unwrap().to_ne_bytes()
}

fn node(key: &str, size: usize, flags: u16, value: &[u8]) -> Vec<u8> {
    let mut node = Vec::from(u32::try_from(size).unwrap().to_ne_bytes());
    node.extend(flags.to_ne_bytes());
    node.extend(u16_bytes(key.len()));
    node.extend(key.bytes());
    node.extend(value);
    node
}

fn value_node(key: &str, value: &[u8]) -> Vec<u8> {
    node(key, value.len(), 0, value)
}

fn child_node(key: &str, page_number: usize) -> Vec<u8> {
    node(key, page_number, 0, &[])
}

/// The entry of Kong's database in the main one.
fn database_node(root_page: u64) -> Vec<u8> {
    // The reader needs only the root page, which is at offset 40 of the record.
    let record = [&[0; 40][..], &root_page.to_ne_bytes()].concat();
    node(DATABASE, record.len(), IS_DATABASE, &record)
}

/// A header, a pointer to each node, and the nodes.
fn page(flags: u16, nodes: &[Vec<u8>]) -> Vec<u8> {
    let mut position = PAGE_HEADER + 2 * nodes.len();
    let mut page = vec![0; PAGE_HEADER];
    page[10..12].copy_from_slice(&flags.to_ne_bytes());
    page[12..14].copy_from_slice(&u16_bytes(position));
    for node in nodes {
        page.extend(u16_bytes(position));
        position += node.len();
    }
    page.extend(nodes.concat());
    page
}

/// Describes a transaction. `root` is the page of the main database, or `u64::MAX` if it is empty.
fn meta_page(transaction: u64, root: u64) -> Vec<u8> {
    let magic = 0xBEEF_C0DE_u32;
    let format = 1_u32;
    let page_size = u32::try_from(PAGE_SIZE).unwrap();

    let mut page = vec![0; 152];
    page[16..20].copy_from_slice(&magic.to_ne_bytes());
    page[20..24].copy_from_slice(&format.to_ne_bytes());
    page[40..44].copy_from_slice(&page_size.to_ne_bytes());
    page[128..136].copy_from_slice(&root.to_ne_bytes());
    page[144..].copy_from_slice(&transaction.to_ne_bytes());
    page
}

/// A file whose plugins are in two leaves and an overflow page. Its last page is left from a former
/// configuration.
fn cache_file() -> Vec<u8> {
    let small = plugin(
        "1",
        "cors",
        lua_table(&[("name", lua_string("not-a-plugin"))]),
    );
    let large = plugin(
        "2",
        "hello",
        lua_table(&[("list", LIST_OF_TRUE_AND_5.into())]),
    );
    let route = plugin("3", "a-route", vec![EMPTY_TABLE]);
    let former = plugin("4", "deleted", vec![EMPTY_TABLE]);
    let pages = [
        // 0 and 1: an older, empty transaction, and the newest one.
        meta_page(6, u64::MAX),
        meta_page(7, 2),
        // 2: the main database.
        page(LEAF, &[database_node(3)]),
        // 3: the root of Kong's database.
        page(BRANCH, &[child_node("", 4), child_node("plugins|w|*|2", 5)]),
        // 4: an index entry, and a plugin.
        page(
            LEAF,
            &[
                value_node("plugins|*|*|1", b"plugins|w|*|1"),
                value_node("plugins|w|*|1", &small),
            ],
        ),
        // 5: a plugin whose value is in page 6, and a route.
        page(
            LEAF,
            &[
                node(
                    "plugins|w|*|2",
                    large.len(),
                    OVERFLOWS,
                    &6_u64.to_ne_bytes(),
                ),
                value_node("routes|w|*|3", &route),
            ],
        ),
        [vec![0; PAGE_HEADER], large].concat(),
        // 7: no page points here.
        page(LEAF, &[value_node("plugins|w|*|4", &former)]),
    ];
    pages
        .into_iter()
        .flat_map(|page| page.into_iter().chain([0; PAGE_SIZE]).take(PAGE_SIZE))
        .collect()
}

fn read_plugins(bytes: &[u8]) -> Option<Vec<Value>> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let (_, rows) = read_rows(file.path())?;
    Some(rows.into_values().collect())
}

#[test]
fn only_the_plugins_of_the_newest_configuration_are_found() {
    let expected = [
        json!({"id": "1", "name": "cors", "config": {"name": "not-a-plugin"}}),
        json!({"id": "2", "name": "hello", "config": {"list": [true, 5]}}),
    ];
    assert_eq!(read_plugins(&cache_file()).unwrap(), expected);
}

#[test]
fn a_damaged_file_causes_no_panic() {
    let whole = cache_file();
    assert_eq!(read_plugins(&whole[..3 * PAGE_SIZE]), None);

    // Damage each byte in turn, apart from the padding at the end of the pages.
    for at in (0..whole.len()).filter(|at| at % PAGE_SIZE < 160) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0xf3;
        read_plugins(&damaged);
    }
}
