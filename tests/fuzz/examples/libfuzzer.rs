//! Passes libFuzzer's inputs to the target that `KCTL_FUZZ_TARGET` names. libFuzzer has the `main`.

#![no_main]
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::LazyLock;

use kctl_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("KCTL_FUZZ_TARGET").unwrap_or_default();
    let found = TARGETS.into_iter().find(|(name, _)| *name == wanted);
    found.expect("KCTL_FUZZ_TARGET must name a target").1
});

/// A panic aborts the process here, and libFuzzer then saves the input.
///
/// # Safety
/// `data` must point to `size` bytes.
#[unsafe(export_name = "LLVMFuzzerTestOneInput")]
pub unsafe extern "C" fn test_one_input(data: *const u8, size: usize) -> c_int {
    // SAFETY: libFuzzer allocates each input, even an empty one, and frees it after this call.
    TARGET(unsafe { std::slice::from_raw_parts(data, size) });
    0
}
