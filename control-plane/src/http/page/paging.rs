//! Splits a long list into pages.

use askama::Template;

use super::PageRequest;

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
    /// Returns the items of the requested page. A number out of range gives the first or the last
    /// page.
    pub fn paginate<T>(items: Vec<T>, size: usize, request: &PageRequest) -> (Vec<T>, Self) {
        let total = items.len();
        let pages = total.div_ceil(size).max(1);
        let page = request.query.page.parse().unwrap_or(1).clamp(1, pages);
        let offset = (page - 1) * size;
        let items: Vec<T> = items.into_iter().skip(offset).take(size).collect();

        // The links to other pages keep the request's filters.
        let pairs = request.uri.query().unwrap_or_default().split('&');
        let filters: String = pairs
            .filter(|pair| !matches!(pair.split('=').next(), Some("" | "page" | "live")))
            .map(|pair| format!("{pair}&"))
            .collect();
        let address = |page: usize| format!("{}?{filters}page={page}", request.uri.path());
        let paging = Self {
            first: offset + 1,
            last: offset + items.len(),
            total,
            previous: (page > 1).then(|| address(page - 1)),
            next: (page < pages).then(|| address(page + 1)),
        };
        (items, paging)
    }
}
