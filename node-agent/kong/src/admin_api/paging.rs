//! Reads a collection of the Admin API page by page.

use std::collections::HashSet;
use std::ops::ControlFlow;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use tokio::time::Instant;

use super::page::Page;
use super::{AdminApi, IfMissing, PAGE_SIZE, bad_response, parse_response, percent_encode};

/// A collection with more pages is taken to be endless.
const MAX_PAGES: usize = 10_000;
/// The second try of a slow page gets the usual time limit, plus this multiple of it.
const EXTRA_TIME_FACTOR: u32 = 3;

impl AdminApi {
    /// Calls `visit` with every row of a collection and its id, page by page.
    pub(super) async fn for_each_row(
        &self,
        path: &str,
        mut visit: impl FnMut(&str, &Value) + Send,
    ) -> Result<(), Failure> {
        self.scan_rows(path, PAGE_SIZE, IfMissing::Fail, |id, row| {
            visit(id, &row);
            ControlFlow::Continue(())
        })
        .await
    }

    /// As [`Self::for_each_row`], until `visit` breaks.
    pub(super) async fn scan_rows(
        &self,
        path: &str,
        page_size: usize,
        if_missing: IfMissing,
        mut visit: impl FnMut(&str, Value) -> ControlFlow<()> + Send,
    ) -> Result<(), Failure> {
        // A repeated offset or id shows that the paging is broken, so rows may be missing.
        let mut seen_offsets: HashSet<String> = HashSet::new();
        let mut seen_ids: HashSet<String> = HashSet::new();
        let base = format!("{path}?size={page_size}");
        let mut next = base.clone();
        for _ in 0..MAX_PAGES {
            let (status, body) = self.fetch_page(&next).await?;
            if status == StatusCode::NOT_FOUND && if_missing == IfMissing::NoRows {
                return Ok(());
            }
            let page: Page = parse_response(&next, status, &body)?;
            for row in page.rows(path)? {
                let id = id_of(&row, path)?;
                if !seen_ids.insert(id.clone()) {
                    return Err(bad_response(&format!("{path} lists {id} twice")));
                }
                if visit(&id, row).is_break() {
                    return Ok(());
                }
            }

            let Some(offset) = next_offset(&page, path)? else {
                return Ok(());
            };
            if !seen_offsets.insert(offset.to_owned()) {
                return Err(bad_response(&format!(
                    "the pages of {path} repeat endlessly"
                )));
            }
            next = format!("{base}&offset={}", percent_encode(offset));
        }
        Err(bad_response(&format!("{path} has too many pages")))
    }

    /// Requests a page. A full one can take a busy machine longer than the time limit, so it gets a
    /// second try with more time, if Kong and its database still answer.
    ///
    /// A frozen Kong causes no such wait: callers ask for its workspaces first, and fail there.
    async fn fetch_page(&self, path: &str) -> Result<(StatusCode, Vec<u8>), Failure> {
        let asked_at = Instant::now();
        let failure = match self.request(Method::GET, path).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        let is_slow =
            asked_at.elapsed() >= self.timeout && failure.code != Code::DATABASE_UNREACHABLE;
        // Boxed, because the futures of all callers would grow with it.
        if !is_slow || !Box::pin(self.is_answering()).await {
            return Err(failure);
        }
        let patient_api = self
            .clone()
            .with_extra_time(self.timeout * EXTRA_TIME_FACTOR);
        patient_api.request(Method::GET, path).await
    }
}

fn id_of(row: &Value, path: &str) -> Result<String, Failure> {
    row["id"]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| bad_response(&format!("a row of {path} has no id")))
}

/// The offset of the next page; `None` on the last page.
fn next_offset<'a>(page: &'a Page<'_>, path: &str) -> Result<Option<&'a str>, Failure> {
    match page.offset.as_str() {
        Some(offset) => Ok(Some(offset)),
        None if page.next.is_null() => Ok(None),
        None => Err(bad_response(&format!(
            "a page of {path} has `next` but no `offset`"
        ))),
    }
}
