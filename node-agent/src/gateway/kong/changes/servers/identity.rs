//! Finds the user and the variables that a server gets: the same as if Kong's workers started it.

use std::process::Command;

use rustix::process::{getegid, geteuid};

use crate::gateway::conf::effective::variable;
use crate::gateway::conf::{nginx_conf, rendered};
use crate::gateway::kong::Kong;
use crate::gateway::process::unit::Unit;
use crate::gateway::process::{self, ProcessTree, start_environment};
use crate::gateway::scratch::inheritance::is_for_plugins;
use crate::servers::{Server, User, Variables};

impl Kong {
    /// A setting of the running Kong, or of its next start.
    pub(super) fn setting(&self, key: &str) -> Option<String> {
        let given = ProcessTree::of(self.prefix()).is_none().then(|| self.given(key)).flatten();
        given.or_else(|| self.armed().ok()?.get(key).map(str::to_owned))
    }

    /// What a visible variable or kong.conf sets for Kong's next start.
    fn given(&self, key: &str) -> Option<String> {
        let variable = start_environment::of_next_start(self.prefix()).remove(&variable(key));
        variable.or_else(|| self.conf().ok()?.conf.get(key)).filter(|value| !value.is_empty())
    }

    /// The user of the workers. A running server keeps its own while they can reach it, because a restart harms requests.
    pub(super) fn server_user(&self, server: &Server, tree: Option<&ProcessTree>) -> User {
        match (tree.and_then(workers_user), server.user()) {
            (Some(workers), Some(own)) if workers.can_reach(&own) && server.is_running() => own,
            (Some(workers), _) => workers,
            (None, former) => self.next_user(former, tree),
        }
    }

    /// The user that nginx will give the workers. `former` is their previous user.
    fn next_user(&self, former: Option<User>, tree: Option<&ProcessTree>) -> User {
        // Only a master that is root changes the user.
        let master = self.master_user(tree);
        if master.id != 0 {
            return master;
        }

        let names = self.given("nginx_main_user").or_else(|| self.given("nginx_user"));
        let named = names.and_then(|names| user_named(names.split_whitespace().next()?));
        named.or(former).or_else(|| user_named("kong")).or_else(|| user_named("nobody")).unwrap_or(master)
    }

    /// The user that runs Kong's master, or that will.
    fn master_user(&self, tree: Option<&ProcessTree>) -> User {
        let own = User::new(geteuid().as_raw(), getegid().as_raw(), []);
        if own.id != 0 {
            return own;
        }

        let of_unit = || user_named(Unit::of(self.prefix(), None).filter(|_| tree.is_none())?.user());
        let of_files = || {
            let (id, group) = self.armed().ok()?.user(tree);
            user_named(&id.to_string()).or(Some(User::new(id, group, [])))
        };
        of_unit().or_else(of_files).unwrap_or(own)
    }

    /// The variables that nginx's `env` directives name, and those of the agent's configuration.
    pub(super) fn server_variables(&self, server: &Server, tree: Option<&ProcessTree>) -> Variables {
        let setting = self.setting("nginx_main_env").map(|value| format!("env {value};"));
        let texts = rendered::read(&self.prefix().join(rendered::MAIN)).into_iter().chain(setting);
        let directives = texts.flat_map(|text| nginx_conf::parse(&text));
        let directives =
            directives.filter(|directive| directive.name == "env" && directive.context.is_empty());

        let visible = self.visible_variables(server, tree);
        let with_value = |entry: &str| match entry.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((entry.to_owned(), visible.get(entry)?.clone())),
        };

        let mut variables: Variables =
            directives.filter_map(|directive| with_value(directive.first())).collect();
        variables.retain(|name, _| is_for_plugins(name) || name == "PATH");
        variables.extend(self.config.server_env.get(&server.plugin).cloned().unwrap_or_default());
        variables
    }

    /// The variables of Kong's master. Where they cannot be read, the server keeps its previous variables.
    fn visible_variables(&self, server: &Server, tree: Option<&ProcessTree>) -> Variables {
        start_environment::of_running(self.prefix()).unwrap_or_else(|| {
            // Kong's user writes the directives, and must not get root's variables through them.
            let guessed = match self.master_user(tree).id == geteuid().as_raw() {
                true => start_environment::guessed(self.prefix()),
                false => Unit::of(self.prefix(), tree).iter().flat_map(Unit::variables).collect(),
            };
            server.variables().into_iter().chain(guessed).collect()
        })
    }
}

pub(super) fn workers_user(tree: &ProcessTree) -> Option<User> {
    let (id, groups) = tree.serving().find_map(|worker| process::credentials(worker.pid))?;
    Some(User::new(id, *groups.last()?, groups))
}

/// `id` knows every source of users, unlike /etc/passwd.
fn user_named(name: &str) -> Option<User> {
    let ask = |option: &str| -> Option<Vec<u32>> {
        let output = Command::new("id").args([option, "--", name]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).split_whitespace().map(|number| number.parse().ok()).collect()
    };
    Some(User::new(*ask("-u")?.first()?, *ask("-g")?.first()?, ask("-G")?))
}
