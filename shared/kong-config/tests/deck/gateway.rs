//! Reading all entities of several files as one gateway.

use kctl_kong_config::deck::{DeckSource, read_gateway};
use serde_json::json;

const SHOP: &str = r#"
_format_version: "3.0"
_info: {defaults: {route: {strip_path: false}}}
_plugin_configs: {usual: {minute: 5}}
services:
- name: shop
  routes:
  - name: cart
    plugins: [{name: limit, _config: usual}]
"#;
const DOCS: &str = r#"
services:
- name: docs
  host: ${{ env "DECK_HOST" }}
"#;

#[test]
fn files_merge_into_one_document_with_the_plugins_at_the_top() {
    let files = [("shop", SHOP), ("docs", DOCS)].map(|(name, text)| DeckSource {
        name,
        bytes: text.as_bytes(),
    });
    let gateway = read_gateway(&files, &|_| Some("docs.test".to_owned())).unwrap();
    let expected = json!({
        "_format_version": "3.0",
        "services": [
            {"name": "shop", "routes": [{"name": "cart", "strip_path": false}]},
            {"name": "docs", "host": "docs.test"},
        ],
        "plugins": [{"name": "limit", "route": "cart", "config": {"minute": 5}}],
    });
    assert_eq!(gateway, expected);
}
