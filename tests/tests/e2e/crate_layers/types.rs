//! Checks the size and the names of the product's types. The patterns rely on rustfmt's layout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use regex::Regex;

use super::{Workspace, read_sources};

const MAX_METHODS: usize = 80;
const MAX_FILES_WITH_METHODS: usize = 12;

#[test]
fn no_type_has_too_many_methods_or_spreads_them_over_too_many_files() {
    let impl_block =
        Regex::new(r"(?ms)^impl(?:<[^{]*?>)?\s(?:[^{]*?\sfor\s)?(\w+)[^{]*\{$(.*?)^\}").unwrap();
    let method = Regex::new(r"(?m)^    (?:pub\S* |const |async )*fn ").unwrap();

    for measured in Workspace::read().packages {
        // Each type has one entry for each of its methods.
        let mut files_by_type = BTreeMap::<String, Vec<PathBuf>>::new();
        for (file, source) in read_sources(&measured.source_dir()) {
            for block in impl_block.captures_iter(&source) {
                let files = files_by_type.entry(block[1].to_owned()).or_default();
                files.extend(method.find_iter(&block[2]).map(|_| file.clone()));
            }
        }

        for (name, files) in files_by_type {
            let name = format!("{name} of {}", measured.name);
            let methods = files.len();
            assert!(methods <= MAX_METHODS, "{name} has {methods} methods");
            let files = BTreeSet::from_iter(files);
            assert!(
                files.len() <= MAX_FILES_WITH_METHODS,
                "{name} has methods in {files:#?}"
            );
        }
    }
}

#[test]
fn no_two_public_types_of_the_product_share_a_name() {
    let definition = Regex::new(r"(?m)^pub (?:struct|enum|trait|type) (\w+)").unwrap();
    let workspace = Workspace::read();
    let tests_dir = workspace.workspace_root.join("tests");

    let mut files_by_name = BTreeMap::<String, Vec<PathBuf>>::new();
    for shipped in &workspace.packages {
        if shipped.manifest_path.starts_with(&tests_dir) {
            continue;
        }
        for (file, source) in read_sources(&shipped.source_dir()) {
            for found in definition.captures_iter(&source) {
                let files = files_by_name.entry(found[1].to_owned()).or_default();
                files.push(file.clone());
            }
        }
    }

    assert!(files_by_name.contains_key("ClusterState"));
    files_by_name.retain(|_, files| files.len() > 1);
    assert!(
        files_by_name.is_empty(),
        "qualify these names: {files_by_name:#?}"
    );
}
