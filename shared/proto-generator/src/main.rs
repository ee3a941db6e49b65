//! Updates `shared/generated` from the files in `proto/`.
//!
//! The build script generates the code, and this copies it. The result is in the repository, so
//! that a build of kctl compiles none of the generator's libraries.
//!
//! May use: no other crate of this workspace.

use std::path::Path;
use std::{fs, io};

fn main() -> io::Result<()> {
    let destination = Path::new(env!("CARGO_MANIFEST_DIR")).join("../generated");
    for file in fs::read_dir(env!("OUT_DIR"))? {
        let file = file?;
        fs::copy(file.path(), destination.join(file.file_name()))?;
    }
    Ok(())
}
