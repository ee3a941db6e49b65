//! Random choices from a seed, so that a run can be repeated.

/// The SplitMix64 generator, which defines the constants below. The field is its state.
#[derive(Debug)]
pub struct SeededRng(pub u64);

impl SeededRng {
    /// Takes the seed from `KCTL_TEST_SEED`, or from the time. Returns the generator and its seed.
    pub fn from_env() -> (Self, u64) {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let seed = env_number("KCTL_TEST_SEED", since_epoch.map_or(0, |t| t.as_secs()));
        (Self(seed), seed)
    }

    /// A number from 0 to `end` - 1.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % end
    }

    /// A random element of `items`.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[usize::try_from(self.below(items.len() as u64)).unwrap_or_default()]
    }
}

/// The environment variable `key` as a number, or `default`.
///
/// # Panics
/// If it is set to something else.
pub fn env_number(key: &str, default: u64) -> u64 {
    std::env::var(key)
        .ok()
        .map_or(default, |text| text.parse().expect("a number"))
}
