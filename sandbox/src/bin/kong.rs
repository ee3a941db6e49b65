//! Builds the stand-in for Kong Gateway (see `kctl_stand_in::kong`) as an executable of its own.

fn main() -> std::process::ExitCode {
    kctl_stand_in::kong::main(std::env::args_os().collect())
}
