//! Handles the values that Kong changes although a `PATCH` does not name them. There are three kinds:
//!
//! | The schema | Example | What helps |
//! |---|---|---|
//! | Decodes it at each read | An encrypted key | Kong stores it as read unless it is sent. So repeat the request with it |
//! | Derives it from another field | A salt | No help is needed. Kong keeps the value if a request has only that field |
//! | Hashes it again | A second pin | Only its input. Without that, it is damaged |

use super::{Damage, Entity, EntityWrite, Request, Verdict, find_replaced_part, list_missing};
use crate::compare::exact_form;
use crate::edit::{get_field, set_field};

impl EntityWrite<'_> {
    /// Repeats `request` with the former values of the fields that Kong has changed beside it. The
    /// edited fields stay in it, so that Kong derives from them again.
    pub fn build_repetition(&self, request: &Request, answer: &Entity) -> Option<Request> {
        let paths = self.list_side_effects(request, answer);
        self.add_fields(request.body().clone(), &paths, &self.use_inputs())
    }

    /// Sends only the fields that the repetition has not brought back, as Kong has them now.
    /// [`Self::judge_probe`] reads the answer.
    pub fn build_probe(&self, request: &Request, answers: [&Entity; 2]) -> Option<Request> {
        let [first, second] = answers.map(|answer| self.list_side_effects(request, answer));
        let has_input = |path: &Vec<String>| {
            let wanted = get_field(&self.wanted, path);
            self.find_input(path, wanted).is_some()
        };
        // The probe would disturb again what the repetition has mended.
        if first != second || second.iter().any(has_input) {
            return None;
        }
        let patch = Entity::from_iter([("name".to_owned(), self.wanted.get("name")?.clone())]);
        self.add_fields(patch, &second, answers[1])
    }

    /// A value that changes even now is changed at each write, so it has been damaged.
    pub fn judge_probe(&self, answers: [&Entity; 2], verdict: &mut Verdict) {
        for rewrite in self.settings(answers[0]).diff(&self.settings(answers[1])) {
            verdict.add_damage(&rewrite.path, Damage::Remains);
        }
    }

    fn list_side_effects(&self, request: &Request, answer: &Entity) -> Vec<Vec<String>> {
        let Request::Patch(patch) = request else {
            return Vec::new();
        };
        let rewrites = self.settings(&self.wanted).diff(&self.settings(answer));
        let (sent, unsent): (Vec<_>, Vec<_>) = rewrites
            .into_iter()
            .partition(|rewrite| get_field(patch, &rewrite.path).is_some());
        // Kong's answer lacks an old name. The former value of its target would overrule it.
        if sent.iter().any(|rewrite| rewrite.after.is_none()) {
            return Vec::new();
        }
        let replaced =
            unsent
                .into_iter()
                .filter(|rewrite| match (&rewrite.before, &rewrite.after) {
                    (Some(former), Some(stored)) if !stored.is_null() => {
                        list_missing(former, stored).next().is_some()
                    }
                    _ => false,
                });
        replaced.map(|rewrite| rewrite.path).collect()
    }

    fn add_fields(
        &self,
        mut patch: Entity,
        paths: &[Vec<String>],
        from: &Entity,
    ) -> Option<Request> {
        let values = exact_form(from, self.schema);
        for path in paths {
            let (path, _) = find_replaced_part(path, &self.schema?.config);
            set_field(&mut patch, path, get_field(values.as_object()?, path));
        }
        (!paths.is_empty()).then_some(Request::Patch(patch))
    }
}
