//! Looks up users and groups. `id` and `getent` know every source of them, unlike /etc/passwd.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Rights;

/// How long a lookup is cached. It starts processes, and every observation of Kong may need one.
const CACHE_TTL: Duration = Duration::from_secs(30);

static CACHE: Mutex<BTreeMap<String, Lookup>> = Mutex::new(BTreeMap::new());

struct Lookup {
    at: Instant,
    /// `None` if there is no such user.
    rights: Option<Rights>,
}

impl Rights {
    /// The rights of a login of the user with this name or number.
    pub fn of_account(name: &str) -> Option<Self> {
        let mut cache = CACHE.lock();
        cache.retain(|_, lookup| lookup.at.elapsed() < CACHE_TTL);
        let lookup = cache.entry(name.to_owned()).or_insert_with(|| Lookup {
            at: Instant::now(),
            rights: find_user(name),
        });
        lookup.rights.clone()
    }

    /// The rights of a file's owner. The file's group counts only for a user without an account.
    pub fn of_owner((user, group): (u32, u32)) -> Self {
        Self::of_account(&user.to_string()).unwrap_or_else(|| Self::new(user, group))
    }
}

fn find_user(name: &str) -> Option<Rights> {
    let query_ids = |option: &str| -> Option<BTreeSet<u32>> {
        run("id", &[option, "--", name])?
            .split_whitespace()
            .map(|number| number.parse().ok())
            .collect()
    };
    let user = *query_ids("-u")?.first()?;
    let group = *query_ids("-g")?.first()?;
    Some(Rights {
        groups: query_ids("-G")?,
        ..Rights::new(user, group)
    })
}

/// The number of the group with this name or number.
pub fn find_group(name: &str) -> Option<u32> {
    name.parse().ok().or_else(|| {
        // The line is NAME:PASSWORD:ID:MEMBERS.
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
