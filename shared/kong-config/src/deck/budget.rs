//! Bounds the memory that files can take, whatever they repeat.

use super::problem::{FatalError, stop};

/// Keys and values of all files together: about half a gigabyte in memory. Gateways with 100,000 routes have fewer.
const MAX_VALUES: usize = 5_000_000;

/// Copies of values through anchors, merge keys and shared configurations: 100,000 plugins that share ten values each.
/// A few lines can ask for billions.
const MAX_COPIES: usize = 1_000_000;

/// Text of this length takes as much memory as a value.
const BYTES_PER_VALUE: usize = 64;

/// As how many values a copy of so many bytes of text counts.
pub(crate) fn weight(bytes: usize) -> usize {
    bytes / BYTES_PER_VALUE
}

/// How many values may still be read and copied.
#[derive(Debug)]
pub(crate) struct Budget {
    values: usize,
    copies: usize,
}

impl Budget {
    pub fn new() -> Self {
        Self {
            values: MAX_VALUES,
            copies: MAX_COPIES,
        }
    }

    pub fn read_one(&mut self) -> Result<(), FatalError> {
        if self.values == 0 {
            return stop(
                "the files have more than 5 million values",
                "read only the files with plugins",
            );
        }
        self.values -= 1;
        Ok(())
    }

    pub fn copy(&mut self, values: usize) -> Result<(), FatalError> {
        if values > self.copies {
            self.copies = 0;
            let message = "anchors and shared configurations make more than a million copies of values, or 64 MB of text";
            return stop(message, "share smaller parts, or split the files");
        }
        self.copies -= values;
        Ok(())
    }
}
