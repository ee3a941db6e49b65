//! `kctl plugin versions`: lists the versions of a rock on the rocks servers.

use kctl_client::CommandOutcome;
use kctl_client::output::Printer;
use kctl_install::source::Terminal;
use kctl_rocks::Requirement;
use kctl_source::Servers;

use super::search::{group_by_version, rock_table};
use crate::cli::VersionsArgs;

pub(crate) async fn run(printer: &Printer, args: &VersionsArgs) -> CommandOutcome {
    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let wanted = Requirement::any(&args.name);
    let found = group_by_version(servers.find_all(&wanted).await?);
    if found.is_empty() {
        return Err(servers.not_found(&wanted).into());
    }
    printer.print_list(
        &found,
        |rock| format!("{}@{}", rock.rock, rock.version),
        |_| rock_table(&found),
    )
}
