//! Compiled files for tests.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use kctl_protocol::spec::Architecture;

/// Where an ELF header names the architecture, and two values of that field.
const ELF_MACHINE_OFFSET: u64 = 18;
const EM_X86_64: u8 = 0x3e;
const EM_AARCH64: u8 = 0xb7;

/// Compiles a C module for which `require` returns the module's name.
pub fn compile_module(module: &str, library: &Path) {
    let mut source = tempfile::Builder::new().suffix(".c").tempfile().unwrap();
    let name = module.replace('.', "_");
    writeln!(source, "int luaopen_{name}(void *state) {{ return 1; }}").unwrap();
    let status = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([library, source.path()])
        .status()
        .unwrap();
    assert!(status.success());
}

/// Makes an executable or a library claim the architecture that this machine does not have.
pub fn change_architecture(file: &Path) {
    let machine = if Architecture::native() == Some(Architecture::Amd64) {
        EM_AARCH64
    } else {
        EM_X86_64
    };
    File::options()
        .write(true)
        .open(file)
        .unwrap()
        .write_all_at(&[machine], ELF_MACHINE_OFFSET)
        .unwrap();
}
