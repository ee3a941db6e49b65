//! Keeps the pages of Kong's collections, which take Kong seconds to list on a large gateway.

use std::collections::HashMap;
use std::sync::Arc;

use kctl_shared::spec::Failure;
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};

use super::AdminApi;

/// The bodies by path. Clones share them.
#[derive(Clone, Default)]
pub struct PageCache(Arc<Mutex<HashMap<String, Arc<[u8]>>>>);

/// Hides the pages, which contain secrets.
impl std::fmt::Debug for PageCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PageCache")
    }
}

impl AdminApi {
    #[must_use]
    pub fn caching_in(mut self, cache: &PageCache) -> Self {
        self.page_cache = Some(cache.clone());
        self
    }

    pub(super) async fn get_page(&self, path: &str) -> Result<(StatusCode, Arc<[u8]>), Failure> {
        let cached = self
            .page_cache
            .as_ref()
            .and_then(|cache| cache.0.lock().get(path).cloned());
        if let Some(body) = cached {
            return Ok((StatusCode::OK, body));
        }
        let (status, body) = self.request(Method::GET, path).await?;
        let body = Arc::<[u8]>::from(body);
        if let Some(cache) = &self.page_cache
            && status == StatusCode::OK
        {
            cache.0.lock().insert(path.to_owned(), body.clone());
        }
        Ok((status, body))
    }
}
