//! Reads the variables `KCTL_KONNECT_*`.

use std::sync::OnceLock;

use kctl_client::options::ProgressStyle;
use kctl_client::progress::show_warnings;
use kctl_client::request::group_name;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::{ControlPlane, KonnectAddress, KonnectTransport};

const URL: &str = "KCTL_KONNECT_URL";
const GROUP: &str = "KCTL_KONNECT_GROUP";
const TOKEN: &str = "KCTL_KONNECT_TOKEN";
const TOKEN_FILE: &str = "KCTL_KONNECT_TOKEN_FILE";

enum TokenSource {
    Text(String),
    File(String),
}

static TOKEN_SOURCE: OnceLock<Option<TokenSource>> = OnceLock::new();

/// Takes the token out of the environment, so that no daemon, Kong or build inherits it.
///
/// Call this before starting a second thread.
pub fn take_token() {
    TOKEN_SOURCE.get_or_init(|| match read_variable(TOKEN) {
        Some(text) => Some(TokenSource::Text(text)),
        None => read_variable(TOKEN_FILE).map(TokenSource::File),
    });
    for name in [TOKEN, TOKEN_FILE] {
        #[expect(
            unsafe_code,
            reason = "removing the variables once covers every child process"
        )]
        // SAFETY: only concurrent access to the environment is unsound, and there is one thread.
        unsafe {
            std::env::remove_var(name);
        }
    }
}

fn read_variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().trim().to_owned();
    (!value.is_empty()).then_some(value)
}

/// The group whose nodes are the data planes of the control plane; `None` without Konnect.
pub fn find_group() -> Option<String> {
    read_variable(URL)?;
    Some(group_name(&read_variable(GROUP).unwrap_or_default()).to_owned())
}

pub fn applies_to(group: &str) -> bool {
    find_group().as_deref() == Some(group_name(group))
}

pub async fn connect(style: ProgressStyle) -> Result<ControlPlane, Fault> {
    let address = KonnectAddress::parse(&read_variable(URL).unwrap_or_default())?;
    let proxies = kctl_source::read_proxies(read_variable)?;
    let report_pause = move |text: String| show_warnings(style, [&text]);
    let transport = KonnectTransport::new(address, &read_token()?, proxies, report_pause)?;
    ControlPlane::open(transport).await
}

/// Reads the token from its variable or file. Returns an empty text if neither is set.
fn read_token() -> Result<String, Fault> {
    match TOKEN_SOURCE.get().and_then(Option::as_ref) {
        None => Ok(String::new()),
        Some(TokenSource::Text(text)) => Ok(text.clone()),
        // The message omits the path, which may be a misplaced token.
        Some(TokenSource::File(path)) => kctl_net::file::read_settings(path).map_err(|error| {
            let message = format!("cannot read the file of {TOKEN_FILE}: {error}");
            Fault::new(Code::CONFIG_INVALID, message).hint(format!("correct {TOKEN_FILE}"))
        }),
    }
}
