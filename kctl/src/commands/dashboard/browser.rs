//! Opens the one-time login link of `kctl dashboard` in a browser, or says how to reach it.

use std::process::Stdio;

use kctl_client::plain_note;
use tokio::process::Command;

pub(crate) async fn open(link: String, port: u16) {
    // Without a display, xdg-open would start a text browser that nobody sees, and that would use
    // up the link.
    let has_browser = !cfg!(target_os = "linux")
        || ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER", "WSL_DISTRO_NAME"]
            .into_iter()
            .any(is_set);
    if has_browser && launch(&link).await {
        return;
    }

    if is_set("SSH_CONNECTION") {
        plain_note!(
            "▲ this is an ssh session. Forward the port from your own machine, \
             then open the link there:"
        );
        plain_note!("  ssh -N -L {port}:127.0.0.1:{port} USER@THIS-MACHINE");
    } else {
        plain_note!("▲ kctl could not start a browser; open the link in one on this machine");
    }
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Tries `$BROWSER`, then the desktop's launchers. Some of them return only when the browser ends.
async fn launch(link: &str) -> bool {
    let preferred_browser = std::env::var_os("BROWSER").map(|program| {
        let mut command = std::process::Command::new(program);
        command.arg(link);
        command
    });
    for launcher in preferred_browser.into_iter().chain(open::commands(link)) {
        let mut launcher = Command::from(launcher);
        // In a process group of its own, the browser survives Ctrl-C.
        launcher
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if launcher.status().await.is_ok_and(|status| status.success()) {
            return true;
        }
    }
    false
}
