//! The executable. Its code is a library, because Cargo starts to compile a library before the
//! dependencies are finished.

fn main() -> std::process::ExitCode {
    kctl::main()
}
