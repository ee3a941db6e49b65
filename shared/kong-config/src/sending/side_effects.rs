//! Handles the values that Kong changes although a `PATCH` does not name them. There are three kinds:
//!
//! | The schema | Example | What helps |
//! |---|---|---|
//! | Decodes it at each read | An encrypted key | Kong stores it as read unless it is sent. So repeat the request with it |
//! | Derives it from another field | A salt | No help is needed. Kong keeps the value if a request has only that field |
//! | Hashes it again | A second pin | Only its input. Without that, it is damaged |

use std::collections::BTreeSet;

use super::{Damage, Entity, EntityWrite, Request, Verdict, find_replaced_part, list_missing};
use crate::compare::exact_form;
use crate::edit::{FieldEdit, get_field, set_field};

type Paths = BTreeSet<Vec<String>>;

/// Follows one request through its repetitions.
#[derive(Debug)]
pub struct SideEffects<'a> {
    write: &'a EntityWrite<'a>,
    request: &'a Request,
    /// The fields that Kong has changed beside the request so far.
    disturbed: Paths,
    /// Those that the probe tests.
    suspects: Paths,
}

impl<'a> SideEffects<'a> {
    pub fn new(write: &'a EntityWrite<'a>, request: &'a Request) -> Self {
        Self {
            write,
            request,
            disturbed: Paths::new(),
            suspects: Paths::new(),
        }
    }

    /// Repeats the request with the former values of the disturbed fields. `None` if `answer` shows
    /// no further one. The edited fields stay in it, so that Kong derives from them again.
    pub fn build_repetition(&mut self, answer: &Entity) -> Option<Request> {
        let changed = self.list_changed(answer);
        if changed.is_subset(&self.disturbed) {
            return None;
        }
        self.disturbed.extend(changed);
        self.repeat().map(Request::Patch)
    }

    /// Sends the fields that no repetition has brought back, as Kong has them now.
    pub fn build_probe(&mut self, answer: &Entity) -> Option<Request> {
        let write = self.write;
        let lacks_input = |path: &Vec<String>| {
            write
                .find_input(path, get_field(&write.wanted, path))
                .is_none()
        };
        self.suspects = self.list_changed(answer);
        self.suspects.retain(lacks_input);
        // Any suspect may be the field that an old name stands for.
        if self.suspects.is_empty() || write.sends_old_name(self.request, answer) {
            return None;
        }
        // A decoded field needs to be in each request, and makes Kong transform the later ones.
        let has_decoded_field = self.disturbed.difference(&self.suspects).any(lacks_input);
        let patch = if has_decoded_field {
            self.repeat()?
        } else {
            Entity::from_iter([("name".to_owned(), write.wanted.get("name")?.clone())])
        };
        self.add_fields(patch, &self.suspects, answer)
            .map(Request::Patch)
    }

    /// A suspect that changes even in the probe changes at each write, so it has been damaged.
    pub fn judge_probe(&self, before: &Entity, after: &Entity, verdict: &mut Verdict) {
        for path in &self.suspects {
            if get_field(before, path) != get_field(after, path) {
                verdict.add_damage(path, Damage::Remains);
            }
        }
    }

    fn repeat(&self) -> Option<Entity> {
        self.add_fields(
            self.request.body().clone(),
            &self.disturbed,
            &self.write.use_inputs(),
        )
    }

    fn list_changed(&self, answer: &Entity) -> Paths {
        let Request::Patch(patch) = self.request else {
            return Paths::new();
        };
        let mut paths = Paths::new();
        for FieldEdit {
            path,
            before,
            after,
        } in self.write.list_rewrites(answer)
        {
            if get_field(patch, &path).is_none()
                && let Some(former) = before
                && list_missing(&former, &after.unwrap_or_default())
                    .next()
                    .is_some()
            {
                paths.insert(path);
            }
        }
        paths
    }

    fn add_fields(&self, mut patch: Entity, paths: &Paths, from: &Entity) -> Option<Entity> {
        let schema = self.write.schema?;
        let values = exact_form(from, Some(schema));
        for path in paths {
            let (path, _) = find_replaced_part(path, &schema.config);
            set_field(&mut patch, path, get_field(values.as_object()?, path));
        }
        Some(patch)
    }
}
