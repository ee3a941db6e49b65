//! Splits a long list into pages.

use askama::Template;

use super::Visit;

#[derive(Debug, Template)]
#[template(path = "paging.html")]
pub(super) struct Paging {
    /// Positions from 1.
    first: usize,
    last: usize,
    pub total: usize,
    previous: Option<String>,
    next: Option<String>,
}

impl Paging {
    /// Returns the items of the requested page. A number out of range gives the first or the last page.
    pub fn cut<T>(items: Vec<T>, size: usize, visit: &Visit) -> (Vec<T>, Self) {
        let total = items.len();
        let pages = total.div_ceil(size).max(1);
        let page = visit.query.page.parse().unwrap_or(1).clamp(1, pages);
        let before = (page - 1) * size;
        let items: Vec<T> = items.into_iter().skip(before).take(size).collect();

        let pairs = visit.uri.query().unwrap_or_default().split('&');
        let is_filter = |pair: &&str| !matches!(pair.split('=').next(), Some("" | "page" | "live"));
        let filters: String = pairs
            .filter(is_filter)
            .map(|pair| format!("{pair}&"))
            .collect();
        let address = |page: usize| format!("{}?{filters}page={page}", visit.uri.path());
        let paging = Self {
            first: before + 1,
            last: before + items.len(),
            total,
            previous: (page > 1).then(|| address(page - 1)),
            next: (page < pages).then(|| address(page + 1)),
        };
        (items, paging)
    }
}
