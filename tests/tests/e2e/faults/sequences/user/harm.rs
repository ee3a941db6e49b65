//! Lets the left plugin harm its clients, and reacts as `kctl status` advises.

use std::collections::BTreeSet;

use kctl_tests::clients::Clients;
use kctl_tests::exit_code::{CONFLICT, OPERATION_FAILED, SUCCESS};
use kctl_tests::until;
use serde_json::Value;

use super::super::checks::{self, items, text};
use super::super::model::neighbours::{LATENT_KEY, THROWING_KEY};
use super::super::model::{Model, Plugin, Release, Route};
use super::super::releases::TRIGGER;
use super::{ACCEPT_DENIALS, ACCEPT_REHEARSAL, User, WARM_UP_REQUESTS};

/// Enough requests for kctl to call a route's successes steady.
const STEADY_REQUESTS: u64 = 200;

impl User {
    pub(super) fn set_throwing_key(&mut self, before: &Model) {
        let clients = self.start_valid_clients(before);
        clients.wait_for_more_requests(WARM_UP_REQUESTS);
        let value = format!("word={}", before.new_harmful_key(THROWING_KEY));
        self.try_config(Route::Left, &[&value, ACCEPT_REHEARSAL], OPERATION_FAILED);
    }

    pub(super) fn set_latent_key(&mut self, before: &Model) {
        let value = format!("word={}", before.new_harmful_key(LATENT_KEY));
        self.try_config(
            Route::Left,
            &[&value, ACCEPT_DENIALS, ACCEPT_REHEARSAL],
            SUCCESS,
        );
    }

    /// Changes the key that clients use, and accepts that they are locked out.
    pub(super) fn deny_and_accept(&mut self, before: &Model) {
        let clients = self.start_valid_clients(before);
        clients.wait_for_more_requests(STEADY_REQUESTS);
        let value = format!("word={}", before.new_key());
        self.try_config(Route::Left, &[&value], OPERATION_FAILED);
        self.try_config(Route::Left, &[&value, ACCEPT_DENIALS], SUCCESS);

        let status = self.gateway.status();
        assert!(
            !checks::problem_codes(&status).contains(&"REJECTIONS_ROSE"),
            "status warns of accepted denials\n{status:#}"
        );
    }

    /// Sends the requests on which a latent flaw throws, and runs the fix that `status` prints.
    pub(super) fn trigger_and_fix(&mut self) {
        // The flaw throws for any key. This one is right once the fix is in effect.
        let key = &self.model.config(Route::Left).unwrap().key;
        let header = format!("{TRIGGER}: 1\r\nX-Key: {key}\r\n");
        let _clients = self.start_left_clients(&header);
        let status = until("status to name the harm on every proxy", || {
            let status = self.gateway.status();
            let harmed = items(&status["nodes"])
                .iter()
                .filter(|node| is_throwing(node))
                .count();
            (harmed == self.gateway.proxies().len()).then_some(status)
        });

        let fixes = list_fixes(&status);
        assert!(
            fixes.len() == 1,
            "status does not have one fix for all nodes\n{fixes:?}\n{status:#}"
        );
        let fix = fixes.first().unwrap();
        self.run_fix(fix);

        assert!(
            !checks::has_server_errors(&self.gateway, Route::Left, &header),
            "the fix that status prints does not end the harm\nkctl {fix}"
        );
        checks::assert_answers(
            &self.gateway,
            &self.model,
            "the fix does not undo just the harmful change",
        );
    }

    /// Checks that a rescued release needs `--accept harm`.
    pub(super) fn install_rescued(&mut self, release: Release) {
        self.install(release, &[], CONFLICT);
        let error = self.output.clone();
        assert!(
            error.contains("RETURNS_TO_HARM") && error.contains("--accept harm"),
            "kctl does not say that the release did harm, and how to accept that\n{error}"
        );
        self.assert_hint_is_accepted(&error);
        self.install(release, &["--accept", "harm", "--dry-run"], SUCCESS);
    }

    fn start_valid_clients(&self, model: &Model) -> Clients {
        let key = &model.config(Route::Left).unwrap().key;
        self.start_left_clients(&format!("X-Key: {key}\r\n"))
    }

    fn start_left_clients(&self, headers: &str) -> Clients {
        Clients::start_with_headers(
            self.gateway.proxies(),
            &format!("/{}", Route::Left),
            headers,
        )
    }
}

fn is_throwing(node: &Value) -> bool {
    items(&node["errors"])
        .iter()
        .any(|error| error["plugin"] == Plugin::Left.as_str() && error["ongoing"] == true)
}

/// The first command that `status` suggests for each problem with errors.
pub fn list_fixes(status: &Value) -> BTreeSet<&str> {
    items(&status["attention"])
        .iter()
        .filter(|problem| matches!(text(&problem["code"]), "PLUGIN_THROWS" | "ERRORS_ROSE"))
        .filter_map(|problem| checks::suggested_commands(text(&problem["fix"])).next())
        .collect()
}
