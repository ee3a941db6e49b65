//! Static files of the dashboard, embedded in the binary. Their names contain a hash of their
//! content, so browsers can cache them without a time limit.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use sha2::{Digest as _, Sha256};

use super::errors::no_such_path;
use super::state::Context;

const SCRIPT: &str = include_str!("../../assets/live.js");
const STYLE: &str = include_str!("../../assets/style.css");
const ICON: &str = include_str!("../../assets/icon.svg");

/// Characters of the hash in a name; enough that two builds never share a name.
const HASH_CHARS: usize = 16;
const CACHE_FOREVER: &str = "public, max-age=31536000, immutable";

#[derive(Debug)]
pub(super) struct Asset {
    /// `stem-hash.ext`
    name: String,
    media_type: &'static str,
    body: &'static str,
}

#[derive(Debug)]
pub(super) struct Assets {
    pub script: Asset,
    pub style: Asset,
    pub icon: Asset,
}

impl Asset {
    fn new(stem: &str, extension: &str, media_type: &'static str, body: &'static str) -> Self {
        let hash = hex::encode(Sha256::digest(body.as_bytes()));
        Self {
            name: format!("{stem}-{}.{extension}", &hash[..HASH_CHARS]),
            media_type,
            body,
        }
    }

    pub fn path(&self) -> String {
        format!("/assets/{}", self.name)
    }

    fn etag(&self) -> String {
        format!("\"{}\"", self.name)
    }
}

impl Assets {
    pub fn new() -> Self {
        Self {
            script: Asset::new("live", "js", "text/javascript; charset=utf-8", SCRIPT),
            style: Asset::new("style", "css", "text/css; charset=utf-8", STYLE),
            icon: Asset::new("icon", "svg", "image/svg+xml", ICON),
        }
    }

    /// Identifies the script and style of this build. A page from a build with another edition has
    /// to reload.
    pub fn edition(&self) -> String {
        format!("{} {}", self.script.name, self.style.name)
    }

    fn find(&self, name: &str) -> Option<&Asset> {
        [&self.script, &self.style, &self.icon]
            .into_iter()
            .find(|a| a.name == name)
    }
}

pub(super) async fn serve(
    State(shared): Context,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Response {
    let Some(asset) = shared.assets.find(&name) else {
        return no_such_path().await;
    };
    let etag = asset.etag();
    let caching = [
        (header::ETAG, etag.clone()),
        (header::CACHE_CONTROL, CACHE_FOREVER.into()),
    ];
    if is_cached_by_client(&headers, &etag) {
        return (StatusCode::NOT_MODIFIED, caching).into_response();
    }
    let content_type = [(header::CONTENT_TYPE, asset.media_type)];
    (caching, content_type, asset.body).into_response()
}

/// Whether `If-None-Match` lists `etag`, as a strong or a weak tag.
fn is_cached_by_client(headers: &HeaderMap, etag: &str) -> bool {
    headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|tag| tag.trim().trim_start_matches("W/") == etag)
}
