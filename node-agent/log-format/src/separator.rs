//! Finds the literal text between two values of a line.
//!
//! A separator has a few bytes, and is seldom far away. Starting `memcmp` or `memmem` would take
//! longer than the search itself.

#[derive(Clone, Debug)]
pub(crate) struct Separator {
    pub text: Box<[u8]>,
    /// The offset of the byte that a search looks for. It avoids spaces, which many values have.
    rare_offset: usize,
}

impl Separator {
    pub fn new(text: &str) -> Self {
        Self {
            text: text.as_bytes().into(),
            rare_offset: text.bytes().position(|byte| byte != b' ').unwrap_or(0),
        }
    }

    /// The rest of `text`, if it begins with this separator.
    pub fn strip_from<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        let (start, rest) = text.split_at_checked(self.text.len())?;
        std::iter::zip(start, &self.text)
            .all(|(found, wanted)| found == wanted)
            .then_some(rest)
    }

    /// The offset of its first occurrence in `text`. The search skips `rare_offset` bytes, so the
    /// position of a hit is where the separator would start.
    pub fn find_in(&self, text: &[u8]) -> Option<usize> {
        let Some(&rare_byte) = self.text.get(self.rare_offset) else {
            return Some(0);
        };
        memchr::memchr_iter(rare_byte, text.get(self.rare_offset..)?)
            .find(|&start| self.strip_from(&text[start..]).is_some())
    }
}
