//! Builds HTTP clients. reqwest is compiled without cryptography of its own, so every client starts
//! here.

use reqwest::{Client, ClientBuilder};

/// A client that trusts the authorities of the operating system. It ignores the proxy variables.
pub fn public_client() -> ClientBuilder {
    // This fails only if an earlier call installed the provider.
    let _ = crate::tls::provider().install_default();
    Client::builder().no_proxy()
}

/// A client that uses no proxy and trusts no authority, so it works on a machine without a
/// certificate store.
pub fn direct_client() -> ClientBuilder {
    public_client().tls_certs_only([])
}

/// Why a request failed. Only the innermost of reqwest's errors says it.
pub fn failure_reason(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "no answer in time".to_owned();
    }
    crate::network::causes(error)
        .last()
        .map(ToString::to_string)
        .unwrap_or_default()
}
