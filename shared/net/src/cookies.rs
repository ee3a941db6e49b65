//! Reads the cookies of a request.
//!
//! Browsers also send the cookies of every other application on the same host name, and those may
//! hold any bytes.

use reqwest::header::{COOKIE, HeaderMap};

/// The values of all cookies with this name, in the order of the request.
pub fn find_all<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| {
        str::from_utf8(pair.trim_ascii())
            .ok()?
            .strip_prefix(name)?
            .strip_prefix('=')
    })
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderValue;

    use super::*;

    #[test]
    fn malformed_cookies_of_other_applications_are_skipped() {
        let lines: [&[u8]; 2] = [
            b"city=K\xf6ln; bare; own=1;own_too=2; q=\"",
            "name=Zoë; not_own=3;\town=a=b".as_bytes(),
        ];
        let headers: HeaderMap = lines
            .into_iter()
            .map(|line| (COOKIE, HeaderValue::from_bytes(line).unwrap()))
            .collect();

        assert_eq!(find_all(&headers, "own").collect::<Vec<_>>(), ["1", "a=b"]);
    }
}
