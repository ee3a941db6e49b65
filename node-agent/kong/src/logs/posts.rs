//! Finds in the Admin API's access log whether Kong has rejected the latest post to `/config`.
//! No API tells that, and Kong gives the reason only to the sender.

use std::path::Path;

use memchr::memmem;

use super::log_file::LogFile;

/// In a container, the log has the proxy's requests too. A controller repeats a rejected post every
/// few seconds, so the end of the log is enough.
const MAX_READ_BYTES: u64 = 1 << 20;
/// The request's line in the default format of the log.
const POST: &[u8] = b"] \"POST /config";
/// Marks a line in Kong's format for the proxy. There, any client can post to `/config`.
const PROXY_MARK: &str = " kong_request_id: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostOutcome {
    Accepted,
    Rejected,
}

/// Follows one log, starting with its recent past.
#[derive(Debug)]
pub struct PostLog(LogFile);

impl PostLog {
    pub fn open(path: &Path) -> Self {
        Self(LogFile::near_end(path, MAX_READ_BYTES))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The outcome of the newest post since the last call.
    pub fn poll(&mut self) -> Option<PostOutcome> {
        self.0.skip(MAX_READ_BYTES);
        find_newest(&self.0.read(MAX_READ_BYTES))
    }
}

fn find_newest(text: &[u8]) -> Option<PostOutcome> {
    memmem::rfind_iter(text, POST).find_map(|start| {
        let mut lines = text[start + POST.len()..].split(|byte| *byte == b'\n');
        parse_outcome(str::from_utf8(lines.next()?).ok()?)
    })
}

/// `line` is the rest after [`POST`], as in `?check_hash=1 HTTP/1.1" 400 93 "-" "curl"`.
fn parse_outcome(line: &str) -> Option<PostOutcome> {
    if !line.starts_with(['?', ' ']) || line.contains(PROXY_MARK) {
        return None;
    }
    let (_, after_request) = line.split_once("\" ")?;
    match after_request.split(' ').next()? {
        // 304 means that Kong runs this configuration already.
        "201" | "304" => Some(PostOutcome::Accepted),
        // 413 means that the configuration is too large.
        "400" | "413" => Some(PostOutcome::Rejected),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(target: &str, status: u16) -> String {
        format!(
            "::1 - - [04/Jan/2027:10:00:00 +0000] \"POST {target} HTTP/1.1\" {status} 9 \"-\"\n"
        )
    }

    #[test]
    fn the_newest_post_with_a_verdict_counts() {
        let rejected = line("/config?check_hash=1", 400);
        let accepted = line("/config", 201);
        let busy = line("/config", 429);
        let text = format!("{accepted}{rejected}{busy}");
        assert_eq!(find_newest(text.as_bytes()), Some(PostOutcome::Rejected));
        let text = format!("{rejected}{accepted}");
        assert_eq!(find_newest(text.as_bytes()), Some(PostOutcome::Accepted));
    }

    #[test]
    fn other_paths_and_requests_to_the_proxy_do_not_count() {
        let of_proxy = line("/config", 400).replace('\n', " kong_request_id: \"1\"\n");
        let text = of_proxy + &line("/configs", 400);
        assert_eq!(find_newest(text.as_bytes()), None);
    }
}
