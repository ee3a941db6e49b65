//! Reads Lua files that only assign nested tables, such as the manifests of LuaRocks. It keeps no
//! tokens in memory: the manifest of the public server is too large even for LuaJIT.
//!
//! ```text
//! repository = { jwt = { ["1.0-1"] = { { arch = "src" } } } }
//! ```
//!
//! This has one string value, `src`, with the keys `["repository", "jwt", "1.0-1", "", "arch"]`.

/// A server's manifest has four levels; that of a tree has a few more.
const MAX_DEPTH: usize = 16;

/// Calls `visit` for every string value, with the keys that lead to it. An item of a list has the
/// key `""`. Returns the names that the file assigns.
///
/// # Errors
/// The number of the first line that is no such assignment.
pub fn visit_strings(
    source: &[u8],
    visit: impl FnMut(&[&str], &str),
) -> Result<Vec<String>, usize> {
    let text = kctl_protocol::encoding::decode_lossy(source);
    let mut reader = Reader {
        rest: &text,
        keys: Vec::new(),
        visit,
    };
    reader.read_assignments().ok_or_else(|| {
        let before_error = &text[..text.len() - reader.rest.len()];
        before_error.matches('\n').count() + 1
    })
}

/// A recursive-descent parser. Its methods return `None` at a syntax error, and leave `rest` there.
struct Reader<'a, V> {
    rest: &'a str,
    /// The keys that lead to the current value.
    keys: Vec<&'a str>,
    visit: V,
}

impl<'a, V: FnMut(&[&str], &str)> Reader<'a, V> {
    fn read_assignments(&mut self) -> Option<Vec<String>> {
        let mut names = Vec::new();
        while self.peek().is_some() {
            let name = self.read_key()?;
            self.read_value(name)?;
            self.eat(b';');
            names.push(name.to_owned());
        }
        Some(names)
    }

    fn read_value(&mut self, key: &'a str) -> Option<()> {
        self.keys.push(key);
        match self.peek()? {
            b'{' if self.keys.len() < MAX_DEPTH => self.read_table()?,
            b'"' | b'\'' => {
                let text = self.read_string()?;
                (self.visit)(&self.keys, text);
            }
            // Skip a number or a boolean. A table that is nested too deeply fails here.
            _ => self.read_word().map(|_| ())?,
        }
        self.keys.pop();
        Some(())
    }

    fn read_table(&mut self) -> Option<()> {
        self.eat(b'{');
        while !self.eat(b'}') {
            // Without a key, this is an item of a list: go back and read it as a value.
            let before = self.rest;
            let key = self.read_key().unwrap_or_else(|| {
                self.rest = before;
                ""
            });
            self.read_value(key)?;
            let has_separator = self.eat(b',') || self.eat(b';');
            if !has_separator && self.peek()? != b'}' {
                return None;
            }
        }
        Some(())
    }

    /// Reads `name =`, `["name"] =` or `[1] =`.
    fn read_key(&mut self) -> Option<&'a str> {
        let key = if self.eat(b'[') {
            let key = self.read_string().or_else(|| self.read_word())?;
            self.eat(b']').then_some(key)?
        } else {
            self.read_word()?
        };
        self.eat(b'=').then_some(key)
    }

    /// Reads a name or a number.
    fn read_word(&mut self) -> Option<&'a str> {
        self.skip_blanks_and_comments();
        let end = self
            .rest
            .bytes()
            .take_while(|b| b.is_ascii_alphanumeric() || b"_.+-".contains(b))
            .count();
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        (end > 0).then_some(word)
    }

    /// Reads a quoted string. Escapes stay as they are written: no valid name has one.
    fn read_string(&mut self) -> Option<&'a str> {
        let quote = self.peek().filter(|b| matches!(b, b'"' | b'\''))?;
        let mut end = 1;
        loop {
            match *self.rest.as_bytes().get(end)? {
                b'\\' => end += 2,
                b if b == quote => break,
                _ => end += 1,
            }
        }
        let text = &self.rest[1..end];
        self.rest = &self.rest[end + 1..];
        Some(text)
    }

    fn eat(&mut self, sign: u8) -> bool {
        let is_next = self.peek() == Some(sign);
        if is_next {
            self.rest = &self.rest[1..];
        }
        is_next
    }

    /// The next byte after blanks and comments.
    fn peek(&mut self) -> Option<u8> {
        self.skip_blanks_and_comments();
        self.rest.bytes().next()
    }

    fn skip_blanks_and_comments(&mut self) {
        loop {
            self.rest = self.rest.trim_ascii_start();
            if !self.rest.starts_with("--") {
                return;
            }
            self.rest = self.rest.split_once('\n').map_or("", |(_, rest)| rest);
        }
    }
}
