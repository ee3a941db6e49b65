//! `kctl dashboard`: serves the members' dashboard on loopback with the user's credentials, and
//! opens it in a browser.

mod browser;
mod members;
mod peer;
mod proxy;
mod session;

use std::net::Ipv4Addr;

use kctl_client::{CommandContext, CommandOutcome, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::DashboardArgs;
use members::DashboardMembers;
use session::DashboardSession;

pub(crate) async fn run(ctx: &CommandContext, args: DashboardArgs) -> CommandOutcome {
    let listener = listen(args.port.unwrap_or(0)).await?;
    let address = listener.local_addr()?;
    let members = DashboardMembers::find(ctx.client.clone()).await?;
    let session = DashboardSession::new(address.port());
    let link = format!("http://{address}{}", session.link());

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    plain_note!(
        "✔ serving the dashboard with your credentials until Ctrl-C; this link logs in one browser:"
    );
    ctx.printer
        .print_value(&json!({ "url": link }), &link, || format!("{link}\n"))?;
    if !args.no_open {
        tokio::spawn(browser::open(link, address.port()));
    }

    // An open page never ends its event stream, so there is no graceful shutdown to wait for.
    tokio::select! {
        served = proxy::serve(listener, session, members) => Ok(served?),
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn listen(port: u16) -> Result<TcpListener, Fault> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(|e| {
            let code = if e.kind() == std::io::ErrorKind::AddrInUse {
                Code::ADDRESS_IN_USE
            } else {
                Code::IO
            };
            Fault::new(code, format!("cannot listen on 127.0.0.1:{port}: {e}"))
                .hint("choose another --port, or leave it out for a free one")
        })
}
