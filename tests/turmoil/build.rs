//! Exports our `getrandom`, so that code that looks it up by name finds it too; see
//! `src/entropy.rs`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
}
