//! Looks up users and groups. `id` and `getent` know every source of them, unlike /etc/passwd.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Rights;

/// Every observation may ask for the owner of a link.
const VALID_FOR: Duration = Duration::from_secs(30);

static KNOWN: Mutex<BTreeMap<String, (Instant, Option<Rights>)>> = Mutex::new(BTreeMap::new());

impl Rights {
    /// The rights of a login of the user with this name or number.
    pub fn of_account(name: &str) -> Option<Self> {
        let mut known = KNOWN.lock();
        known.retain(|_, (asked, _)| asked.elapsed() < VALID_FOR);
        known
            .entry(name.to_owned())
            .or_insert_with(|| (Instant::now(), find_user(name)))
            .1
            .clone()
    }

    /// The rights of a file's owner. The file's group counts only for a user without an account.
    pub fn of_owner((user, group): (u32, u32)) -> Self {
        Self::of_account(&user.to_string()).unwrap_or_else(|| Self::new(user, group))
    }
}

fn find_user(name: &str) -> Option<Rights> {
    let ask = |option: &str| -> Option<BTreeSet<u32>> {
        run("id", &[option, "--", name])?
            .split_whitespace()
            .map(|number| number.parse().ok())
            .collect()
    };
    let user = *ask("-u")?.first()?;
    let group = *ask("-g")?.first()?;
    Some(Rights {
        groups: ask("-G")?,
        ..Rights::new(user, group)
    })
}

/// The number of the group with this name or number.
pub(crate) fn find_group(name: &str) -> Option<u32> {
    name.parse().ok().or_else(|| {
        run("getent", &["group", name])?
            .split(':')
            .nth(2)?
            .parse()
            .ok()
    })
}

fn run(program: &str, args: &[&str]) -> Option<String> {
    String::from_utf8(Command::new(program).args(args).output().ok()?.stdout).ok()
}
