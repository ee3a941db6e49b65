//! Replaces the operating system's randomness on a simulated thread by numbers from the seed.
//!
//! Hash maps, jitter, ids and the runtime's own choices all start with `getrandom`, so the seed
//! decides them all. Our symbol takes precedence over libc's, also for code that looks it up by
//! name (see `build.rs`).
#![allow(unsafe_code, reason = "a symbol of libc is taken over")]

use std::cell::Cell;
use std::ffi::{c_uint, c_void};
use std::mem::MaybeUninit;

use rustix::rand::GetRandomFlags;

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// From now on this thread gets its randomness from the seed. Call this before anything on the
/// thread uses randomness.
pub fn seed_thread(seed: u64) {
    STATE.set(Some(seed));
}

/// One step of the generator: returns the next state and the random number.
fn splitmix64(state: u64) -> (u64, u64) {
    let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (state, z ^ (z >> 31))
}

/// Replaces libc's function. Threads without a seed still get the kernel's randomness.
///
/// # Safety
/// `buffer` has room for `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees it.
    let target =
        unsafe { std::slice::from_raw_parts_mut(buffer.cast::<MaybeUninit<u8>>(), length) };
    // A thread that is ending has no state any more.
    let Some(mut state) = STATE.try_with(Cell::get).ok().flatten() else {
        let filled = rustix::rand::getrandom(target, GetRandomFlags::from_bits_retain(flags));
        return filled.map_or(-1, |(filled, _)| filled.len().cast_signed());
    };
    for piece in target.chunks_mut(8) {
        let number;
        (state, number) = splitmix64(state);
        for (byte, value) in piece.iter_mut().zip(number.to_le_bytes()) {
            byte.write(value);
        }
    }
    STATE.set(Some(state));
    length.cast_signed()
}
