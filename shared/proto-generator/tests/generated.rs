//! Compares the generated code in the repository with what the build script has just generated.

use std::fs;
use std::path::Path;

#[test]
fn the_generated_code_is_up_to_date() {
    let committed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../generated");
    let generated = Path::new(env!("OUT_DIR"));
    let files = fs::read_dir(&committed)
        .unwrap()
        .chain(fs::read_dir(generated).unwrap());
    for file in files {
        let name = file.unwrap().file_name();
        assert!(
            fs::read(committed.join(&name)).ok() == fs::read(generated.join(&name)).ok(),
            "{name:?} is out of date: cargo run --profile test --bin generate-proto"
        );
    }
}
